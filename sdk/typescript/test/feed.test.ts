import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { EmptySchema } from "@bufbuild/protobuf/wkt";
import { encodeEnvelope } from "@connectrpc/connect/protocol";
import {
  ReadLastRequestSchema,
  ReadLastResponseSchema,
  SubscribeRequestSchema,
  SubscribeResponseSchema,
} from "../src/gen/malachi/v1/fetch_pb.js";
import { Client, Code, type Feed, type FeedOptions, Gap_Kind, Reason } from "../src/index.js";
import { fakeCluster, refuse, reply } from "./fake.js";

/** Each character of `ids` is a record, and the last one is also the cursor. */
function page(ids: string, ...gaps: Gap_Kind[]) {
  const records = Array.from(ids, (id) => ({ id }));
  return { records, cursor: ids.slice(-1), scannedBytes: 0n, gaps: gaps.map((kind) => ({ kind })) };
}

function frame(...args: Parameters<typeof page>): Uint8Array {
  return encodeEnvelope(0, toBinary(SubscribeResponseSchema, create(SubscribeResponseSchema, { page: page(...args) })));
}

function end(code?: string): Uint8Array {
  return encodeEnvelope(2, Buffer.from(JSON.stringify({ error: code && { code } })));
}

/** A response that stays silent after its frames, unless it is closed. */
function stream(...parts: (Uint8Array | "close")[]): Response {
  const body = new ReadableStream({
    start(controller) {
      for (const part of parts) {
        if (part === "close") controller.close();
        else controller.enqueue(part);
      }
    },
  });
  return new Response(body, { headers: { "Content-Type": "application/connect+proto", "Malachi-Cluster": "ours" } });
}

/** Returns a client that gets these responses in turn, on a clock that advances while it waits. */
function script(t: TestContext, ...responses: (Response | Promise<Response>)[]) {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const clock = setInterval(() => t.mock.timers.tick(500), 0);
  t.after(() => {
    clearInterval(clock);
  });
  const fetch = fakeCluster(({ method }) =>
    method === "WhoAmI" ? reply(EmptySchema, {}) : (responses.shift() ?? refuse("unimplemented")),
  );
  const warnings: string[] = [];
  let tokens = 0;
  const client = new Client({
    servers: ["https://a.test", "https://b.test"],
    discovery: false,
    credential: () => `token${++tokens}`,
    logger: { warn: (message) => warnings.push(message) },
    fetch,
  });
  const calls = (name: string) => fetch.calls.filter(({ method }) => method === name);
  const cursors = () => calls("Subscribe").map(({ body }) => fromBinary(SubscribeRequestSchema, body.slice(5)).cursor);
  return { client, calls, cursors, warnings };
}

async function take(feed: Feed, count: number): Promise<string> {
  let ids = "";
  for await (const { id } of feed) {
    ids += id;
    if (ids.length === count) break;
  }
  return ids;
}

for (const [name, ending] of Object.entries({
  "falls silent": [],
  "is cut between pages": ["close"],
  "is cut within a page": [frame("cd").slice(0, -2), "close"],
  "ends without an error": [end(), "close"],
  "ends with a temporary error": [end("unavailable"), "close"],
} as const)) {
  test(`a feed resumes at another broker if its stream ${name}`, async (t) => {
    const { client, calls, cursors } = script(t, stream(frame("ab"), ...ending), stream(frame("cd")));
    const statuses: string[] = [];
    assert.equal(await take(client.feed("t", { key: "k", onStatus: (s) => statuses.push(s) }), 4), "abcd");
    assert.deepEqual(cursors(), ["", "b"]);
    assert.deepEqual(statuses, ["connected", "reconnecting", "connected"]);
    assert.equal(calls("Subscribe")[1]?.host, "b.test");
    assert(calls("Subscribe").every(({ signal }) => signal.aborted));
  });
}

test("a feed outlasts a proxy's errors and a broker that never responds", async (t) => {
  const errors = [502, 429].map((status) => new Response("", { status, headers: { Server: "proxy" } }));
  const { client } = script(t, ...errors, new Promise(() => undefined), stream(), stream(frame("a")));
  assert.equal(await take(client.feed("t", { key: "k" }), 1), "a");
});

test("a slow loop is not a silent stream", async (t) => {
  const { client, calls } = script(t, stream(frame("a"), frame("b")));
  for await (const { id } of client.feed("t", { key: "k" })) {
    t.mock.timers.tick(3_600_000);
    await setImmediate();
    if (id === "b") break;
  }
  assert.equal(calls("Subscribe").length, 1);
});

test("a feed renews a token that ends its stream, and fails if new tokens are refused", async (t) => {
  const expiring = (...frames: Uint8Array[]) => stream(...frames, end("unauthenticated"), "close");
  const { client, calls, cursors } = script(t, expiring(frame("a")), expiring(frame("b")), expiring(), expiring());
  await assert.rejects(take(client.feed("t", { key: "k" }), 3), { code: Code.Unauthenticated });
  assert.deepEqual(cursors(), ["", "a", "b", "b"]);
  assert.equal(calls("Subscribe")[1]?.headers.get("Authorization"), "Bearer token2");
});

test("a feed collects its last records from several responses, and follows the first", async (t) => {
  const older = (ids: string) => reply(ReadLastResponseSchema, { ...page(ids), hasOlder: true, startCursor: ids });
  const { client, calls, cursors } = script(t, older("c"), refuse("unavailable"), older("ab"), stream(frame("d")));
  assert.equal(await take(client.feed("t", { key: "k", last: 3 }), 4), "abcd");
  const counts = calls("ReadLast").map(({ body }) => fromBinary(ReadLastRequestSchema, body).count);
  assert.deepEqual(counts, [3, 2, 2]);
  assert.deepEqual(cursors(), ["c"]);
});

test("a later loop continues within a page, and a concurrent loop is refused", async (t) => {
  const feed = script(t, stream(frame("abc")), stream(frame("d"))).client.feed("t", { key: "k" });
  const first = take(feed, 1);
  await assert.rejects(take(feed, 1), /another loop/);
  assert.deepEqual([await first, feed.cursor], ["a", ""]);
  assert.deepEqual([await take(feed, 3), feed.cursor], ["bcd", "d"]);
});

test("a gap is reported before its records, or else logged", async (t) => {
  const trimmed = () => stream(frame("ab", Gap_Kind.TRIMMED));
  const { client, warnings } = script(t, trimmed(), trimmed());
  const onGap = t.mock.fn<() => void>();
  onGap.mock.mockImplementationOnce(() => assert.fail("a gap"));
  const feed = client.feed("t", { key: "k", onGap });
  await assert.rejects(take(feed, 1), /a gap/);
  assert.equal(await take(feed, 2), "ab");
  await take(client.feed("t", { key: "k" }), 2);
  assert.deepEqual(warnings, ["malachi: a feed of t may have missed records: TRIMMED"]);
});

test("an abort ends a feed that is reconnecting", async (t) => {
  const { client } = script(t, stream("close"));
  const stop = new AbortController();
  const feed = client.feed("t", { key: "k", signal: stop.signal, onStatus: () => stop.abort() });
  await assert.rejects(take(feed, 1), { code: Code.Canceled });
});

test("a feed's options are checked", () => {
  const client = new Client({ servers: ["https://a.test"] });
  const extras = [{ keyPrefix: "k" }, { last: -1 }, { last: 1001 }, { last: "5" }, { cursor: 1 }, { onStatus: 1 }];
  for (const options of [undefined, {}, { key: null }, ...extras.map((extra) => ({ key: "k", ...extra }))]) {
    assert.throws(() => client.feed("t", options as FeedOptions), { reason: Reason.INVALID_ARGUMENT });
  }
});
