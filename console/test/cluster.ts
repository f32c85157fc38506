// Three broker processes and an OIDC issuer. Each broker has its own loopback address, so a
// restarted one always gets its ports back.
import { AccessService, AdminService, Client, GroupService, Producer, type ProducerRecord } from "@malachilog/client";
import type { Grants } from "@malachilog/client/v1/access_pb";
import { expect } from "@playwright/test";
import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";

const root = resolve(import.meta.dirname, "../..");
export const program = process.env.MALACHI_BIN ?? join(root, "bin/malachi");

/** Marks a broker as a test's. It then exits after a panic, and ignores how full the host's disk is. */
export const testEnv = { TEST_MALACHI_EXIT_ON_PANIC: "1" };

/** The first of six ports, between those that the Go tests reserve and the ephemeral ones. */
export const firstPort = randomInt(30_000, 32_000);

export function makeDataDir(): string {
  return mkdtempSync(join(tmpdir(), "malachi-console-"));
}

export function newKey(dir: string, name: string): { key: string; hash: string } {
  const file = join(dir, `${name}.key`);
  const hash = /sha256:\w+/.exec(execFileSync(program, ["key", "new", file], { stdio: "pipe" }).toString())?.[0] ?? "";
  return { key: readFileSync(file, "utf8").trim(), hash };
}

export class Cluster {
  readonly dir = makeDataDir();
  readonly hosts = ((net) => [1, 2, 3].map((n) => `${net}.${n}`))(`127.${randomInt(1, 255)}.${randomInt(255)}`);
  readonly urls = this.hosts.map((host) => `http://${host}:${firstPort}`);
  readonly url = `${this.urls[0] ?? ""}/`;
  readonly #admin = this.newKey("admin");
  readonly adminKey = this.#admin.key;
  readonly client = new Client({ servers: this.urls, credential: this.adminKey, requestTimeoutMs: 60_000 });
  readonly admin = this.client.service(AdminService);
  readonly groups = this.client.service(GroupService);
  readonly access = this.client.service(AccessService);
  issuer = "";
  readonly #processes = new Map<number | "issuer", ChildProcess>();

  async open(): Promise<void> {
    const issuer = spawn("node", [join(root, "e2e/oidc/issuer.js")], {
      env: { ...process.env, CONSOLE_URL: this.url },
      stdio: ["pipe", "pipe", "ignore"],
    });
    this.#processes.set("issuer", issuer);
    let printed = "";
    issuer.stdout.on("data", (chunk) => (printed += String(chunk)));
    await expect.poll(() => (this.issuer = /issuer (\S+)\n/.exec(printed)?.[1] ?? "")).not.toBe("");
    await this.start(0, 1, 2);
  }

  async close(): Promise<void> {
    await this.kill(...this.#processes.keys());
    rmSync(this.dir, { recursive: true });
  }

  /** Starts those of the brokers that are not running, and waits until all of them are ready. */
  async start(...brokers: number[]): Promise<void> {
    for (const i of brokers.filter((i) => !this.#processes.has(i))) {
      const host = this.hosts[i] ?? "";
      const founders = this.hosts.map((h) => `${h}:${firstPort + 2}`).join();
      const settings = {
        ...Object.fromEntries(
          ["api", "ops", "rpc", "raft", "gossip"].map((name, n) => [name, `${host}:${firstPort + n}`]),
        ),
        data: join(this.dir, host),
        bucket: `dir:${join(this.dir, "bucket")}`,
        attributes: `zone=eu-central-1${"abc"[i] ?? ""}`,
        bootstrap_expect: "3",
        founders,
        join: founders,
        cluster_name: "staging",
        vnodes: "4",
        disk_reserve: "64MiB",
        journal_file_bytes: "16MiB",
        journal_max_bytes: "128MiB",
        admin_keys: this.#admin.hash,
        oidc_issuer: this.issuer,
        oidc_client_id: "console",
        oidc_public_client_secret: "not-a-secret",
        oidc_audience: "malachi",
      };
      const env = Object.fromEntries(
        Object.entries(settings).map(([name, value]) => [`MALACHI_${name.toUpperCase()}`, value]),
      );
      const log = openSync(join(this.dir, `${host}.log`), "a");
      this.#processes.set(i, spawn(program, ["server"], { env: { ...env, ...testEnv }, stdio: ["ignore", log, log] }));
    }
    for (const i of brokers) {
      await expect
        .poll(() => fetch(`http://${this.hosts[i] ?? ""}:${firstPort + 1}/readyz`).then((r) => r.text(), String))
        .toBe("ok\n");
    }
  }

  async kill(...which: (number | "issuer")[]): Promise<void> {
    for (const id of which) {
      const child = this.#processes.get(id);
      this.#processes.delete(id);
      if (child?.kill("SIGKILL")) await once(child, "exit");
    }
  }

  logs(): string {
    return this.hosts.map((host) => readFileSync(join(this.dir, `${host}.log`), "utf8").slice(-20_000)).join("\n\n");
  }

  newKey(name: string): { key: string; hash: string } {
    return newKey(this.dir, name);
  }

  /** Returns the key of a new user. */
  async addUser(name: string, grants: Partial<Omit<Grants, "$typeName" | "$unknown">>): Promise<string> {
    const { key, hash } = this.newKey(name);
    await expect(() => this.access.putUser({ user: { name, grants, keys: [{ hash }] } })).toPass();
    return key;
  }

  async addTopic(
    name: string,
    settings: { initialRanges?: number; policy?: string; labels?: Record<string, string> } = {},
  ): Promise<void> {
    await expect(() => this.admin.createTopic({ name, ifNotExists: true, ...settings })).toPass();
  }

  /** Adds a member that never commits, unless it is there. A new coordinator may have lost it. */
  async ensureMember(topic: string, group: string, name: string): Promise<void> {
    await expect(async () => {
      const described = await this.groups.describeGroup({ topic, group }).catch(() => undefined);
      if (!described?.members.length) await this.groups.join({ topic, group, name, sessionMs: 600_000 });
    }).toPass();
  }

  /** Repeats a change until the topic has that many ranges, counting the sealed ones. */
  async changeRanges(topic: string, total: number, change: () => Promise<unknown>): Promise<void> {
    await expect(async () => {
      if ((await this.admin.describeTopic({ name: topic })).ranges.length < total) await change();
    }).toPass();
  }

  async produce(topic: string, records: ProducerRecord[]): Promise<void> {
    const producer = new Producer(this.client, topic, { lanes: 1 });
    for (const record of records) await producer.enqueue(record);
    await producer.close();
  }

  /** Runs the CLI as the admin. */
  cli(args: string[], input?: Buffer): string {
    const env = { MALACHI_SERVER: this.urls.join(), MALACHI_KEY: this.adminKey, HOME: this.dir };
    return execFileSync(program, args, { env, input, stdio: "pipe" }).toString();
  }
}

export function numbered(count: number, from = 0): ProducerRecord[] {
  return Array.from({ length: count }, (_, i) => ({ key: `k${(from + i) % 10}`, value: `record-${from + i}.` }));
}
