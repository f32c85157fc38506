import { create, toBinary } from "@bufbuild/protobuf";
import { Consumer, type ProducerRecord, SchemaService } from "@malachilog/client";
import { ResolveKeyResponseSchema } from "@malachilog/client/v1/fetch_pb";
import { expect } from "@playwright/test";
import { readFileSync } from "node:fs";
import type { Cluster } from "./cluster";
import { type Console, test } from "./fixtures";

const record = (...fields: object[]): string => JSON.stringify({ type: "record", name: "Order", fields });
const orderFields = [
  { name: "id", type: "long" },
  { name: "customer", type: "string" },
];
/** The first integer that a double cannot hold. */
const big = 9007199254740993n;
/** The default keeps the test fast. */
const orders = Number(process.env.ORDERS ?? 3000);

async function register(cluster: Cluster, subject: string, schema: string, rest = {}): Promise<number> {
  let id = 0;
  await expect(async () => {
    const response = await fetch(`${cluster.url}registry/subjects/${encodeURIComponent(subject)}/versions`, {
      method: "POST",
      headers: { Authorization: `Bearer ${cluster.adminKey}`, "Content-Type": "application/json" },
      body: JSON.stringify({ schema, ...rest }),
    });
    expect(response.status).toBe(200);
    ({ id } = (await response.json()) as { id: number });
  }).toPass();
  return id;
}

/** Writes an Avro record of positive longs and strings, in the registry's wire format. */
function encodeAvro(id: number, ...fields: (bigint | string)[]): Buffer {
  const varint = (n: bigint): number[] => (n < 128n ? [Number(n)] : [Number(n & 127n) | 128, ...varint(n >> 7n)]);
  const bytes = fields.flatMap((f) =>
    typeof f === "string" ? [...varint(BigInt(f.length * 2)), ...Buffer.from(f)] : varint(f * 2n),
  );
  const framed = Buffer.from([0, 0, 0, 0, 0, ...bytes]);
  framed.writeInt32BE(id, 1);
  return framed;
}

async function addOrders(cluster: Cluster, topic: string, count: number) {
  await cluster.addTopic(topic);
  const keyId = await register(cluster, `${topic}-key`, '"string"');
  const valueId = await register(cluster, `${topic}-value`, record(...orderFields));
  const order = (i: number) => ({
    key: encodeAvro(keyId, `o-${i}`),
    value: encodeAvro(valueId, big + BigInt(i), `c${i}`),
  });
  await cluster.produce(
    topic,
    Array.from({ length: count }, (_, i): ProducerRecord => order(i)),
  );
  return { keyId, valueId, order };
}

async function readAll(cluster: Cluster, topic: string): Promise<{ key: Buffer; value: Buffer }[]> {
  const all = [];
  for await (const { key, value } of new Consumer(cluster.client, topic, { exitAtEnd: true })) {
    all.push({ key: Buffer.from(key ?? []), value: Buffer.from(value) });
  }
  return all;
}

test("Avro records are shown and found as JSON, and reused as bytes", async ({ ui, page, cluster }) => {
  const topic = "avro.orders";
  const { keyId, valueId, order } = await addOrders(cluster, topic, orders);
  await cluster.produce(topic, [{ value: encodeAvro(7, "lost") }]);
  const downloaded = async () =>
    readFileSync(await ui.download(), "utf8")
      .trim()
      .split("\n")
      .map((line) => {
        const { value } = JSON.parse(line) as { value: { data?: string; text?: string } };
        return value.data ? Buffer.from(value.data, "base64") : Buffer.from(value.text ?? "");
      });
  await ui.open(`/topics/${topic}`, await cluster.addUser("avro", { read: [topic], write: [topic] }));
  await expect(ui.records.nth(1)).toContainText(`"o-${orders - 1}"{"id":${big + BigInt(orders - 1)},`);
  await ui.inspect("decoded-records");
  expect((await downloaded()).slice(0, 99)).toEqual(Array.from({ length: 99 }, (_, i) => order(orders - 99 + i).value));
  await ui.records.filter({ hasText: "not decoded" }).click();
  await expect(ui.fact("Value schema")).toContainText("Not decoded: schema 7");
  await ui.button("Close").click();

  await page.getByLabel("Search values").fill(`"id": ${big}`);
  await expect(page.getByText("back to the start")).toBeVisible();
  await expect(ui.records).toHaveText([/"customer":"c0"/]);
  await expect(page.getByText("1 record could not be decoded")).toBeVisible();
  expect(await downloaded()).toEqual([order(0).value]);
  await ui.records.click();
  await expect(ui.dialog.locator("pre")).toContainText(`"id": ${big},`);
  await expect(ui.fact("Key schema")).toHaveText(`Avro schema ${keyId}`);
  await expect(ui.fact("Stored key")).toContainText("06 6f 2d 30");
  await ui.inspect("decoded-record");
  await ui.button("Stored bytes").click();
  await expect(ui.dialog.locator("pre")).toContainText("82 80 80 80");
  await ui.button("Produce again").click();
  await ui.dialog.getByRole("button", { name: "Produce" }).click();
  await ui.button("Done").click();
  expect((await readAll(cluster, topic)).at(-1)).toEqual(order(0));

  await page.getByLabel("Key or prefix*").fill("o-*");
  await expect(page.getByText("A prefix does not find keys that have a schema")).toBeVisible();

  // The browser checks a text with spaces itself, and must not compare the decoded key.
  await page.getByLabel("Key or prefix*").fill("o-0");
  await expect(page.getByText("in every encoding")).toBeVisible();
  await expect(ui.records).toHaveCount(2);
  await ui.records.first().click();
  await page.getByRole("link", { name: "Records with this key" }).click();
  await expect(page.getByLabel("Key or prefix*")).toHaveValue('"o-0"');
  await expect(ui.records).toHaveCount(2);
  await ui.button("Live tail").click();
  await cluster.produce(topic, [order(1), { ...order(2), key: order(0).key }]);
  await expect(ui.records).toHaveText([/"c2"/, /"c0"/, /"c0"/]);

  await ui.records.first().click();
  await page.getByRole("link", { name: `Avro schema ${valueId}` }).click();
  await expect(page.getByRole("region", { name: "Definition" })).toContainText('"name": "customer"');
  await ui.inspect("schema");
  await page.getByRole("link", { name: `${topic}-value, version 1` }).click();
  await expect(ui.fact("Compatibility")).toHaveText("BACKWARD");
  await expect(ui.button("New version")).toBeHidden();
  await ui.go("/schemas");
  await expect(ui.rows("subjects")).toHaveText([`${topic}-keyAvro1${keyId}`, `${topic}-valueAvro1${valueId}`]);
});

test("the forms encode JSON, and a topic can require it", async ({ ui, page, cluster }) => {
  const topic = "avro.typed";
  const { order } = await addOrders(cluster, topic, 0);
  const submit = ui.dialog.getByRole("button", { name: "Produce" });
  const value = ui.dialog.getByLabel("Value", { exact: true });
  await ui.open(`/topics/${topic}/settings`);
  await ui.fact("Schema validation").getByRole("button").click();
  await ui.dialog.getByLabel("Values").selectOption("on");
  await ui.button("Save").click();
  await expect(ui.fact("Schema validation")).toContainText("Keys: off, from the policyValues: on");

  await ui.button("Produce").click();
  await expect(ui.dialog.getByLabel("Value subject")).toHaveValue(`${topic}-value`);
  await ui.dialog.getByLabel("Key", { exact: true }).fill("o-0");
  await value.fill(`{"id": ${big}, "customer": 5}`);
  await submit.click();
  await expect(ui.dialog.getByRole("alert")).toContainText(/value: .*customer/);
  await ui.inspect("produce-refused");
  await value.fill(`{"id": ${big}, "customer": "c0"}`);
  await submit.click();
  await ui.button("Done").click();
  expect(await readAll(cluster, topic)).toEqual([order(0)]);

  const erased = page.waitForRequest(/EraseKey$/);
  await ui.go(`/topics/${topic}/settings`);
  await ui.button("Erase key").click();
  await ui.dialog.getByLabel("Key", { exact: true }).fill('"o-0"');
  await ui.dialog.getByLabel("to confirm").fill(topic);
  await page.route(/EraseKey$/, (route) => route.abort());
  await ui.dialog.getByRole("button", { name: "Erase key" }).click();
  expect((await erased).postDataBuffer()?.includes('"o-0"')).toBe(true);
});

test("a key is found and deleted in every encoding, and no other key is", async ({ ui, cluster }) => {
  const topic = "avro.users";
  await cluster.addTopic(topic);
  const id = await register(cluster, "com.acme.UserKey", '"long"');
  const headers = [{ key: "__key_schema_id", value: encodeAvro(id) }];
  const bare = (n: bigint) => ({ key: encodeAvro(id, n).subarray(5), value: `user ${n}.`, headers });
  await cluster.produce(topic, [{ key: encodeAvro(id, 2n), value: "user 2." }, bare(2n), bare(25n), bare(26n)]);
  await ui.open(`/topics/${topic}?key=2`); // 25 is the byte "2", and 26 is "4"
  await expect(ui.records).toHaveText([/user 2\./, /user 2\./]);

  await ui.button("Produce").click();
  await ui.dialog.getByLabel("Tombstone").check();
  await ui.dialog.getByLabel("Key", { exact: true }).fill("4");
  await ui.dialog.getByLabel("to confirm").fill(topic);
  await ui.dialog.getByRole("button", { name: "Produce" }).click();
  await expect(ui.dialog.getByRole("alert")).toContainText("another key");
  await ui.dialog.getByLabel("Key", { exact: true }).fill("2");
  await ui.dialog.getByRole("button", { name: "Produce" }).click();
  await expect(ui.dialog).toContainText("2 records were stored");
  await ui.button("Done").click();
  await expect(ui.records).toHaveCount(4);
});

async function openTombstone(ui: Console, topic: string): Promise<(key: string) => Promise<void>> {
  await ui.go(`/topics/${topic}`);
  await expect(ui.page.getByRole("heading", { level: 1 })).toContainText(topic);
  await ui.button("Produce").click();
  await ui.dialog.getByLabel("Tombstone").check();
  await ui.dialog.getByLabel("to confirm").fill(topic);
  return async (key) => {
    await ui.dialog.getByLabel("Key", { exact: true }).fill(key);
    await ui.dialog.getByRole("button", { name: "Produce" }).click();
  };
}

test("a tombstone is refused unless its key is resolved or exact", async ({ ui, page, cluster }) => {
  const [encoded, plain] = ["writer.avro", "writer.plain"];
  const { order } = await addOrders(cluster, encoded, 1);
  await cluster.addTopic(plain);
  await ui.open("/topics", await cluster.addUser("deleter", { write: ["writer.*"] }));
  let submit = await openTombstone(ui, encoded);
  await submit("o-0");
  await expect(ui.dialog.getByRole("alert")).toContainText("needs the grant read");
  await submit(`0x${order(0).key.toString("hex").replace(/../g, " $&")}`);
  await ui.button("Done").click();
  expect((await readAll(cluster, encoded)).map((r) => r.key)).toEqual([order(0).key, order(0).key]);

  submit = await openTombstone(ui, plain);
  await page.route(/GetSchema/, (route) => route.fulfill({ status: 500 }));
  await submit("ann");
  await expect(ui.dialog.getByRole("alert")).toBeVisible();
  await page.unroute(/GetSchema/);
  await submit("bob");
  await ui.button("Done").click();
  expect((await readAll(cluster, plain)).map((r) => String(r.key))).toEqual(["bob"]);
});

test("a repeated tombstone is stored once for each encoding", async ({ ui, page, cluster }) => {
  const topic = "avro.resent";
  await addOrders(cluster, topic, 1);
  await cluster.produce(topic, [{ key: "o-0", value: "plain" }]);
  await ui.open("/topics");
  const submit = await openTombstone(ui, topic);
  await page.route(/\/Produce$/, (route) => route.fetch().then(() => route.abort()));
  await submit("o-0");
  await expect(ui.dialog.getByRole("alert")).toContainText("may have been stored");
  await page.unroute(/\/Produce$/);
  await submit("o-0");
  await ui.button("Done").click();
  expect(await readAll(cluster, topic)).toHaveLength(4);
});

test("a key that cannot be decoded makes a download partial, and stops a tombstone", async ({ ui, page, cluster }) => {
  const topic = "avro.undecoded";
  await addOrders(cluster, topic, 1);
  await cluster.produce(topic, [{ key: encodeAvro(99_999, "o-0"), value: "v" }]);
  await ui.open(`/topics/${topic}?key=o-0`);
  await expect(ui.records).toHaveCount(1);
  await ui.download();
  await expect(page.getByText("the file may lack matches: 1 record could not be decoded")).toBeVisible();
  await expect(page.getByText("so the search may have missed matches")).toBeVisible();

  const submit = await openTombstone(ui, topic);
  await submit("o-0");
  await expect(ui.dialog.getByRole("alert")).toContainText("may be this key");
  expect(await readAll(cluster, topic)).toHaveLength(2);
});

test("an erasure scans for rare encodings, covers older versions, and keeps other types", async ({ ui, cluster }) => {
  const topic = "avro.erased";
  await cluster.addTopic(topic);
  const record = (name: string, ...more: object[]): string =>
    JSON.stringify({ type: "record", name, fields: [{ name: "id", type: "long" }, ...more] });
  const [user, cart] = [
    await register(cluster, "User", record("User")),
    await register(cluster, "Cart", record("Cart")),
  ];
  const filler = Array.from({ length: 100 }, () => ({ value: "no key" }));
  const encoded = [encodeAvro(user, 1n), encodeAvro(cart, 1n)].map((key) => ({ key, value: "v" }));
  for (const records of [filler, encoded, filler]) await cluster.produce(topic, records);
  await ui.open(`/topics/${topic}/settings`);
  await ui.button("Erase key").click();
  await ui.dialog.getByLabel("to confirm").fill(topic);
  const erase = async (key: string): Promise<void> => {
    await ui.dialog.getByLabel("Key", { exact: true }).fill(key);
    await ui.dialog.getByRole("button", { name: "Erase key" }).click();
  };
  await erase('{"id":1}');
  await expect(ui.dialog.getByRole("alert")).toContainText("several types");
  await register(cluster, `${topic}-key`, record("User", { name: "shop", type: "string", default: "a" }));
  await erase('{"id":1,"shop":"a"}');
  await expect(ui.dialog).toContainText("Erasure 3 has started, for 2 encodings"); // and the plain key
});

test("an erasure passes a version that the key does not fit, and warns of an absent key", async ({ ui, cluster }) => {
  const topic = "avro.misfit";
  await cluster.addTopic(topic);
  await register(cluster, `${topic}-key`, '"long"');
  await register(cluster, `${topic}-key`, '["long","string"]');
  await ui.open(`/topics/${topic}/settings`);
  await ui.button("Erase key").click();
  await ui.dialog.getByLabel("to confirm").fill(topic);
  await ui.dialog.getByLabel("Key", { exact: true }).fill("anna");
  await ui.dialog.getByRole("button", { name: "Erase key" }).click();
  await expect(ui.dialog).toContainText("Erasure 2 has started"); // version 2, and the plain key
  await expect(ui.dialog).toContainText("has no record with this key");
});

test("an erasure keeps the schema's header, and does not move on to another type", async ({ ui, cluster }) => {
  const topic = "avro.repeated";
  await cluster.addTopic(topic);
  const addType = (name: string): Promise<number> =>
    register(cluster, name, JSON.stringify({ type: "record", name, fields: [{ name: "id", type: "long" }] }));
  const [buyer, sale] = [await addType("Buyer"), await addType("Sale")];
  const headers = [{ key: "__key_schema_id", value: encodeAvro(sale) }];
  await cluster.produce(topic, [
    { key: encodeAvro(buyer, 1n), value: "", tombstone: true },
    ...[1n, 2n].map((n) => ({ key: encodeAvro(sale, n).subarray(5), value: "v", headers })),
  ]);
  await ui.open(`/topics/${topic}/settings`);
  await ui.button("Erase key").click();
  await ui.dialog.getByLabel("to confirm").fill(topic);
  await ui.dialog.getByLabel("Key", { exact: true }).fill('{"id":1}');
  await ui.dialog.getByRole("button", { name: "Erase key" }).click();
  await expect(ui.dialog.getByRole("alert")).toContainText("several types");
  const erased = ui.dialog.page().waitForResponse(/EraseKey$/);
  await ui.dialog.getByLabel("Key", { exact: true }).fill('{"id":2}');
  await ui.dialog.getByRole("button", { name: "Erase key" }).click();
  expect((await (await erased).body()).includes(Buffer.from(encodeAvro(sale)))).toBe(true);
  await expect(ui.dialog).toContainText("Erasure 2 has started"); // and the plain key
});

test("Avro's bytes are produced without a warning", async ({ ui, cluster }) => {
  await cluster.addTopic("avro.bytes");
  await register(cluster, "avro.bytes-value", '"bytes"');
  await ui.open("/topics/avro.bytes");
  await ui.button("Produce").click();
  await ui.dialog.getByLabel("Value", { exact: true }).fill('"YWI="');
  await ui.dialog.getByRole("button", { name: "Produce" }).click();
  await expect(ui.dialog).toContainText("was stored");
  await expect(ui.dialog).not.toContainText("Warning");
});

test("a plain key is found, with the broker's warning about the registry", async ({ ui, page, cluster }) => {
  await cluster.addTopic("avro.down");
  await cluster.produce("avro.down", [{ key: "k", value: "v" }]);
  await page.route(/SchemaService/, (route) => route.fulfill({ status: 503 }));
  const warned = create(ResolveKeyResponseSchema, { warnings: [{ text: "encodings may be missed" }] });
  const body = Buffer.from(toBinary(ResolveKeyResponseSchema, warned));
  await page.route(/ResolveKey/, (route) => route.fulfill({ contentType: "application/proto", body }));
  await ui.open("/topics/avro.down?key=k");
  await expect(ui.records).toHaveCount(1);
  await expect(page.locator(".notice")).toHaveText(/may be missed/);
});

test("versions are checked, registered and compared with only the subject grant", async ({ ui, page, cluster }) => {
  const subject = "team/<b>50% off?";
  await register(cluster, "team/money", '{"type":"fixed","name":"Money","size":8}');
  await register(cluster, "other", '"int"');
  await ui.open("/schemas", await cluster.addUser("modeler", { subject: ["team/*"] }));
  await expect(ui.rows("subjects")).toHaveText([/^team\/money/]);
  await ui.button("Register schema").click();
  const schema = ui.dialog.getByLabel("Schema", { exact: true });
  await ui.dialog.getByLabel("Subject").fill(subject);
  await schema.fill(record(...orderFields));
  await ui.button("Register").click();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText(subject);
  await expect(ui.fact("Mode")).toHaveText("READWRITE");

  await ui.button("New version").click();
  await expect(schema).toHaveValue(/"name": "customer"/);
  await schema.fill(record(...orderFields, { name: "total", type: "Money" }));
  await ui.dialog.getByLabel("References").fill("Money=team/money@1");
  await ui.button("Check compatibility").click();
  await expect(ui.dialog.getByRole("alert")).toContainText(/not compatible.*version 1.*total/);
  await ui.inspect("schema-incompatible");
  await schema.fill(record(...orderFields.slice(0, 1), { name: "total", type: ["null", "Money"], default: null }));
  await expect(ui.dialog.getByRole("alert")).toBeHidden();
  await ui.button("Check compatibility").click();
  await expect(ui.dialog.getByText("The schema is compatible.")).toBeVisible();
  await ui.button("Register").click();
  await expect(ui.fact("References")).toHaveText("Money: team/money, version 1");
  await page.getByLabel("Compare with").selectOption("1");
  await expect(page.locator("del")).toHaveText([/"customer"/, /"string"/]);
  await expect(page.locator("ins").last()).toHaveText("+ reference Money=team/money@1");
  await ui.inspect("schema-diff");
  await ui.go("/schemas");
  await expect(ui.rows("subjects")).toHaveCount(2);
  await ui.inspect("subjects");

  await ui.go("/schemas/subjects/other");
  await expect(page.getByRole("alert")).toContainText("may not see");
  const { id } = await cluster.client.service(SchemaService).getSchema({ schema: { subject: "other" } });
  await ui.go(`/schemas/ids/${id}`);
  await expect(page.getByRole("alert")).toContainText("no grant");
});
