import assert from "node:assert/strict";
import { test } from "node:test";
import { create } from "@bufbuild/protobuf";
import { ErrorDetailSchema } from "../src/gen/malachi/v1/common_pb.js";
import { ReadLastResponseSchema } from "../src/gen/malachi/v1/fetch_pb.js";
import { GetRoutesResponseSchema } from "../src/gen/malachi/v1/produce_pb.js";
import { AdminService, Client, Consumer, GroupConsumer, produceIf, Producer, Reason, transact } from "../src/index.js";
import { fakeFetch, refuse, reply } from "./fake.js";

/** Responds to `GetRoutes` with `routes`, and to every other call with an empty message. */
function connect(routes: () => Response) {
  const fetch = fakeFetch(({ method }) => (method === "GetRoutes" ? routes() : reply(ReadLastResponseSchema, {})));
  const methods = () => fetch.calls.map(({ method }) => method).filter((method) => method !== "WhoAmI");
  return { client: new Client({ servers: "https://a.test", fetch }), methods };
}

for (const oldLevel of [0, 22]) {
  test(`a cluster at level ${oldLevel} gets no request until it is upgraded`, async () => {
    let level = oldLevel;
    const { client, methods } = connect(() => reply(GetRoutesResponseSchema, { level }));
    const tombstone = { key: "k", tombstone: true } as const;
    for (const use of [
      () => new Producer(client, "t").send(tombstone),
      () => produceIf(client, "t", tombstone, { lastId: null }),
      () => transact(client, [{ topic: "t", records: [tombstone] }]),
      () => client.get("t", "k"),
      () => client.feed("t", { key: "k" }).pages().next(),
      () =>
        client
          .feed("t", { keys: ["k"] })
          .pages()
          .next(),
      () => new Consumer(client, "t", { filter: { key: "k" } }).pages().next(),
      () => new GroupConsumer(client, "t", "g").handle(() => undefined),
    ]) {
      await assert.rejects(use(), { reason: Reason.CONFLICT, message: /too old/, outcomeUnknown: false });
    }
    assert.deepEqual(new Set(methods()), new Set(["GetRoutes"]));
    await client.service(AdminService).raiseLevel({ level: 23 });
    level = 23;
    await client.get("t", "k");
    await client.get("t", "k");
    assert.deepEqual(methods().slice(-4), ["RaiseLevel", "GetRoutes", "ReadLast", "ReadLast"]);
  });
}

test("an unknown level is not taken for an old one", async () => {
  const denial = create(ErrorDetailSchema, { reason: Reason.PERMISSION_DENIED });
  for (const [refusal, want] of [
    [() => refuse("permission_denied", denial), "GetRoutes,ReadLast,GetRoutes,ReadLast"],
    [() => new Response("", { status: 404 }), "GetRoutes,ReadLast,ReadLast"], // from a proxy
  ] as const) {
    const { client, methods } = connect(refusal);
    await client.get("t", "k");
    await client.get("t", "k");
    assert.equal(methods().join(), want);
  }
});
