import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { FetchResponseSchema, GetCursorResponseSchema } from "../src/gen/malachi/v1/fetch_pb.js";
import { GroupService, PollResponseSchema } from "../src/gen/malachi/v1/group_pb.js";
import { GetRoutesResponseSchema, ProduceResponseSchema } from "../src/gen/malachi/v1/produce_pb.js";
import { Client, Consumer, GroupConsumer, Producer, ProduceService, Reason } from "../src/index.js";
import { fakeCluster, fakeFetch, reply } from "./fake.js";

const servers = ["https://far"];

test("a client moves to its zone, except without discovery or after a failure there", async () => {
  for (const discovery of [true, false]) {
    let down = false;
    const fetch = fakeFetch(({ host, headers }) => {
      if (host === "near" && down) throw new TypeError("fetch failed");
      const response = reply(GetRoutesResponseSchema, {});
      if (host === "far" && headers.get("Malachi-Zone") === "b") {
        response.headers.set("Malachi-Zone-Server", "https://near");
      }
      return response;
    });
    const produce = new Client({ servers, fetch, discovery, zone: "b" }).service(ProduceService);
    for (down of [false, false, true, false]) await produce.getRoutes({});
    const hosts = fetch.calls.filter(({ method }) => method === "GetRoutes").map(({ host }) => host);
    assert.equal(hosts.join(), discovery ? "far,near,near,far,far" : "far,far,far,far");
  }
});

test("any call discovers the other brokers", async () => {
  const fetch = fakeFetch(({ host, headers }) => {
    if (host === "far" && !headers.has("Malachi-Discover")) throw new TypeError("fetch failed");
    const response = reply(GetRoutesResponseSchema, {});
    response.headers.set("Malachi-Servers", "https://far https://other");
    return response;
  });
  const groups = new Client({ servers, fetch }).service(GroupService);
  await groups.listGroups({});
  await groups.listGroups({});
  assert.equal(fetch.calls.at(-1)?.host, "other");
});

test("a new batch takes the suggested sequence, and a resend keeps its own", async () => {
  const sequences: bigint[] = [];
  const blocked = { code: "unavailable", detail: { reason: Reason.RANGE_BLOCKED } };
  const fetch = fakeFetch((call) => {
    if (call.method !== "Produce") return reply(GetRoutesResponseSchema, call.method === "WhoAmI" ? {} : { level: 23 });
    const { sequence } = call.produce();
    const error = sequences.push(sequence) === 2 ? blocked : undefined;
    return reply(ProduceResponseSchema, { results: [{ recordCount: 1, nextSequence: sequence + 3n, error }] });
  });
  const producer = new Producer(new Client({ servers, fetch, zone: "b" }), "t");
  for (const value of "abc") await producer.send({ value });
  assert.deepEqual(sequences, [1n, 4n, 4n, 7n]);
});

test("a member follows its pages to another broker, but only if that responds", async () => {
  for (const reachable of [true, false]) {
    const hosts: string[] = [];
    const fetch = fakeFetch(async ({ host, method }) => {
      await setImmediate();
      if (host === "other" && !reachable) throw new TypeError("fetch failed");
      if (method !== "Poll")
        return reply(GetRoutesResponseSchema, method === "GetRoutes" ? { servers: ["https://other"], level: 23 } : {});
      if (hosts.push(host) === 6) member.stop();
      return reply(PollResponseSchema, { member: "m", aliveMs: 1e6, page: { cursor: "c", server: "https://other" } });
    });
    const member = new GroupConsumer(new Client({ servers, fetch }), "t", "g");
    await member.handle(() => undefined);
    const used = new Set(fetch.calls.filter(({ method }) => method === "Poll").map(({ host }) => host));
    assert.deepEqual([...used], reachable ? ["far", "other"] : ["far"]);
  }
});

test("a consumer follows its pages to another broker, but only if that responds", async () => {
  for (const reachable of [true, false]) {
    const fetch = fakeCluster(async ({ host, method }) => {
      await setImmediate();
      if (host === "other" && !reachable) throw new TypeError("fetch failed");
      if (method === "Fetch")
        return reply(FetchResponseSchema, { cursor: "c", server: "https://other", records: [{}] });
      return reply(GetCursorResponseSchema, method === "GetCursor" ? { cursor: "c", servers: ["https://other"] } : {});
    });
    const pages = new Consumer(new Client({ servers, fetch }), "t").pages();
    for (let i = 0; i < 6; i++) await pages.next();
    await pages.return();
    const used = new Set(fetch.calls.filter(({ method }) => method === "Fetch").map(({ host }) => host));
    assert.deepEqual([...used], reachable ? ["far", "other"] : ["far"]);
  }
});
