import assert from "node:assert/strict";
import { type ClientRequest, get } from "node:http";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { Producer } from "../src/index.js";
import { skip, until } from "./programs.js";
import { expectValues, numbered, startSite, topic } from "./site.js";

/** Another user's feed, on a connection of its own. It is much cheaper than a page. */
class Neighbor {
  readonly values: string[] = [];
  #lastId = "";
  #request: ClientRequest | undefined;

  constructor(
    readonly key: string,
    readonly url: string,
  ) {}

  /** Resumes the feed, and returns after its first event. */
  connect(): Promise<void> {
    this.#request?.destroy();
    return new Promise((resolve, reject) => {
      const headers = this.#lastId ? { "Last-Event-ID": this.#lastId } : {};
      this.#request = get(this.url, { headers, agent: false }, (response) => {
        response.on("close", () => reject(new Error(`${this.key}: status ${response.statusCode ?? 0}`)));
        createInterface(response)
          .on("error", reject)
          .on("line", (line) => {
            if (line.startsWith("id: ")) this.#lastId = line.slice("id: ".length);
            if (!line.startsWith("data: ")) return;
            const data = JSON.parse(line.slice("data: ".length)) as EventData;
            for (const { value } of data.records ?? []) this.values.push(value.text);
            if (data.reason) reject(new Error(`${this.key}: ${line}`));
            else resolve();
          });
      }).on("error", reject);
    });
  }
}

/** A page, a heartbeat or an error. */
interface EventData {
  records?: { value: { text: string } }[];
  reason?: string;
}

test("a plain EventSource gets each record once through a restart, beside 4,000 feeds", { skip }, async (t) => {
  const site = await startSite(t);
  const groups: Neighbor[][] = []; // each shares a token
  for (let group = 0; group < 80; group++) {
    const url = `${site.broker.url}/v1/topics/${topic}/events?token=${await site.issueToken(`${group}/`)}`;
    const keys = Array.from({ length: 50 }, (_, i) => `${group}/${i}`);
    groups.push(keys.map((key) => new Neighbor(key, `${url}&key=${key}`)));
  }
  const crowd = groups.flat();
  const connectCrowd = async () => {
    for (const group of groups) await Promise.all(group.map((feed) => feed.connect()));
  };
  const writeToCrowd = async (round: number) => {
    const producer = new Producer(site.client, topic);
    for (const { key } of crowd) await producer.enqueue({ key, value: `${key} ${round}` });
    await producer.close();
    await until("every feed has its record", () => crowd.every(({ values }) => values.length >= round));
  };

  await site.write("ann", numbered(0, 80));
  await connectCrowd();
  const page = await site.open("EventSource", site.broker.url, "ann", () => site.issueToken("ann"));
  await expectValues(page, numbered(30, 80));
  await Promise.all([site.write("ann", numbered(80, 90)), writeToCrowd(1)]);
  await expectValues(page, numbered(30, 90));

  await site.broker.stop("SIGTERM");
  await site.broker.start();
  // These are more than 50, so a page that started again with its last records would miss some.
  await Promise.all([site.write("ann", numbered(90, 150)), connectCrowd()]);
  await expectValues(page, numbered(30, 150));
  await Promise.all([site.write("ann", numbered(150, 160)), writeToCrowd(2)]);
  await expectValues(page, numbered(30, 160));
  for (const { key, values } of crowd) assert.deepEqual(values, [`${key} 1`, `${key} 2`]);
});
