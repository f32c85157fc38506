import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { GetRoutesResponseSchema, ProduceResponseSchema } from "../src/gen/malachi/v1/produce_pb.js";
import { Client, Code, type MalachiError, Producer, type ProducerOptions, Reason, text } from "../src/index.js";
import { type Call, fakeFetch, reply } from "./fake.js";

function start(level: number, produce: (call: Call) => Response | Promise<Response>, options?: ProducerOptions) {
  const fetch = fakeFetch((call) =>
    call.method === "Produce"
      ? produce(call)
      : reply(GetRoutesResponseSchema, call.method === "WhoAmI" ? {} : { level }),
  );
  const sent = () =>
    fetch.calls
      .filter(({ method }) => method === "Produce")
      .map((call) => call.produce().records.map(({ value }) => text(value?.form.value as Uint8Array)));
  return { producer: new Producer(new Client({ servers: ["https://a.test"], fetch }), "t", options), sent };
}

const acknowledge = (call: Call): Response =>
  reply(ProduceResponseSchema, { results: [{ recordCount: call.produce().records.length }] });

test("below level 6, only records that are certainly not stored are resent", async () => {
  const blocked = { code: "unavailable", detail: { reason: Reason.RANGE_BLOCKED } };
  const noQuorum = { code: "unavailable", detail: { reason: Reason.NO_QUORUM, outcomeUnknown: true } };
  const results = [undefined, blocked, noQuorum].map((error, i) => ({ recordCount: 1, recordIndexes: [i], error }));
  const { producer, sent } = start(5, (call) => {
    assert.equal(call.produce().producer, "");
    return sent().length === 1 ? reply(ProduceResponseSchema, { results }) : acknowledge(call);
  });
  const [a, b, c] = ["a", "b", "c"].map((value) => producer.send({ value }));
  await Promise.all([a, b, assert.rejects(c as Promise<void>, { reason: Reason.NO_QUORUM, outcomeUnknown: true })]);
  assert.deepEqual(sent(), [["a", "b", "c"], ["b"]]);
});

test("parts say which records of a failed request are stored", async () => {
  const error = { code: "not_found", detail: { reason: Reason.TOPIC_NOT_FOUND } };
  const parts = [{ recordIndexes: [1] }, { recordIndexes: [0], error }];
  const { producer } = start(6, () => reply(ProduceResponseSchema, { results: [{ recordCount: 2, error, parts }] }));
  const results = await Promise.allSettled([producer.send({ value: "a" }), producer.send({ value: "b" })]);
  assert.deepEqual(
    results.map(({ status }) => status),
    ["rejected", "fulfilled"],
  );
});

test("flush reports a failure that had no callback, such as a response without results", async () => {
  const { producer } = start(6, () => reply(ProduceResponseSchema, {}));
  await producer.enqueue({ value: "a" });
  await assert.rejects(producer.flush(), { code: Code.Internal, outcomeUnknown: true });
  await producer.close();
  await assert.rejects(producer.send({ value: "b" }), /closed/);
});

test("a full buffer makes callers wait, in order, until they abort", async () => {
  let open!: () => void;
  const gate = new Promise<void>((resolve) => (open = resolve));
  const { producer, sent } = start(6, (call) => gate.then(() => acknowledge(call)), { maxBufferedBytes: 1 });
  const abort = new AbortController();
  const admitted: string[] = [];
  const enqueue = (value: string, signal?: AbortSignal) =>
    producer.enqueue({ value }, { signal }).then(() => admitted.push(value));
  const calls = [
    enqueue("a"),
    enqueue("b"),
    assert.rejects(enqueue("c", abort.signal), { outcomeUnknown: false }),
    enqueue("d"),
  ];
  await setImmediate();
  assert.deepEqual(admitted, ["a"]);
  abort.abort();
  open();
  await Promise.all([producer.close(), ...calls]);
  assert.deepEqual(sent(), [["a"], ["b"], ["d"]]);
});

test("an aborted close fails every record, and only the sent one has an unknown outcome", async () => {
  const abort = new AbortController();
  const lose = (): never => {
    abort.abort();
    throw new TypeError("fetch failed");
  };
  const { producer } = start(6, lose, { maxBufferedBytes: 1 });
  const errors: (MalachiError | undefined)[] = [];
  for (const value of "abc") void producer.enqueue({ value }, { onResult: (error) => errors.push(error) });
  await producer.close({ signal: abort.signal });
  assert.deepEqual(
    errors.map((error) => error?.outcomeUnknown),
    [true, false, false],
  );
});

test("records are copied, and checked against the limits", async () => {
  const { producer, sent } = start(6, acknowledge);
  const value = Buffer.from("kept");
  const stored = producer.send({ value });
  value.fill(0);
  await assert.rejects(producer.send({ key: "k", value: new Uint8Array(1 << 20) }), { reason: Reason.LIMIT_EXCEEDED });
  await assert.rejects(producer.send({ value: {} as string }), /value is of type object/);
  await assert.rejects(producer.send({ value, time: new Date(NaN) }), /time is Invalid Date/);
  await stored;
  const texts = [5, 20_000, 20_000, 30_000].map((length) => "é€😀".repeat(length / 5)); // across slabs
  await Promise.all(texts.map((value) => producer.send({ value })));
  assert.deepEqual(sent(), [["kept"], texts]);
});

test("a loop that never waits for I/O lets requests complete before the buffer is full", async (t) => {
  let now = performance.now();
  t.mock.method(performance, "now", () => now);
  const { producer } = start(6, (call) => setImmediate(acknowledge(call)));
  let stored = 0;
  for (let i = 0; i < 200; i++, now += 1000) {
    await producer.enqueue({ value: "a" }, { onResult: (error) => (stored += error ? 0 : 1) });
  }
  await producer.close();
  assert.equal(stored, 200);
});
