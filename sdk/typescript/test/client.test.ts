import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { gzipSync } from "node:zlib";
import { create, fromJson, type JsonValue } from "@bufbuild/protobuf";
import { EmptySchema } from "@bufbuild/protobuf/wkt";
import { buildSync } from "esbuild";
import { ErrorDetailSchema } from "../src/gen/malachi/v1/common_pb.js";
import { GetRoutesResponseSchema } from "../src/gen/malachi/v1/produce_pb.js";
import { AdminService, Client, Code, Consumer, MalachiError, ProduceService, Reason } from "../src/index.js";
import { fakeFetch, refuse, reply } from "./fake.js";

const servers = ["https://a.test"];

interface Rule {
  name: string;
  code?: string;
  response?: { status: number; type: string; body: string };
  detail?: JsonValue;
  temporary: boolean;
  outcomeUnknown: boolean;
}

test("errors follow the shared retry table", async () => {
  const rules = JSON.parse(readFileSync("../testdata/retries.json", "utf8")) as Rule[];
  for (const { name, code = "", detail, response, temporary, outcomeUnknown } of rules) {
    const fetch = fakeFetch(() =>
      response
        ? new Response(response.body, { status: response.status, headers: { "Content-Type": response.type } })
        : refuse(code, detail ? fromJson(ErrorDetailSchema, detail) : undefined),
    );
    const admin = new Client({ servers, fetch, retryTimeoutMs: 1 }).service(AdminService);
    await assert.rejects(admin.createTopic({}), { name: "MalachiError", temporary, outcomeUnknown }, name);
  }
});

test("a proxy's 401 or 404 is no rejection, unlike a broker's 404", async () => {
  for (const [status, headers, temporary, outcomeUnknown] of [
    [401, {}, false, true],
    [404, {}, true, true],
    [404, { "Malachi-Cluster": "ours" }, false, false],
  ] as const) {
    const fetch = fakeFetch(() => new Response("no", { status, headers }));
    const admin = new Client({ servers, fetch, retryTimeoutMs: 1 }).service(AdminService);
    await assert.rejects(admin.createTopic({}), { temporary, outcomeUnknown }, String(status));
  }
});

test("after a lost response, a read is retried and a write is not", async () => {
  let lost = false;
  const fetch = fakeFetch(({ method }) => {
    if (method !== "WhoAmI" && (lost = !lost)) throw new TypeError("fetch failed");
    return reply(EmptySchema, {});
  });
  const admin = new Client({ servers, fetch }).service(AdminService);
  await admin.listTopics({});
  await assert.rejects(admin.deleteTopic({}), { code: Code.Unavailable, outcomeUnknown: true });
  assert.equal(fetch.calls.filter(({ method }) => method === "DeleteTopic").length, 1);
});

test("a credential goes only to addresses of the same cluster, and only over TLS", async () => {
  const advertised = ["http://plain.test", "https://other.test", "https://website.test", "https://b.test"];
  let down = false;
  const fetch = fakeFetch(({ host, method }) => {
    if (host === "a.test" && down) throw new TypeError("fetch failed");
    if (host === "website.test") return new Response("not found", { status: 404 });
    return reply(
      GetRoutesResponseSchema,
      method === "WhoAmI" ? {} : { servers: advertised },
      host === "other.test" ? "theirs" : "ours",
    );
  });
  const produce = new Client({ servers, fetch, credential: "secret" }).service(ProduceService);
  await produce.getRoutes({});
  down = true;
  await produce.getRoutes({});
  assert.deepEqual(
    fetch.calls.map(({ host, headers }) => [host, headers.get("Authorization"), headers.get("Malachi-Cluster")]),
    [
      ["a.test", "Bearer secret", null],
      ["a.test", "Bearer secret", "ours"],
      ["other.test", null, null],
      ["website.test", null, null],
      ["b.test", null, null],
      ["b.test", "Bearer secret", "ours"],
    ],
  );
});

test("concurrent calls share one renewal of an expired token", async () => {
  const expired = create(ErrorDetailSchema, { reason: Reason.TOKEN_EXPIRED });
  const fetch = fakeFetch(({ headers }) =>
    headers.get("Authorization") === "Bearer 1" ? refuse("unauthenticated", expired) : reply(EmptySchema, {}),
  );
  let asked = 0;
  const admin = new Client({ servers, fetch, credential: () => String(++asked) }).service(AdminService);
  await Promise.all([admin.createTopic({}), admin.createTopic({}), admin.listTopics({})]);
  assert.equal(asked, 2);
});

test("a call is repeated only with a rotated key", async () => {
  const revoked = create(ErrorDetailSchema, { reason: Reason.UNAUTHENTICATED });
  let refused = 0;
  const fetch = fakeFetch(({ headers }) => {
    if (headers.get("Authorization") !== "Bearer old") return reply(EmptySchema, {});
    refused++;
    return refuse("unauthenticated", revoked);
  });
  const keys = ["old", "new"];
  await new Client({ servers, fetch, credential: () => keys.shift() ?? "" }).service(AdminService).createTopic({});
  const unchanged = new Client({ servers, fetch, credential: () => "old" }).service(AdminService);
  await assert.rejects(unchanged.createTopic({}), { code: Code.Unauthenticated });
  assert.equal(refused, 2);
});

test("a credential function that fails or hangs is retried once it has worked", async () => {
  const expired = create(ErrorDetailSchema, { reason: Reason.TOKEN_EXPIRED });
  const fetch = fakeFetch(({ headers }) =>
    headers.get("Authorization") === "Bearer old" ? refuse("unauthenticated", expired) : reply(EmptySchema, {}),
  );
  const call = (requestTimeoutMs: number, ...results: (string | Error | Promise<string>)[]) => {
    const credential = () => {
      const result = results.shift() ?? "new";
      if (result instanceof Error) throw result;
      return result;
    };
    return new Client({ servers, fetch, credential, requestTimeoutMs }).service(AdminService).createTopic({});
  };
  await call(60_000, "old", new Error("down"), "502 Bad Gateway");
  await call(1, new Promise(() => undefined));
  await assert.rejects(call(60_000, new Error("no such file")), { code: Code.Unauthenticated });
  await assert.rejects(call(60_000, "old", new MalachiError(Code.Unauthenticated, "signed out")), /signed out/);
});

test("bad input is refused with its name and value", async () => {
  assert.throws(() => new Client({ servers: [] }), /servers is empty/);
  assert.throws(() => new Client({ servers: ["broker:4040"] }), /servers has "broker:4040"/);
  assert.throws(() => new Client({ servers, requestTimeoutMs: NaN }), /requestTimeoutMs is NaN/);
  assert.throws(() => new Consumer(new Client({ servers }), "t", { from: new Date(NaN) }), /from is Invalid Date/);
  for (const host of ["a.test", "127.0.0.1.a.test"]) {
    assert.throws(() => new Client({ servers: [`http://${host}`], credential: "k" }), /would expose the credential/);
  }
  new Client({ servers: ["http://a.test"], credential: "k", allowInsecureCredential: true });
  new Client({ servers: ["http://localhost", "http://[::1]:4040"], credential: "k" });
  const fetch = fakeFetch(() => reply(EmptySchema, {}));
  const admin = new Client({ servers, fetch }).service(AdminService);
  await assert.rejects(admin.createTopic({ initialRanges: 1.5 }), {
    code: Code.InvalidArgument,
    outcomeUnknown: false,
  });
});

test("the browser bundle of a tail is under 62 kB gzipped", (t) => {
  const contents = `
    import { Client, Consumer, text } from "@malachilog/client";
    const client = new Client({ servers: [location.origin], credential: () => sessionStorage.token });
    for await (const record of new Consumer(client, "orders", { from: "latest" })) console.log(text(record.value));`;
  const alias = { "@malachilog/client": "./dist/index.js" };
  const options = { bundle: true, minify: true, format: "esm", write: false, alias } as const;
  const [bundle] = buildSync({ stdin: { contents, resolveDir: "." }, ...options }).outputFiles;
  const size = gzipSync(bundle?.contents ?? "").length;
  t.diagnostic(`${size} bytes`);
  assert(size > 10_000 && size < 62_000, `the bundle has ${size} bytes`);
});
