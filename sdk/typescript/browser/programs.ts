import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { existsSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import type { TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import { type Browser, chromium, firefox } from "playwright-core";

/** The limit of each wait. Only a failing test reaches it. */
export const timeout = 120_000;

function findProgram(name: string): string | undefined {
  return process.env.PATH?.split(delimiter)
    .map((directory) => join(directory, name))
    .find(existsSync);
}

const missing = ["chromium", "firefox-esr", "nginx"].find((name) => !findProgram(name));
/** The reason to skip the browser tests, or false. With CI=true, they fail instead. */
export const skip = missing && process.env.CI !== "true" ? `BROWSER NOT TESTED: ${missing} is not on the PATH` : false;

export async function until(subject: string, isTrue: () => boolean): Promise<void> {
  const deadline = performance.now() + timeout;
  while (!isTrue()) {
    if (performance.now() > deadline) throw new Error(`timed out waiting until ${subject}`);
    await setTimeout(20);
  }
}

export async function startChromium(t: TestContext): Promise<Browser> {
  const executablePath = findProgram("chromium") ?? "chromium";
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  t.after(() => browser.close());
  return browser;
}

/**
 * Starts an unmodified Firefox, which cannot resolve any name but localhost. Playwright is pinned
 * below 1.65, which sends a command that Firefox ESR 153 lacks.
 */
export async function startFirefox(t: TestContext): Promise<Browser> {
  const executablePath = findProgram("firefox-esr") ?? "firefox-esr";
  const firefoxUserPrefs = { "network.dns.disabled": true };
  const browser = await firefox.launch({ channel: "moz-firefox", executablePath, firefoxUserPrefs });
  t.after(() => browser.close());
  return browser;
}

/**
 * Returns a free port for a server that restarts, or that cannot report its port. It is below the
 * ephemeral range and the Go tests' range, so that no other socket takes it in the meantime.
 */
export async function findPort(): Promise<number> {
  for (;;) {
    const server = createServer().listen(7000 + randomInt(2000), "127.0.0.1");
    try {
      await once(server, "listening");
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === "EADDRINUSE") continue;
      throw error;
    }
    const { port } = server.address() as AddressInfo;
    await once(server.close(), "close");
    return port;
  }
}

/** Returns the URL of a proxy with nginx's defaults, kept in one process and one directory. */
export async function startNginx(t: TestContext, upstream: string): Promise<string> {
  const directory = mkdtempSync(join(tmpdir(), "malachi-nginx-"));
  const address = `127.0.0.1:${await findPort()}`;
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((kind) => `${kind}_temp_path ${kind};`);
  writeFileSync(
    join(directory, "nginx.conf"),
    `daemon off; master_process off; pid pid; events {}
    http { access_log off; ${paths.join(" ")} server { listen ${address}; location / { proxy_pass ${upstream}; } } }`,
  );
  const nginx = spawn("nginx", ["-p", directory, "-c", "nginx.conf", "-e", "error.log"], { stdio: "inherit" });
  const exit = once(nginx, "exit");
  t.after(async () => {
    nginx.kill("SIGKILL");
    await exit;
    rmSync(directory, { recursive: true });
  });
  await until("nginx listens", () => existsSync(join(directory, "pid")));
  return `http://${address}`;
}

/** Returns the URL of a front-end development server that forwards the API to a broker. */
export async function startDevServer(t: TestContext, name: "vite" | "webpack", upstream: string): Promise<string> {
  const port = String(await findPort());
  const server = spawn(process.execPath, [`${name}.js`, port, upstream], {
    cwd: "browser/servers",
    stdio: ["ignore", "pipe", "inherit"],
  });
  const exit = once(server, "exit");
  t.after(async () => {
    server.kill("SIGKILL");
    await exit;
  });
  let printed = "";
  server.stdout.on("data", (text: Buffer) => (printed += text.toString()));
  await until(`${name} listens`, () => printed.includes("listening") || server.exitCode !== null);
  if (server.exitCode !== null) throw new Error(`${name} has exited: ${printed}`);
  return `http://127.0.0.1:${port}`;
}
