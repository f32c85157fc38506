import assert from "node:assert/strict";
import { test } from "node:test";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { EmptySchema, timestampDate } from "@bufbuild/protobuf/wkt";
import { decodeRecords, withEncodedRecords } from "../src/decoder.js";
import { FetchRequestSchema, FetchResponseSchema, GetCursorResponseSchema } from "../src/gen/malachi/v1/fetch_pb.js";
import { GroupService, PollResponseSchema } from "../src/gen/malachi/v1/group_pb.js";
import { Client, Consumer, type ConsumerRecord, GroupConsumer } from "../src/index.js";
import { fakeCluster, fakeFetch, refuse, reply } from "./fake.js";

const servers = ["https://a.test"];

test("records are decoded as the generated code decodes them", () => {
  const payload = (value: Uint8Array) => ({ form: { case: "data", value } }) as const;
  const times = [0n, -1n, 1_800_000_000n, -9_000_000_000n].flatMap((seconds) =>
    [0, 499_999, 500_000, 999_999_999].map((nanos) => ({ seconds, nanos })),
  );
  const records = times.map((time, i) => ({
    key: [undefined, payload(new Uint8Array()), payload(new Uint8Array(i).fill(i))][i % 3],
    value: i === 1 ? undefined : payload(new Uint8Array(i ** 4).fill(255)),
    headers: Array.from({ length: i % 4 }, (_, h) => ({ key: "é".repeat(h), value: payload(new Uint8Array(h)) })),
    time,
    appendTime: times.at(-i),
    id: "x".repeat(5 * i),
    valueBytes: i, // the decoder does not know it
  }));
  const response = create(PollResponseSchema, { member: "m", page: { records, cursor: "c" } });
  const { output } = withEncodedRecords(GroupService.method.poll);
  const { page } = fromBinary(output, toBinary(PollResponseSchema, response));
  assert.equal(page?.cursor, "c");
  assert.deepEqual(
    decodeRecords(page),
    response.page?.records.map(({ key, value, headers, time, appendTime, id }) => ({
      key: key?.form.value,
      value: value?.form.value ?? new Uint8Array(),
      headers: headers.map((header) => ({ key: header.key, value: header.value?.form.value })),
      time: time && timestampDate(time),
      appendTime: appendTime && timestampDate(appendTime),
      id,
    })),
  );
});

test("a failure while the loop's body is busy does not use up the time for retries", async () => {
  const pages = [{ cursor: "1", records: [{ id: "a" }] }, undefined, { cursor: "2", records: [{ id: "b" }] }];
  const fetch = fakeCluster(({ method }) => {
    if (method !== "Fetch") return reply(GetCursorResponseSchema, {});
    const page = pages.shift();
    return page ? reply(FetchResponseSchema, page) : refuse("unavailable");
  });
  const seen = [];
  for await (const { id } of new Consumer(new Client({ servers, fetch, retryTimeoutMs: 1 }), "t")) {
    if (seen.push(id) === 2) break;
  }
  assert.deepEqual(seen, ["a", "b"]);
});

test("a page counts as processed even if the loop's body empties its array", async () => {
  let polls = 0;
  const fetch = fakeCluster(({ method }) => {
    if (method !== "Poll") return reply(EmptySchema, {});
    return reply(PollResponseSchema, { member: "m", aliveMs: 600_000, page: { records: [{ id: String(++polls) }] } });
  });
  const seen = [];
  for await (const records of new GroupConsumer(new Client({ servers, fetch }), "t", "g").pages()) {
    if (seen.push((records as ConsumerRecord[]).pop()?.id) === 2) break;
  }
  assert.deepEqual(seen, ["1", "2"]);
});

test("stop ends a loop that cannot reach the cluster", async () => {
  const fetch = fakeFetch(() => {
    member.stop();
    return refuse("unavailable");
  });
  const member: GroupConsumer = new GroupConsumer(new Client({ servers, fetch }), "t", "g");
  for await (const record of member) assert.fail(record.id);
  assert.equal(fetch.calls.length, 1);
});

test("ready fixes the start position before the loop begins", async () => {
  let end = 0;
  const fetch = fakeCluster(({ method, body }) => {
    if (method !== "Fetch") return reply(GetCursorResponseSchema, { cursor: String(end) });
    return reply(FetchResponseSchema, { records: [{ id: fromBinary(FetchRequestSchema, body).cursor }] });
  });
  const consumer = new Consumer(new Client({ servers, fetch }), "t", { from: "latest" });
  await consumer.ready();
  end++;
  const first = await consumer[Symbol.asyncIterator]().next();
  assert.equal(first.value?.id, "0");
});
