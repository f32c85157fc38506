import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import type { TestContext } from "node:test";
import { buildSync } from "esbuild";
import type { Page } from "playwright-core";
import { LocalBroker } from "../../../examples/typescript/chat/broker.js";
import { AccessService, AdminService, Client, Producer } from "../src/index.js";
import { findPort, startChromium, timeout } from "./programs.js";

export const topic = "feeds";
export type ClientName = keyof typeof clients;

/** A broker that enforces access control, and a web site at another origin that serves page.ts. */
export interface Site {
  broker: LocalBroker;
  client: Client;
  /** Returns a token for the keys with a prefix, which is also the token's subject. */
  issueToken(prefix: string, seconds?: bigint): Promise<string>;
  /** Writes the values under a key, each beside a record of another key. */
  write(key: string, values: string[]): Promise<void>;
  /** Opens a page in which nothing runs yet. */
  visit(getToken: () => Promise<string>): Promise<Page>;
  /** Opens a page in which a client follows a key. */
  open(name: ClientName, server: string, key: string, getToken: () => Promise<string>): Promise<Page>;
}

export async function startSite(t: TestContext, startBrowser = startChromium): Promise<Site> {
  const broker = new LocalBroker();
  t.after(() => broker.remove());
  broker.url = `http://127.0.0.1:${await findPort()}`;
  const [browser, origin] = await Promise.all([startBrowser(t), servePage(t), broker.start()]);
  const profile = await browser.newContext();
  const client = new Client({ servers: [broker.url], credential: broker.adminKey });
  await client.service(AdminService).createTopic({ name: topic, initialRanges: 4 });
  const producer = new Producer(client, topic);
  async function visit(getToken: () => Promise<string>): Promise<Page> {
    const page = await profile.newPage();
    page.setDefaultTimeout(timeout);
    page.on("pageerror", console.error);
    await page.exposeFunction("getToken", getToken);
    await page.goto(origin);
    return page;
  }
  return {
    broker,
    client,
    async issueToken(prefix, seconds = 900n) {
      const keys = { case: "keyPrefix", value: { form: { case: "text", value: prefix } } } as const;
      const request = { subject: prefix, lifetime: { seconds }, readKeys: { topics: [topic], keys } };
      return (await client.service(AccessService).createToken(request)).token;
    },
    async write(key, values) {
      for (const value of values) {
        await producer.enqueue({ key, value });
        await producer.enqueue({ key: `${key}'s neighbor`, value: "of another key" });
      }
      await producer.flush();
    },
    visit,
    async open(name, server, key, getToken) {
      const page = await visit(getToken);
      const target = { server, topic, key };
      await page.evaluate(({ name, target }) => void clients[name](target), { name, target });
      return page;
    },
  };
}

async function servePage(t: TestContext): Promise<string> {
  const [bundle] = buildSync({ entryPoints: ["browser/page.ts"], bundle: true, write: false }).outputFiles;
  const wrapper = /^async function follow\(.*?^}/ms.exec(readFileSync("../../docs/develop/feeds.md", "utf8"));
  assert(bundle && wrapper);
  const server = createServer(({ url }, response) => {
    if (url === "/page.js") response.setHeader("Content-Type", "text/javascript").end(bundle.text + wrapper[0]);
    else response.setHeader("Content-Type", "text/html").end('<!doctype html><script src="page.js"></script>');
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  return `http://localhost:${(server.address() as AddressInfo).port}`;
}

/** Waits until the page lists as many values as expected, or has failed, and compares the values. */
export async function expectValues(page: Page, want: string[]): Promise<void> {
  const items = page.locator("li");
  const failure = items.filter({ hasText: /^(error|closed)/ });
  await items
    .nth(want.length - 1)
    .or(failure)
    .first()
    .waitFor();
  assert.deepEqual(await items.allTextContents(), want);
}

/** Returns distinct values, numbered from `from` to before `to`. */
export function numbered(from: number, to: number): string[] {
  return Array.from({ length: to - from }, (_, i) => `record ${from + i}`);
}
