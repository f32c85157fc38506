import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

/** A process of `malachi dev` that enforces access control, with its data in a temporary directory. */
export class LocalBroker {
  readonly adminKey: string;
  /** The first start picks a free port, and later starts keep it. */
  url = "http://127.0.0.1:0";
  readonly #binary = process.env.MALACHI_BIN ?? "malachi";
  readonly #directory = mkdtempSync(join(tmpdir(), "malachi-"));
  readonly #keyHash: string;
  #process: ChildProcess | undefined;
  #exit: Promise<unknown> | undefined;

  constructor() {
    const file = join(this.#directory, "admin.key");
    this.#keyHash = execFileSync(this.#binary, ["key", "new", file], { encoding: "utf8", stdio: "pipe" }).trim();
    this.adminKey = readFileSync(file, "utf8").trim();
  }

  /** Returns when the broker is ready. */
  async start(): Promise<void> {
    const readyFile = join(this.#directory, "ready.json");
    rmSync(readyFile, { force: true });
    const flags = [
      `--data=${join(this.#directory, "data")}`,
      `--api=${new URL(this.url).host}`,
      "--ops=127.0.0.1:0",
      `--admin-keys=${this.#keyHash}`,
      `--ready-file=${readyFile}`,
      "--log-level=error",
    ];
    const child = spawn(this.#binary, ["dev", ...flags], { stdio: ["ignore", "ignore", "pipe"] });
    let lastLine = "";
    createInterface(child.stderr).on("line", (line) => {
      lastLine = line;
      if (/level=ERROR|^panic/.test(line)) console.error(line);
    });
    this.#process = child;
    this.#exit = once(child, "close");
    while (!existsSync(readyFile)) {
      if (child.exitCode !== null || child.signalCode) {
        await this.#exit;
        throw new Error(`the broker exited before it was ready: ${lastLine}`);
      }
      await setTimeout(20);
    }
    this.url = (JSON.parse(readFileSync(readyFile, "utf8")) as { nodes: [{ api: string }] }).nodes[0].api;
  }

  async stop(signal: NodeJS.Signals): Promise<void> {
    this.#process?.kill(signal);
    await this.#exit;
  }

  /** Stops the broker, and deletes its data. */
  async remove(): Promise<void> {
    await this.stop("SIGKILL");
    rmSync(this.#directory, { recursive: true });
  }
}
