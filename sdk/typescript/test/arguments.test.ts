import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, Code, Consumer, GroupConsumer, MalachiError, Producer, text } from "../src/index.js";
import { FakeGroup } from "./fakegroup.js";

test("headers can be an object, a map, pairs or a list", async () => {
  const broker = new FakeGroup();
  const producer = new Producer(broker.client, "t");
  const forms = [{ a: "b", c: undefined }, new Map([["a", "b"]]), [["a", "b"] as const], [{ key: "a", value: "b" }]];
  const value = Uint8Array.of(118).buffer;
  for (const headers of forms) await producer.send({ key: null, value, headers, time: Date.now() });
  assert.deepEqual(broker.produced, Array(4).fill({ value: "v", a: "b" }));
});

test("servers can be a string or a URL", () => {
  for (const servers of ["http://a.test", "http://a.test, http://b.test", new URL("http://a.test")]) {
    assert.doesNotThrow(() => new Client({ servers }));
  }
});

test("a wrong argument gives a MalachiError", async () => {
  const { client } = new FakeGroup();
  const wrong = (value?: unknown) => value as never;
  const servers = "http://a.test";
  const producer = new Producer(client, "t");
  const member = new GroupConsumer(client, "t", "g");
  const calls = [
    ...[undefined, servers, {}, { servers: [1] }].map((options) => () => new Client(wrong(options))),
    ...["credential", "fetch", "logger", "tracer"].map((name) => () => new Client({ servers, [name]: 1 })),
    () => client.service(wrong("admin")),
    () => new Producer(wrong("t"), wrong()),
    () => new Producer(client, wrong({ topic: "t" })),
    ...["lanes", "compression"].map((name) => () => new Producer(client, "t", { [name]: "2" })),
    ...[undefined, "a", { value: null }].map((record) => () => producer.send(wrong(record))),
    ...["a", [null], { a: 1 }].map((headers) => () => producer.send({ value: "a", headers: wrong(headers) })),
    () => producer.send({ value: "a", time: wrong("today") }),
    () =>
      producer.enqueue(
        { value: "a" },
        wrong(() => undefined),
      ),
    () => producer.flush({ signal: wrong(new AbortController()) }),
    ...["from", "cursor", "maxRecords", "onGap"].map((name) => () => new Consumer(client, "t", { [name]: {} })),
    ...[undefined, null, 1].flatMap((key) => [
      () => client.get("t", wrong(key)),
      () => client.history("t", wrong(key)),
    ]),
    ...[
      () => true,
      { prefix: "k" },
      { key: null },
      { headers: { a: "b" } },
      { headers: [null] },
      { timeFrom: "today" },
      { timeFrom: new Date(1), timeUntil: new Date(0) },
    ].map((filter) => () => new Consumer(client, "t", { filter: wrong(filter) })),
    () => new GroupConsumer(client, "t", "g", wrong({ filter: { key: "k" } })),
    () => new GroupConsumer(client, "t", wrong()),
    ...["commit", "beforeCommit"].map((name) => () => new GroupConsumer(client, "t", "g", { [name]: true })),
    () => member.batches(wrong(100)),
    () => member.handle(wrong()),
    () => member.handle(() => undefined, { maxAttempts: 0 }),
    () => text(wrong({})),
  ];
  for (const [i, call] of calls.entries()) {
    const isInvalid = (error: unknown) => error instanceof MalachiError && error.code === Code.InvalidArgument;
    await assert.rejects(Promise.resolve().then<unknown>(call), isInvalid, `call ${i}: ${String(call)}`);
  }
});
