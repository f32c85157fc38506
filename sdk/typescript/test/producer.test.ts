import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { create } from "@bufbuild/protobuf";
import { ErrorDetailSchema } from "../src/gen/malachi/v1/common_pb.js";
import { GetRoutesResponseSchema, ProduceResponseSchema } from "../src/gen/malachi/v1/produce_pb.js";
import { Client, Code, type MalachiError, Producer, type ProducerOptions, Reason, text } from "../src/index.js";
import { type Call, fakeFetch, refuse, reply } from "./fake.js";

function start(produce: (call: Call) => Response | Promise<Response>, options?: ProducerOptions) {
  const fetch = fakeFetch((call) =>
    call.method === "Produce"
      ? produce(call)
      : reply(GetRoutesResponseSchema, call.method === "WhoAmI" ? {} : { level: 23 }),
  );
  const sent = () =>
    fetch.calls
      .filter(({ method }) => method === "Produce")
      .map((call) => call.produce().records.map(({ value }) => text(value?.form.value as Uint8Array)));
  const warnings: string[] = [];
  const logger = { warn: (line: string) => warnings.push(line) };
  const producer = new Producer(new Client({ servers: ["https://a.test"], fetch, logger }), "t", options);
  return { producer, sent, warnings, calls: fetch.calls };
}

const acknowledge = (call: Call): Response =>
  reply(ProduceResponseSchema, { results: [{ recordCount: call.produce().records.length }] });

test("invalid records fail no others", async () => {
  const detail = create(ErrorDetailSchema, { reason: Reason.INVALID_RECORD, metadata: { invalid_records: "1-1,3-9" } });
  const { producer, sent } = start((call) =>
    sent().length === 1 ? refuse("invalid_argument", detail) : acknowledge(call),
  );
  const results = await Promise.allSettled(["a", "b", "c", "d", "e"].map((value) => producer.send({ value })));
  assert.equal(results.map(({ status }) => status).join(), "fulfilled,rejected,fulfilled,rejected,rejected");
  assert.deepEqual(sent().slice(1), [["a", "c"]]);
});

test("parts say which records of a failed request are stored", async () => {
  const error = { code: "not_found", detail: { reason: Reason.TOPIC_NOT_FOUND } };
  const parts = [{ recordIndexes: [1] }, { recordIndexes: [0], error }];
  const { producer } = start(() => reply(ProduceResponseSchema, { results: [{ recordCount: 2, error, parts }] }));
  const results = await Promise.allSettled([producer.send({ value: "a" }), producer.send({ value: "b" })]);
  assert.deepEqual(
    results.map(({ status }) => status),
    ["rejected", "fulfilled"],
  );
});

test("flush reports a failure that had no callback, such as a response without results", async () => {
  const { producer } = start(() => reply(ProduceResponseSchema, {}));
  await producer.enqueue({ value: "a" });
  await assert.rejects(producer.flush(), { code: Code.Internal, outcomeUnknown: true });
  await assert.rejects(producer.flush(), { code: Code.Internal });
  await assert.rejects(producer.close(), { code: Code.Internal });
  assert.equal(producer.clearFailure()?.code, Code.Internal);
  assert.equal(producer.clearFailure(), undefined);
  await producer.close();
  await assert.rejects(producer.send({ value: "b" }), /closed/);
});

test("a full buffer makes callers wait, in order, until they abort", async () => {
  let open!: () => void;
  const gate = new Promise<void>((resolve) => (open = resolve));
  const { producer, sent } = start((call) => gate.then(() => acknowledge(call)), { maxBufferedBytes: 1 });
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
  const { producer } = start(lose, { maxBufferedBytes: 1 });
  const errors: (MalachiError | undefined)[] = [];
  for (const value of "abc") void producer.enqueue({ value }, { onResult: (error) => errors.push(error) });
  await producer.close({ signal: abort.signal });
  assert.deepEqual(
    errors.map((error) => error?.outcomeUnknown),
    [true, false, false],
  );
});

test("records are copied, and checked against the limits", async () => {
  const { producer, sent } = start(acknowledge);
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
  const { producer } = start((call) => setImmediate(acknowledge(call)));
  let stored = 0;
  for (let i = 0; i < 200; i++, now += 1000) {
    await producer.enqueue({ value: "a" }, { onResult: (error) => (stored += error ? 0 : 1) });
  }
  await producer.close();
  assert.equal(stored, 200);
});

test("every waiting flush reports a failure, even if it is cleared, and later records are sent", async () => {
  const { producer, sent } = start((call) => (sent().length === 1 ? refuse("not_found") : acknowledge(call)));
  void producer.enqueue({ value: "a" });
  void producer.enqueue({ value: "b" }, { onResult: () => producer.clearFailure() });
  await Promise.all(
    [producer.flush(), producer.flush()].map((flush) => assert.rejects(flush, { code: Code.NotFound })),
  );
  await producer.enqueue({ value: "c" });
  await producer.close();
  assert.deepEqual(sent(), [["a", "b"], ["c"]]);
});

test("the failure of a send fails a flush only if the send was abandoned", async () => {
  const { producer } = start(() => setImmediate(refuse("not_found")));
  await assert.rejects(producer.send({ value: "a" }), { code: Code.NotFound });
  await producer.flush();
  const abort = new AbortController();
  const abandoned = producer.send({ value: "b" }, abort);
  abort.abort();
  await assert.rejects(abandoned, { code: Code.Canceled });
  await assert.rejects(producer.flush(), { code: Code.NotFound });
});

test("unobserved failures are logged at once, after each interval, and on close", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const { producer, warnings } = start(() => refuse("not_found"));
  const counts = () => warnings.map((line) => /topic t: (\d+) /.exec(line)?.[1]);
  for (const value of "abcd") await producer.enqueue({ value });
  await assert.rejects(producer.flush());
  assert.deepEqual(counts(), ["1"]);
  t.mock.timers.tick(10_000);
  for (const value of "ef") await producer.enqueue({ value });
  await assert.rejects(producer.close());
  assert.deepEqual(counts(), ["1", "3", "2"]);
});

test("a long retry is logged, at a limited rate", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => (now += 50));
  const { producer, warnings, sent } = start((call) => {
    now += 3000;
    return sent().length < 5 ? refuse("unavailable") : acknowledge(call);
  });
  await producer.send({ value: "a" });
  assert.equal(warnings.length, 1);
  assert.match(warnings.join(), /^malachi: still retrying a batch for topic t after [67] s: .*refused$/);
});

for (const zlib of [true, false]) {
  test(`JSON is compressed to under half, ${zlib ? "with" : "without"} zlib`, async (t) => {
    if (!zlib && "getBuiltinModule" in process) t.mock.method(process, "getBuiltinModule", () => undefined);
    const values = Array.from({ length: 200 }, (_, id) => JSON.stringify({ id, event: "page_view", path: `/p/${id}` }));
    const sizes = [];
    for (const compression of [true, false]) {
      const { producer, calls, sent } = start(acknowledge, { compression });
      await Promise.all(values.map((value) => producer.send({ value })));
      assert.deepEqual(sent(), [values]);
      sizes.push(calls.at(-1)?.bytes ?? 0);
    }
    assert(2 * (sizes[0] ?? 0) < (sizes[1] ?? 0), sizes.join());
  });
}

test("compression skips small requests, and pauses after one that does not shrink", async () => {
  const { producer, calls } = start(acknowledge);
  const compressed = [];
  for (const value of ["a".repeat(500), randomBytes(4096), ...Array<string>(10).fill("a".repeat(4096))]) {
    await producer.send({ value });
    compressed.push(Number(calls.at(-1)?.headers.has("Content-Encoding")));
  }
  assert.equal(compressed.join(""), "000000000011");
});

test("many lanes and a shared signal cause no listener warning, and leave no listener", async (t) => {
  const warn = t.mock.method(process, "emitWarning");
  const { producer } = start((call) => setImmediate(acknowledge(call)), { lanes: 32 });
  const { signal } = new AbortController();
  await Promise.all(Array.from({ length: 200 }, (_, i) => producer.send({ key: String(i), value: "a" }, { signal })));
  assert.equal(warn.mock.callCount(), 0);
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("full batches overlap", async () => {
  let [open, most] = [0, 0];
  const respond = async (call: Call): Promise<Response> => {
    const { sequence, afterSequence } = call.produce();
    if (open > 0) assert.equal(afterSequence, sequence - 1n);
    most = Math.max(most, ++open);
    await setImmediate();
    open--;
    return acknowledge(call);
  };
  const { producer, sent } = start(respond, { maxBatchBytes: 1 });
  const values = Array.from({ length: 40 }, (_, i) => String(i));
  await Promise.all(values.map((value) => producer.send({ value })));
  assert.deepEqual([sent().flat(), most], [values, 8]);
});

test("a large record keeps its place while the topic's limit is confirmed", async () => {
  let recordMaxBytes = 0;
  const sizes: number[] = [];
  const fetch = fakeFetch((call) => {
    if (call.method !== "Produce") {
      return reply(GetRoutesResponseSchema, call.method === "WhoAmI" ? {} : { level: 23, recordMaxBytes });
    }
    sizes.push(...call.produce().records.map(({ value }) => (value?.form.value as Uint8Array).length));
    return acknowledge(call);
  });
  const producer = new Producer(new Client({ servers: ["https://a.test"], fetch }), "t", { compression: false });
  const send = (size: number) => producer.send({ value: new Uint8Array(size) });
  const refusal = { reason: Reason.LIMIT_EXCEEDED, message: /the limit is 1048576: raise .* record_max_bytes/ };
  await Promise.all([send(1), assert.rejects(send(2 << 20), refusal), send(2)]);
  recordMaxBytes = 2 << 20;
  await Promise.all([send(3), send(2 << 20), assert.rejects(send((2 << 20) + 1), /limit is 2097152/), send(4)]);
  await producer.close();
  assert.deepEqual(sizes, [1, 2, 3, 2 << 20, 4]);
});
