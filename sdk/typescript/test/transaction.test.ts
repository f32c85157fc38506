// These tests use a real broker: bin/malachi, or MALACHI_BIN.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { create, fromBinary } from "@bufbuild/protobuf";
import { ErrorDetailSchema } from "../src/gen/malachi/v1/common_pb.js";
import { type TransactRequest, TransactRequestSchema } from "../src/gen/malachi/v1/transaction_pb.js";
import {
  AdminService,
  Client,
  Consumer,
  type ConsumerRecord,
  GroupConsumer,
  type GroupOptions,
  GroupService,
  NamedProducer,
  type Output,
  Producer,
  Reason,
  text,
  transact,
  type Write,
} from "../src/index.js";
import { refuse } from "./fake.js";

async function until(done: () => boolean | Promise<boolean>): Promise<void> {
  while (!(await done())) await setTimeout(10, undefined, { ref: false });
}

const dir = mkdtempSync(join(tmpdir(), "malachi-sdk-"));
const ready = join(dir, "ready.json");
const broker = spawn(
  process.env.MALACHI_BIN ?? "../../bin/malachi",
  ["dev", "--data", join(dir, "data"), "--api", "127.0.0.1:0", "--ready-file", ready],
  { stdio: "ignore" },
);
after(async () => {
  if (broker.kill("SIGKILL")) await once(broker, "exit");
  rmSync(dir, { recursive: true });
});
await until(() => existsSync(ready));
const servers = (JSON.parse(readFileSync(ready, "utf8")) as { nodes: [{ api: string }] }).nodes[0].api;
const client = new Client({ servers });
const [admin, groups] = [client.service(AdminService), client.service(GroupService)];

type Intercept = (request: TransactRequest, forward: () => Promise<Response>) => Response | Promise<Response>;

function interceptTransact(intercept: Intercept): Client {
  return new Client({
    servers,
    fetch: async (url, init) => {
      if (!(url as string).endsWith("/Transact")) return fetch(url, init);
      return intercept(fromBinary(TransactRequestSchema, init?.body as Uint8Array), () => fetch(url, init));
    },
  });
}

async function loseResponse(forward: () => Promise<Response>): Promise<Response> {
  await (await forward()).arrayBuffer();
  throw new Error("connection reset");
}

let topics = 0;
async function createTopic(initialRanges = 1): Promise<string> {
  const name = `t${++topics}`;
  await admin.createTopic({ name, initialRanges });
  return name;
}

const numbers = (count: number, first = 0): number[] => Array.from({ length: count }, (_, i) => first + i);
const write = (topic: string, ...values: number[]): Write => ({
  topic,
  records: values.map((n) => ({ key: `${n % 8}`, value: `${n}` })),
});

async function produce(topic: string, values: number[]): Promise<void> {
  const producer = new Producer(client, topic);
  for (const record of write(topic, ...values).records) await producer.enqueue(record);
  await producer.close();
}

async function read(topic: string): Promise<number[]> {
  const values = [];
  for await (const { value } of new Consumer(client, topic, { exitAtEnd: true })) values.push(Number(text(value)));
  return values;
}

/** Returns an input topic with 12 records, an output topic, and a handler that copies to it. */
async function createPipeline(): Promise<[string, string, (batch: readonly ConsumerRecord[], out: Output) => void]> {
  const [input, output] = [await createTopic(), await createTopic()];
  await produce(input, numbers(12));
  return [input, output, (batch, out) => batch.forEach((record) => out.add(output, record))];
}

/** Returns a consumer that reads to the end in pages of 4. */
function drain(from: Client, input: string, options: GroupOptions = {}): GroupConsumer {
  return new GroupConsumer(from, input, "g", { exitAtEnd: true, maxRecords: 4, ...options });
}

test("a transaction stores all of its records or none", async () => {
  const [a, b] = [await createTopic(), await createTopic()];
  await transact(client, [write(a, 1), write(b, 2), write(a, 3)]);
  const refused = { reason: Reason.TOPIC_NOT_FOUND, outcomeUnknown: false };
  await assert.rejects(transact(client, [write(a, 4), write("missing", 5)]), refused);
  for (const writes of [[], [null], [{ topic: a }], { [a]: [] }]) {
    await assert.rejects(transact(client, writes as Write[]), { reason: Reason.INVALID_ARGUMENT });
  }
  assert.deepEqual([await read(a), await read(b)], [[1, 3], [2]]);
});

test("concurrent transactions repeat nothing after lost responses, and reuse their producers", async () => {
  const topic = await createTopic();
  const [sent, producers] = [new Set<string>(), new Set<string>()];
  const lossy = interceptTransact(({ producer, sequence }, forward) => {
    const isRetry = sent.has(`${producer}/${sequence}`);
    sent.add(`${producer}/${sequence}`);
    producers.add(producer);
    return isRetry ? forward() : loseResponse(forward);
  });
  for (const first of [0, 3]) await Promise.all(numbers(3, first).map((n) => transact(lossy, [write(topic, n)])));
  assert.deepEqual((await read(topic)).sort(), numbers(6));
  assert.equal(producers.size, 3);
});

test("a late retry is not sent, and a producer with an unknown outcome is not reused", async (t) => {
  const topic = await createTopic();
  let now = Date.now();
  t.mock.method(Date, "now", () => now);
  let calls = 0;
  const suspended = interceptTransact((_, forward) => {
    now += 3_600_000;
    return ++calls === 1 ? loseResponse(forward) : forward();
  });
  await assert.rejects(transact(suspended, [write(topic, 1)]), { outcomeUnknown: true, message: /too late/ });
  await transact(suspended, [write(topic, 2)]);
  assert.deepEqual(await read(topic), [1, 2]);
});

test("a named producer resumes, and fences the instance that falls behind", async () => {
  const topic = await createTopic();
  const first = await NamedProducer.open(client, "importer");
  await assert.rejects(first.transact([write("missing", 0)]), { reason: Reason.TOPIC_NOT_FOUND });
  const running = first.transact([write(topic, 1)]);
  await assert.rejects(first.transact([write(topic, 0)]), /in progress/);
  await running;

  const broken = interceptTransact(async (_, forward) => (await forward(), refuse("internal")));
  const second = await NamedProducer.open(broken, "importer");
  assert.deepEqual([first.sequence, second.sequence], [1n, 1n]);
  await assert.rejects(second.transact([write(topic, 2)]), { outcomeUnknown: true });
  await assert.rejects(second.transact([write(topic, 2)]), /open the producer again/);
  for (const n of [3, 4]) await assert.rejects(first.transact([write(topic, n)]), { reason: Reason.STALE_SEQUENCE });
  assert.equal((await NamedProducer.open(client, "importer")).sequence, 2n);
  assert.deepEqual(await read(topic), [1, 2]);
});

const stale = create(ErrorDetailSchema, { reason: Reason.STALE_SEQUENCE });
const faults: [name: string, losses: number, Intercept][] = [
  ["a lost response", 0, (_, forward) => loseResponse(forward)],
  ["a commit that stays unknown", 1, async (_, forward) => (await forward(), refuse("internal"))],
  ["a failure that stays unknown", 1, () => refuse("internal")],
  ["a stale sequence", 1, () => refuse("failed_precondition", stale)],
];
for (const [name, losses, fault] of faults) {
  test(`process is exact after ${name}`, async (t) => {
    const [input, output, copy] = await createPipeline();
    let calls = 0;
    const faulty = interceptTransact((request, forward) => (++calls === 2 ? fault(request, forward) : forward()));
    const onLost = t.mock.fn();
    await drain(faulty, input, { onLost }).process(copy);
    assert.deepEqual([await read(output), onLost.mock.callCount()], [await read(input), losses]);
  });
}

test("a member that loses its session in the handler stores nothing of that page", async (t) => {
  const [input, output, copy] = await createPipeline();
  const onLost = t.mock.fn();
  let pages = 0;
  await drain(client, input, { onLost }).process(async (batch, out) => {
    copy(batch, out);
    if (++pages !== 2) return;
    const { members } = await groups.describeGroup({ topic: input, group: "g" });
    await groups.leave({ topic: input, group: "g", member: members[0]?.member ?? "" });
    await drain(client, input).process(copy);
  });
  assert.deepEqual([await read(output), onLost.mock.callCount()], [await read(input), 1]);
});

test("a page is not committed if its handler fails, or its output is too large", async () => {
  const [input, output, copy] = await createPipeline();
  const large = { value: new Uint8Array(1 << 20) };
  const tooLarge = { reason: Reason.LIMIT_EXCEEDED, message: /maxRecords/ };
  const failures: [((out: Output) => void) | ((out: Output, consumer: GroupConsumer) => Promise<void>), object][] = [
    [() => assert.fail("handler"), { message: "handler" }],
    [(_: Output, consumer: GroupConsumer) => consumer.commit(), { message: /do not call commit/ }],
    [(out: Output): void => out.add("missing", large), { reason: Reason.TOPIC_NOT_FOUND }],
    [(out: Output): void => numbers(8).forEach(() => out.add(output, large)), tooLarge],
    [(out: Output): void => numbers(65_536).forEach(() => out.add(output, { value: "" })), tooLarge],
    [(out: Output): void => numbers(64).forEach((n) => out.add(`other${n}`, { value: "" })), tooLarge],
  ];
  let pages = 0;
  for (const [fail, expected] of failures) {
    const consumer = drain(client, input);
    const running = consumer.process(async (batch, out) => {
      copy(batch, out);
      if (++pages > 1) await fail(out, consumer);
    });
    await assert.rejects(running, expected);
  }
  const all = await read(input);
  assert.deepEqual(await read(output), all.slice(0, 4));

  const consumer = drain(client, input);
  let kept: Output | undefined;
  await consumer.process((batch, out) => {
    copy(batch, (kept = out));
    consumer.stop();
  });
  assert.throws(() => kept?.add(output, large), /has returned/);
  assert.deepEqual(await read(output), all.slice(0, 8));
});

test("a dead letter is committed with its page", async () => {
  const [input, output] = await createPipeline();
  await drain(client, input).process((batch, out) => {
    for (const record of batch) if (text(record.value) === "3") out.addDeadLetter(output, record, "bad");
  });
  const headers = (await client.get(output, "3"))?.headers.map(({ key, value }) => `${key}=${text(value)}`);
  assert.ok(headers?.includes("malachi-dead-letter-error=bad"));
  await drain(client, input).process(() => assert.fail("a page without output was not committed"));
  assert.deepEqual(await read(output), [3]);
});

test("two members are exact through a split, a merge and a departure", async () => {
  const [input, output] = [await createTopic(), await createTopic()];
  const handled = [0, 0];
  const start = (i: 0 | 1): [GroupConsumer, Promise<void>] => {
    const consumer = new GroupConsumer(client, input, "g", { maxRecords: 5 });
    const running = consumer.process((batch, out) => {
      for (const record of batch) out.add(output, record);
      handled[i] = (handled[i] ?? 0) + batch.length;
    });
    return [consumer, running];
  };
  let count = 0;
  const produceMore = (): Promise<void> => produce(input, numbers(16, (count += 16) - 16));
  await produceMore();
  const [[first, firstRun], [second, secondRun]] = [start(0), start(1)];
  try {
    const { ranges } = await admin.describeTopic({ name: input });
    const { ranges: children } = await admin.splitRange({ topic: input, range: ranges[0]?.id ?? "" });
    await until(async () => {
      await produceMore();
      await until(async () => (await read(output)).length >= count);
      return handled.every((n) => n > 0);
    });
    await produceMore();
    await admin.mergeRanges({ topic: input, ranges: children.map(({ id }) => id) });
    await produceMore();
    await until(async () => (await read(output)).length >= count);
    await produceMore();
    first.stop();
    await produceMore();
    await until(async () => (await read(output)).length >= count);
  } finally {
    first.stop();
    second.stop();
    await Promise.all([firstRun, secondRun]);
  }
  const byKey = (a: number, b: number): number => (a % 8) - (b % 8); // the sort is stable
  assert.deepEqual((await read(output)).sort(byKey), numbers(count).sort(byKey));
});
