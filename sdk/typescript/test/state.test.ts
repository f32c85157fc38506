import assert from "node:assert/strict";
import { test } from "node:test";
import { create, fromBinary } from "@bufbuild/protobuf";
import { ErrorDetailSchema } from "../src/gen/malachi/v1/common_pb.js";
import { ProduceIfRequestSchema, ProduceIfResponseSchema } from "../src/gen/malachi/v1/conditional_pb.js";
import { ProduceResponseSchema } from "../src/gen/malachi/v1/produce_pb.js";
import { Client, ConditionFailedError, type MalachiError, produceIf, Producer, Reason } from "../src/index.js";
import { fakeCluster, refuse, reply } from "./fake.js";

const options = { servers: ["https://a.test"], discovery: false };
const record = { key: "k", value: "v" };

test("concurrent conditional appends have their own producers, which later ones reuse", async () => {
  const fetch = fakeCluster(() => reply(ProduceIfResponseSchema, { ids: ["a"] }));
  const client = new Client({ ...options, fetch });
  const append = () => produceIf(client, "t", record, { lastId: null });
  await Promise.all([append(), append()]);
  await append();
  const sent = fetch.calls.map(({ body }) => fromBinary(ProduceIfRequestSchema, body));
  assert.equal(new Set(sent.map(({ producer }) => producer)).size, 2);
  assert.equal(sent.map(({ sequence }) => sequence).join(), "1,1,2");
});

test("only a timely refusal settles an unknown outcome", async (t) => {
  let now = 0;
  t.mock.method(Date, "now", () => now);
  for (const late of [false, true]) {
    const replies = [refuse("aborted")];
    const fetch = fakeCluster(() => {
      if (late) now += 3_600_000;
      return (
        replies.pop() ?? refuse("failed_precondition", create(ErrorDetailSchema, { reason: Reason.CONDITION_FAILED }))
      );
    });
    await assert.rejects(
      produceIf(new Client({ ...options, fetch }), "t", record, { lastId: "a" }),
      (error: MalachiError) => error.outcomeUnknown === late && error instanceof ConditionFailedError !== late,
    );
  }
});

test("a tombstone keeps its flag with a tracer", async () => {
  const sent: boolean[] = [];
  const fetch = fakeCluster((call) => {
    sent.push(...call.produce().records.map(({ tombstone }) => tombstone));
    return reply(ProduceResponseSchema, { results: [{ recordCount: 1 }] });
  });
  const tracer = { startSend: () => ({ headers: [], end: () => undefined }), process: () => Promise.resolve() };
  const producer = new Producer(new Client({ ...options, fetch, tracer }), "t");
  await assert.rejects(producer.send({ ...record, tombstone: true }), /cannot have a value/);
  await producer.send({ key: "k", tombstone: true });
  assert.deepEqual(sent, [true]);
});
