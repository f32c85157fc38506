// Kafka's topics, groups and ACLs, on one broker with a Kafka listener.
import { AccessService, AdminService, Client, GroupService, Producer } from "@malachilog/client";
import { Acl_Operation, Acl_ResourceType } from "@malachilog/client/v1/access_pb";
import { expect, test as base } from "@playwright/test";
import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { existsSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { firstPort, makeDataDir, newKey, program, testEnv } from "./cluster";
import { Console } from "./fixtures";

const kafka = `127.${randomInt(1, 255)}.${randomInt(255)}.9:${firstPort + 5}`;

interface Broker {
  url: string;
  adminKey: string;
  dir: string;
  client: Client;
}

const test = base.extend<{ ui: Console }, { broker: Broker }>({
  broker: [
    async ({}, use) => {
      const dir = makeDataDir();
      const [ready, { key, hash }] = [join(dir, "ready.json"), newKey(dir, "admin")];
      const args = ["dev", "--data", join(dir, "data"), "--api", "127.0.0.1:0", "--kafka", kafka, "--admin-keys", hash];
      const env = { ...process.env, ...testEnv };
      const child = spawn(program, [...args, "--ready-file", ready], { env, stdio: "ignore" });
      try {
        await expect.poll(() => existsSync(ready)).toBe(true);
        const { api } = (JSON.parse(readFileSync(ready, "utf8")) as { nodes: [{ api: string }] }).nodes[0];
        const client = new Client({ servers: [api], credential: key, requestTimeoutMs: 60_000 });
        await use({ url: `${api}/`, adminKey: key, dir, client });
      } finally {
        if (child.kill("SIGKILL")) await once(child, "exit");
        rmSync(dir, { recursive: true });
      }
    },
    { scope: "worker", timeout: 240_000 },
  ],
  ui: async ({ page, broker }, use) => {
    const faults: string[] = [];
    page.on("pageerror", (error) => faults.push(String(error)));
    await use(new Console(page, broker));
    expect(faults).toEqual([]);
  },
});

test("a partitioned topic shows its leaders, gains partitions, and has its settings edited", async ({
  ui,
  page,
  broker: { client },
}) => {
  const admin = client.service(AdminService);
  const overrides = { "cleanup.policy": "compact", "replication.factor": "1", "segment.ms": "60000" };
  await expect(() => admin.createTopic({ name: "users", kafkaPartitions: 3, overrides, ifNotExists: true })).toPass();
  await new Producer(client, "users").send({ key: "k", value: "v", toPartition: 2 });
  const stored = async () => (await admin.describeTopic({ name: "users" })).topic?.overrides;

  await ui.open("/topics");
  await expect(ui.rows("topics").filter({ hasText: "users" })).toContainText(/Kafka.*compacted.*3 partitions/);
  await page.getByRole("link", { name: "users" }).click();
  await page.getByRole("link", { name: "Partitions" }).click();
  await expect(ui.rows("partitions")).toContainText(["127.0.0.1", "127.0.0.1", "127.0.0.1"]);
  await expect(ui.rows("partitions").getByTitle(kafka)).toHaveCount(3);
  await expect(ui.rows("partitions").locator("td:last-child")).toHaveText(["0", "0", /^[1-9]/]);
  await ui.inspect("topic-partitions");
  await ui.button("Add partitions").click();
  await ui.dialog.getByLabel("Partitions", { exact: true }).fill("4");
  await expect(ui.dialog).toContainText("stay in their partition");
  await ui.confirm("users", "Add partitions");
  await expect(ui.rows("partitions")).toHaveCount(4);

  await page.getByRole("link", { name: "Settings" }).click();
  const row = (name: string) => ui.rows("settings").filter({ has: page.getByText(name, { exact: true }) });
  await expect(row("segment.ms")).toContainText("without effect");
  await expect(row("retention.ms")).toContainText("policy or default");
  await expect(row("replication.factor")).toHaveCount(0);
  await ui.button("Change retention.ms").click();
  await ui.dialog.getByLabel("Value").fill("86400000");
  await ui.button("Save").click(); // the topic is only compacted, so this deletes nothing
  await expect(row("retention.ms")).toContainText(/86400000.*topic/);
  expect(await stored()).toEqual({ ...overrides, "retention.ms": "86400000" });
  await ui.inspect("topic-settings");

  await ui.button("Change segment.ms").click();
  await ui.dialog.getByLabel("Use the policy or the default").check();
  await ui.button("Save").click();
  await expect(row("segment.ms")).toHaveCount(0);
  await ui.button("Add setting").click();
  await ui.dialog.getByLabel("Setting", { exact: true }).fill("no.such.setting");
  await ui.dialog.getByLabel("Value").fill("1");
  await expect(ui.dialog.getByRole("alert")).toContainText("no.such.setting");
});

test("an elastic topic gets its own retention and key index", async ({ ui, broker: { client } }) => {
  const admin = client.service(AdminService);
  for (const name of ["shard-10", "shard-2"])
    await expect(() => admin.createTopic({ name, ifNotExists: true })).toPass();
  await ui.open("/topics");
  await expect(ui.rows("topics").filter({ hasText: "shard-" })).toHaveText([/shard-2/, /shard-10/]);
  await ui.go("/topics/shard-2/settings");
  await ui.button("Change key.index").click();
  await ui.dialog.getByLabel("Value").fill("true");
  await ui.button("Save").click();
  await ui.button("Change retention.ms").click();
  await ui.dialog.getByLabel("Value").fill("7d");
  await ui.confirm("shard-2", "Save");
  const { topic } = await admin.describeTopic({ name: "shard-2" });
  expect(topic?.overrides).toEqual({ "key.index": "true", "retention.ms": "604800000" });
  await ui.inspect("topic-settings-elastic");

  await ui.go("/");
  await expect(ui.fact("Open feeds")).toHaveText(/^0/);
  const stop = new AbortController();
  await client
    .feed("shard-2", { keys: ["a", "b"], signal: stop.signal })
    .pages()
    .next();
  await expect(ui.fact("Open feeds")).toHaveText(/^1/);
  stop.abort();
});

test("a Kafka group has one row and one page for all its topics", async ({ ui, page, broker: { client } }) => {
  const [admin, groups] = [client.service(AdminService), client.service(GroupService)];
  for (const [topic, count] of Object.entries({ orders: 2, refunds: 3 })) {
    await expect(() => admin.createTopic({ name: topic, kafkaPartitions: 1, ifNotExists: true })).toPass();
    const producer = new Producer(client, topic);
    for (let i = 0; i < count; i++) await producer.send({ value: "v", toPartition: 0 });
    for (const group of ["billing", "billing-2"])
      await groups.resetGroup({ topic, group, to: { case: "cursor", value: "0@0" } });
  }
  // A native group with the same name is another group.
  await expect(() => admin.createTopic({ name: "elastic", ifNotExists: true })).toPass();
  const to = { case: "start", value: { at: { case: "latest", value: true } } } as const;
  await groups.resetGroup({ topic: "elastic", group: "billing", to });

  await ui.open("/groups");
  await expect(ui.rows("groups")).toHaveCount(3);
  const link = page.getByRole("link", { name: "billing", exact: true });
  const merged = ui.rows("groups").filter({ has: link, hasText: "2 topics" });
  await expect(merged.locator("td").nth(1)).toHaveText("5");
  await merged.getByRole("link").click();
  await expect(ui.fact("Lag in records")).toHaveText("5");
  await expect(ui.rows("positions")).toHaveText([/^orders0none02$/, /^refunds0none03$/]);
  await ui.inspect("kafka-group");
  await page.getByRole("link", { name: "refunds" }).click();
  await expect(ui.fact("Lag in records")).toHaveText(/^3(?!\d)/);
  await page.getByRole("link", { name: "All topics of the group" }).click();
  await expect(ui.fact("Topics")).toHaveText("2");

  await expect(new Producer(client, "ordres").send({ value: "v" })).rejects.toThrow();
  await ui.go("/");
  await expect(ui.rows("backlogs").first()).toHaveText(/^billing refundsno members3/);
  await expect(ui.rows("refusals").filter({ hasText: "ordres" }).first()).toContainText("TOPIC_NOT_FOUND");
  await expect(ui.fact("Refused calls")).toHaveText(/^[1-9]/);
  await ui.inspect("overview-clients");
});

test("pinned JSON fields are columns, also after a reload", async ({ ui, page, broker: { client } }) => {
  await expect(() => client.service(AdminService).createTopic({ name: "events", ifNotExists: true })).toPass();
  const producer = new Producer(client, "events");
  await producer.send({ value: "not JSON" });
  await producer.send({
    value: `{"source": "${"x".repeat(400)}", "type": "<b>paid</b>", "data": {"id": 9007199254740993}}`,
  });
  await ui.open("/topics/events");
  await expect(ui.records).toHaveCount(2);
  await ui.button("Columns").click();
  for (const field of ["type", "data.id"]) await ui.dialog.getByLabel(field, { exact: true }).check();
  await ui.inspect("choose-columns");
  await page.reload();
  await expect(ui.records.locator(".pinned")).toHaveText(["<b>paid</b>", "9007199254740993", "none", "none"]);
  await ui.inspect("pinned-columns");
});

test("CloudEvents show their type and source until one chooses columns", async ({ ui, page, broker: { client } }) => {
  await expect(() => client.service(AdminService).createTopic({ name: "hooks", ifNotExists: true })).toPass();
  await new Producer(client, "hooks").send({ value: `{"specversion": "1.0", "source": "/shop", "type": "paid"}` });
  await ui.open("/topics/hooks");
  await expect(ui.records.locator(".pinned")).toHaveText(["paid", "/shop"]);
  await ui.button("Columns").click();
  for (const field of ["type", "source"]) await ui.dialog.getByLabel(field, { exact: true }).uncheck();
  await page.reload();
  await expect(ui.records).toHaveCount(1);
  await expect(ui.records.locator(".pinned")).toHaveCount(0);
});

test("ACLs are listed, decide what the console offers, and are deleted", async ({ ui, page, broker }) => {
  const [admin, access] = [broker.client.service(AdminService), broker.client.service(AccessService)];
  await expect(() => admin.createTopic({ name: "shop.carts", kafkaPartitions: 1, ifNotExists: true })).toPass();
  const { key, hash } = newKey(broker.dir, "shop");
  await access.putUser({ user: { name: "shop", keys: [{ hash }] } });
  const on = { resourceType: Acl_ResourceType.TOPIC, resourceName: "shop.", prefixed: true };
  await access.changeAcls({
    create: [
      { ...on, principal: "User:later", operation: Acl_Operation.WRITE },
      { ...on, principal: "User:shop", operation: Acl_Operation.READ },
      { ...on, principal: "User:shop", operation: Acl_Operation.ALTER_CONFIGS },
      { ...on, principal: "User:shop", operation: Acl_Operation.DELETE },
    ],
    createDeny: [{ ...on, principal: "User:*", operation: Acl_Operation.DELETE }],
  });

  await ui.open("/topics/shop.carts/settings", key);
  await expect(page.getByRole("link", { name: "Records" })).toBeVisible();
  await ui.button("Change message.timestamp.type").click();
  await ui.dialog.getByLabel("Value").fill("LogAppendTime");
  await ui.button("Save").click();
  await expect(ui.rows("settings").filter({ hasText: "LogAppendTime" })).toHaveCount(1);
  for (const name of ["Produce", "Delete", "Add partitions"]) await expect(ui.button(name)).toHaveCount(0);
  await ui.go("/access");
  await expect(ui.fact("Kafka ACLs")).toContainText("READ on TOPIC prefix shop.");
  await expect(ui.fact("Kafka ACLs")).toContainText("DENY DELETE on TOPIC prefix shop.");
  await ui.button("Sign out").click();
  await expect(page.getByLabel("API key")).toBeVisible(); // the page reloads after the broker has responded

  await ui.open("/access");
  await expect(ui.rows("acls")).toHaveText([
    /User:\* DENY\s*DELETE/,
    /User:later no user yet/,
    /User:shop ALLOW\s*READ/,
    /ALLOW\s*DELETE/,
    /ALLOW\s*ALTER_CONFIGS/,
  ]);
  await expect(ui.rows("users").filter({ hasText: "shop" })).toContainText("3 Kafka ACLs");
  await ui.inspect("acls");
  await ui.button("Delete WRITE on TOPIC prefix shop.").click();
  await ui.button("Delete ACL").click();
  await expect(ui.rows("acls")).toHaveCount(4);
  await ui.button("Delete DENY DELETE on TOPIC prefix shop.").click();
  await ui.button("Delete ACL").click();
  await expect(ui.rows("acls")).toHaveCount(3);
  await ui.button("Delete shop").click();
  await ui.confirm("shop", "Delete user");
  expect((await access.listAcls({})).acls).toEqual([]);
});
