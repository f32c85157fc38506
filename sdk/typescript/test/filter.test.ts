import assert from "node:assert/strict";
import { test } from "node:test";
import { create, fromBinary, type MessageInitShape, toJson } from "@bufbuild/protobuf";
import {
  FetchRequestSchema,
  FetchResponseSchema,
  FilterSchema,
  GetCursorResponseSchema,
  ReadLastRequestSchema,
  ReadLastResponseSchema,
} from "../src/gen/malachi/v1/fetch_pb.js";
import { Client, Code, Consumer, type Filter, Gap_Kind, GroupConsumer, Reason, text } from "../src/index.js";
import { fakeCluster, refuse, reply } from "./fake.js";

const data = (value: string) => ({ form: { case: "data", value: new TextEncoder().encode(value) } }) as const;
const keyed = (key: string, id: string) => ({ key: data(key), id });
const page = (fields: MessageInitShape<typeof FetchResponseSchema>) => reply(FetchResponseSchema, fields);
const last = (fields: MessageInitShape<typeof ReadLastResponseSchema>) => reply(ReadLastResponseSchema, fields);

/** Gives the responses in turn, and then fails. */
function serve(...responses: Response[]) {
  const warnings: string[] = [];
  const fetch = fakeCluster(({ method }) =>
    method === "GetCursor"
      ? reply(GetCursorResponseSchema, { cursor: "0" })
      : (responses.shift() ?? refuse("internal")),
  );
  const client = new Client({ servers: "https://a.test", fetch, logger: { warn: (line) => warnings.push(line) } });
  const bodies = (name: string) => fetch.calls.filter(({ method }) => method === name).map(({ body }) => body);
  return { client, bodies, warnings };
}

test("every condition of a filter reaches the broker", async () => {
  const headers = [{ key: "h" }, { key: "i", value: "" }];
  const times = { timeFrom: new Date(1000), timeUntil: new Date(2000) };
  const filter: Filter = { key: "", keyPrefix: Buffer.from("p"), contains: "c", headers, ...times };
  const { client, bodies } = serve(page({ cursor: "0", atTail: true }));
  await new Consumer(client, "t", { filter, exitAtEnd: true }).pages().next();
  const want = create(FilterSchema, {
    key: data(""),
    keyPrefix: data("p"),
    contains: data("c"),
    headers: [{ key: "h" }, { key: "i", value: data("") }],
    timeFrom: { seconds: 1n },
    timeUntil: { seconds: 2n },
  });
  const got = fromBinary(FetchRequestSchema, bodies("Fetch")[0] ?? Buffer.of()).filter;
  assert.deepEqual(got && toJson(FilterSchema, got), toJson(FilterSchema, want));
});

test("a page without a match advances the cursor, without a backoff or an end", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] }); // a backoff would never finish
  const { client, bodies } = serve(
    page({ cursor: "1", scannedBytes: 1n }),
    page({ cursor: "2", scannedBytes: 1n }),
    page({ cursor: "3", scannedBytes: 1n, records: [keyed("k", "b")] }),
    page({ cursor: "3", scannedBytes: 0n, atTail: true }),
  );
  const seen = [];
  for await (const { cursor, records } of client.history("t", "k").pages()) seen.push(`${cursor}:${records.length}`);
  assert.deepEqual(seen, ["1:0", "2:0", "3:1"]);
  for (const [i, body] of bodies("Fetch").entries()) {
    const { cursor, end, filter } = fromBinary(FetchRequestSchema, body);
    assert.deepEqual([cursor, end, text(filter?.key?.form.value as Uint8Array)], [String(i), "0", "k"]);
  }
});

test("get continues backwards", async () => {
  const { client, bodies } = serve(
    last({ startCursor: "3", hasOlder: true, scannedBytes: 0n }),
    last({ startCursor: "2", hasOlder: true, records: [keyed("k", "b")] }),
    last({}),
  );
  assert.equal((await client.get("t", "k"))?.id, "b");
  assert.equal(await client.get("t", "k"), undefined);
  const requests = bodies("ReadLast").map((body) => fromBinary(ReadLastRequestSchema, body));
  assert.equal(requests.map(({ before, count }) => `${before}:${count}`).join(" "), ":1 3:1 :1");
  assert.ok(requests.every(({ filter }) => filter?.key));
});

test("an incomplete lookup is an error", async () => {
  const partial = () => last({ startCursor: "1", hasOlder: true, scannedBytes: 1n });
  await assert.rejects(serve(partial()).client.get("t", "k"), { code: Code.Internal });
  await assert.rejects(serve(partial(), partial()).client.get("t", "k"), { code: Code.Unavailable });
});

test("get reports lost records", async () => {
  const lost = () => last({ gaps: [{ kind: Gap_Kind.LOST, range: "r" }], scannedBytes: 1n });
  const { client, warnings } = serve(lost(), lost(), lost());
  await client.get("t", "k");
  await client.get("t", "k", { onGap: ({ range }) => warnings.push(range) });
  await assert.rejects(client.get("t", "k", { failOnGap: true }), { reason: Reason.DATA_LOST });
  assert.deepEqual(warnings, ["malachi: skipping lost records in range r", "r"]);
});

test("get reports a trimmed partition", async () => {
  const trimmed = () => last({ gaps: [{ kind: Gap_Kind.TRIMMED, range: "r" }], scannedBytes: 1n });
  const { client, warnings } = serve(trimmed(), trimmed());
  await client.get("t", "k");
  await assert.rejects(client.get("t", "k", { failOnGap: true }), { reason: Reason.DATA_TRIMMED });
  assert.deepEqual(warnings, ["malachi: a newer record of the key may have been trimmed from range r"]);
});

test("missed tombstones need a handler", async () => {
  const missed = () => page({ cursor: "1", atTail: true, gaps: [{ kind: Gap_Kind.COMPACTED, range: "r" }] });
  const end = () => page({ cursor: "1", atTail: true });
  const consumer = new Consumer(serve(missed(), end()).client, "t", { exitAtEnd: true });
  await assert.rejects(consumer.pages().next(), { reason: Reason.DATA_TRIMMED });
  assert.equal(consumer.cursor, "0");
  const ranges: string[] = [];
  const { client } = serve(missed(), end());
  await new Consumer(client, "t", { exitAtEnd: true, onGap: ({ range }) => ranges.push(range) }).pages().next();
  assert.deepEqual(ranges, ["r"]);
});

test("decode gives each record its schemas", async () => {
  const [keySchema, valueSchema] = [
    { id: 7, type: "", error: "unknown" },
    { id: 8, type: "AVRO", error: "" },
  ];
  const found = { records: [{ ...keyed("k", "a"), keySchema, valueSchema }], scannedBytes: 1n };
  const decoding = { failed: 1, reason: "unknown" };
  const { client, bodies, warnings } = serve(last({ ...found, decoding }), page({ ...found, decoding, cursor: "1" }));
  const record = await client.get("t", "k", { decode: true });
  assert.deepEqual([record?.keySchema, record?.valueSchema], [keySchema, valueSchema]);
  const pages = new Consumer(client, "t", { decode: true, filter: { contains: "x" } }).pages();
  assert.equal((await pages.next()).value?.records[0]?.valueSchema?.id, 8);
  assert.ok(fromBinary(ReadLastRequestSchema, bodies("ReadLast")[0] ?? Buffer.of()).decode);
  assert.ok(fromBinary(FetchRequestSchema, bodies("Fetch")[0] ?? Buffer.of()).decode);
  assert.match(warnings.join(), /can miss records that cannot be decoded: unknown/);

  const member = new GroupConsumer(client, "t", "g", { decode: true });
  await assert.rejects(
    member.handle(() => undefined, { deadLetterTopic: "d" }),
    /needs the stored bytes/,
  );
});
