// The open single broker of `malachi dev`, which is what most people see first.
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { AdminService, Client, Consumer, GroupService, Producer } from "@malachilog/client";
import { AccessMode, Permissions_Action as Action, WhoAmIResponseSchema } from "@malachilog/client/v1/access_pb";
import {
  DescribeGroupRequestSchema,
  DescribeGroupResponseSchema,
  ListGroupsResponseSchema,
} from "@malachilog/client/v1/group_pb";
import {
  GiveUpTransactionRequestSchema,
  ListTransactionsResponseSchema,
  Transaction_State,
} from "@malachilog/client/v1/transaction_pb";
import { expect, test } from "@playwright/test";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { existsSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { visibleName } from "../src/lib/format";
import { firstPort, makeDataDir, program, testEnv } from "./cluster";
import { Console } from "./fixtures";

const kafka = `127.${randomInt(1, 255)}.${randomInt(255)}.9:${firstPort + 5}`;

const devTest = test.extend<{ url: string }>({
  url: async ({}, use) => {
    const dir = makeDataDir();
    const ready = join(dir, "ready.json");
    const args = ["dev", "--data", join(dir, "data"), "--api", "127.0.0.1:0", "--kafka", kafka, "--ready-file", ready];
    const broker = spawn(program, args, { env: { ...process.env, ...testEnv }, stdio: "ignore" });
    try {
      await expect.poll(() => existsSync(ready)).toBe(true);
      await use((JSON.parse(readFileSync(ready, "utf8")) as { nodes: [{ api: string }] }).nodes[0].api);
    } finally {
      if (broker.kill("SIGKILL")) await once(broker, "exit");
      rmSync(dir, { recursive: true });
    }
  },
});

devTest("an open broker needs no sign-in, and the page follows failures and changes", async ({ page, url }) => {
  const admin = new Client({ servers: [url], requestTimeoutMs: 60_000 }).service(AdminService);
  const button = (name: string) => page.getByRole("button", { name, exact: true }).last();
  const records = page.getByRole("list", { name: "Records" }).getByRole("button");
  await page.goto(url);
  await expect(page.getByRole("region", { name: "Health" }).getByRole("heading")).toHaveText("Healthy");
  await expect(page.getByText("Open cluster")).toBeVisible();
  await expect(page.getByText("Write your first record")).toBeVisible();

  await expect(() => admin.createTopic({ name: "first", ifNotExists: true })).toPass();
  await page.goto(`${url}/#topics/first?until=%2B275760-09-13`); // as typed by hand
  await button("Pause").click(); // an empty topic is tailed
  await button("Produce").click();
  await page.getByRole("dialog").getByLabel("Value").fill("hello");
  await button("Produce").click();
  await button("Done").click();
  await expect(records).toHaveText([/hello/]);

  // A tail must not start without the first page.
  await page.route(/ReadLast/, (route) => route.abort());
  await button("Reload").click();
  await button("Live tail").click();
  await expect(page.getByRole("alert")).toBeVisible();
  await page.unroute(/ReadLast/);
  await expect(records).toHaveText([/hello/]);
  await expect(page.getByRole("alert")).toBeHidden();
  await button("Pause").click();

  // The topic is replaced between two of the page's requests.
  await button("Produce").click();
  await page.route(/DescribeTopic/, (route) => route.abort());
  await expect(page.getByText(/^Stale/)).toBeVisible();
  await admin.deleteTopic({ name: "first" });
  await expect(() => admin.createTopic({ name: "first", ifNotExists: true })).toPass();
  await page.unroute(/DescribeTopic/);
  await expect(page.getByRole("dialog")).toBeHidden();
  await expect(page.getByText("Write your first record")).toBeVisible();
});

devTest("the overview leads to a group that has lost records", async ({ page, url }) => {
  const client = new Client({ servers: [url], requestTimeoutMs: 60_000 });
  const admin = client.service(AdminService);
  await expect(() => admin.createTopic({ name: "orders", ifNotExists: true })).toPass();
  const cli = (...args: string[]) =>
    execFileSync(program, ["--server", url, ...args], {
      input: args[0] === "produce" ? "a\n" : undefined,
      stdio: "pipe",
    });
  cli("produce", "orders");
  cli("group", "reset", "orders", "billing", "--to", "earliest");
  await admin.trimTopic({ topic: "orders", all: true });
  await page.goto(url);
  const health = page.getByRole("region", { name: "Health" });
  await expect(health).toContainText("Consumer group billing of topic orders lost");
  await health.getByRole("link", { name: "Show group" }).click();
  await expect(page.getByRole("heading", { level: 1 })).toContainText("billing");
});

devTest("a Kafka client's records and the lag of its group are shown", async ({ page, url }) => {
  devTest.skip(!process.env.CI && spawnSync("kcat", ["-V"]).status !== 0, "kcat is not installed");
  const admin = new Client({ servers: [url], requestTimeoutMs: 60_000 }).service(AdminService);
  const kcat = (args: string[], input?: string) =>
    execFileSync("kcat", ["-b", kafka, ...args], { input, stdio: "pipe", timeout: 120_000 }).toString();
  await expect(() => admin.createTopic({ name: "orders", ifNotExists: true })).toPass();
  kcat(["-P", "-t", "orders"], "hello\n");
  await page.goto(`${url}/#/topics/orders`);
  await expect(page.getByRole("list", { name: "Records" })).toContainText("hello");

  expect(() => kcat(["-C", "-t", "orders", "-e", "-X", "client.id=<b>billing</b>"])).toThrow();
  await page.goto(url);
  const refusal = page
    .getByRole("table", { name: "refusals" })
    .getByRole("row", { name: /ELASTIC_TOPIC/ })
    .first();
  await expect(refusal).toContainText("Kafka client <b>billing</b>");
  const conversion = await refusal.getByText(/^malachi topic update/).innerText();
  await page.goto(`${url}/#/topics/orders/settings`);
  await expect(page.getByRole("region", { name: "General" })).toContainText(conversion);
  execFileSync(program, ["--server", url, ...conversion.split(" ").slice(1)], { stdio: "pipe" });
  expect(kcat(["-G", "billing", "-X", "auto.offset.reset=earliest", "-e", "orders"])).toBe("hello\n");
  kcat(["-P", "-t", "orders"], "a\nb\nc\n");
  await page.goto(`${url}/#/groups/orders/billing`);
  await expect(page.locator('dt:text-is("Lag in records") + dd')).toHaveText(/^3(?!\d)/);
  await expect(page.getByRole("columnheader", { name: "Partition", exact: true })).toBeVisible();
});

devTest("Produce again keeps the partition and the nulls of a record", async ({ page, url }) => {
  const client = new Client({ servers: [url], requestTimeoutMs: 60_000 });
  const parts = { name: "parts", kafkaPartitions: 6, ifNotExists: true };
  await expect(() => client.service(AdminService).createTopic(parts)).toPass();
  const headers = [{ key: "trace", value: new Uint8Array(), null: true }];
  await new Producer(client, "parts").send({ value: "", tombstone: true, headers, toPartition: 5 });
  await page.goto(`${url}/#/topics/parts`);
  await page.getByRole("list", { name: "Records" }).getByRole("button").click();
  const dialog = page.getByRole("dialog");
  await dialog.getByRole("button", { name: "Produce again" }).click();
  await expect(dialog.getByLabel("Kafka partition")).toHaveValue("5");
  await dialog.getByRole("button", { name: "Produce", exact: true }).click();
  await expect(dialog).toContainText("The record was stored in parts");
  const stored = [];
  for await (const record of new Consumer(client, "parts", { exitAtEnd: true })) stored.push(record);
  expect(stored).toMatchObject(Array(2).fill({ key: undefined, tombstone: true, headers, partition: 5 }));
});

devTest("a compacted Kafka topic is created, browsed by offset, and loses a key", async ({ page, url }) => {
  const client = new Client({ servers: [url], requestTimeoutMs: 60_000 });
  const [dialog, records] = [page.getByRole("dialog"), page.getByRole("list", { name: "Records" }).getByRole("button")];
  const button = (name: string) => page.getByRole("button", { name, exact: true }).last();
  await page.goto(`${url}/#/topics`);
  await button("Create topic").click();
  await dialog.getByLabel("Name").fill("users");
  await dialog.getByLabel("Kafka partitions").fill("3");
  await dialog.getByLabel("Compact").check();
  await button("Create").click();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("users");
  expect((await client.service(AdminService).describeTopic({ name: "users" })).topic).toMatchObject({
    kafkaPartitions: 3,
    partitioner: "murmur2",
    overrides: { "cleanup.policy": "compact" },
  });

  const producer = new Producer(client, "users");
  for (const [i, key] of ["ann", "bob", "eve", "joe"].entries()) {
    await producer.send({ key, value: `v${i}`, toPartition: key === "joe" ? 1 : 2 });
  }
  await page.getByLabel("Jump to").fill("2@1");
  await page.keyboard.press("Enter");
  await expect(records).toHaveText([/bobv12@12 B$/, /evev22@22 B$/]);
  await records.first().click();
  await expect(page.locator('dt:text-is("Kafka offset") + dd')).toHaveText("1");
  await button("Close").click();

  await button("Produce").click();
  await dialog.getByLabel("Tombstone").check();
  await dialog.getByLabel("Key", { exact: true }).fill("0x 62 6f 62");
  await expect(button("Produce")).toBeDisabled();
  await dialog.getByLabel("to confirm").fill("users");
  await button("Produce").click();
  await button("Done").click();
  await expect(records.last()).toHaveText(/bobtombstone2@3$/);

  await page.getByLabel("Key or prefix").fill("eve");
  await expect(records).toHaveText([/evev2/]);
  await button("Erase key").click();
  await expect(dialog.getByLabel("Key", { exact: true })).toHaveValue("eve");
  await expect(button("Erase key")).toBeDisabled();
  await dialog.getByLabel("to confirm").fill("users");
  await button("Erase key").click();
  await expect(dialog).toContainText("has started");
  await button("Done").click();
  await expect(records.last()).toHaveText(/evetombstone/);

  await page.getByLabel("Jump to").fill("1@99");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("alert")).toContainText("past the end of its partition");
});

devTest("a Kafka group skips one record, and is reset in one partition", async ({ page, url }) => {
  const client = new Client({ servers: [url], requestTimeoutMs: 60_000 });
  const [admin, groups] = [client.service(AdminService), client.service(GroupService)];
  const [dialog, billing] = [page.getByRole("dialog"), { topic: "orders", group: "billing" }];
  await expect(() => admin.createTopic({ name: "orders", kafkaPartitions: 2, ifNotExists: true })).toPass();
  const producer = new Producer(client, "orders");
  await producer.send({ value: "other", toPartition: 0 });
  await producer.send({ value: "done", toPartition: 1 });
  await admin.rollTopic({ topic: "orders" }); // leaves an offset unused
  for (const value of ["poison", "next"]) await producer.send({ value, toPartition: 1 });
  for (const value of ["0@0", "1@1"]) await groups.resetGroup({ ...billing, to: { case: "cursor", value } });
  const offsets = async () => (await groups.describeGroup(billing)).positions.map((p) => p.kafkaOffset);

  await page.goto(`${url}/#/groups/orders/billing`);
  await page.getByRole("link", { name: "poison" }).click();
  const poison = BigInt(await page.locator('dt:text-is("Kafka offset") + dd').innerText());
  await page.goBack();
  const waiting = page.locator('dt:text-is("Partition 1") + dd');
  await waiting.getByRole("button", { name: "Skip" }).click();
  await dialog.getByLabel("to confirm").fill("billing");
  await dialog.getByRole("button", { name: "Skip record" }).click();
  await expect(waiting.getByRole("link")).toHaveText("next");
  expect(await offsets()).toEqual([0n, poison + 1n]);

  await page.getByRole("button", { name: "Reset", exact: true }).click();
  await dialog.getByRole("button", { name: "An offset" }).click();
  await dialog.getByLabel("Partition and offset").fill("0@1");
  await dialog.getByLabel("to confirm").fill("billing");
  await dialog.getByRole("button", { name: "Reset group" }).click();
  await expect(dialog).toContainText("billing --to 0@0");
  await dialog.getByRole("button", { name: "Done" }).click();
  await expect(dialog).toBeHidden();
  expect(await offsets()).toEqual([1n, poison + 1n]);
});

devTest("a native group skips one record, and its page explains idle members", async ({ page, url }) => {
  const client = new Client({ servers: [url], requestTimeoutMs: 60_000 });
  const [admin, groups] = [client.service(AdminService), client.service(GroupService)];
  const [dialog, billing] = [page.getByRole("dialog"), { topic: "orders", group: "billing" }];
  await expect(() => admin.createTopic({ name: "orders", ifNotExists: true })).toPass();
  const producer = new Producer(client, "orders");
  for (const value of ["poison", "next"]) await producer.send({ value });
  await groups.leave({ ...billing, member: (await groups.join(billing)).member });

  await page.goto(`${url}/#/groups/orders/billing`);
  await expect(page.getByRole("link", { name: "poison" })).toBeVisible();
  await page.getByRole("button", { name: "Skip", exact: true }).click();
  await dialog.getByLabel("to confirm").fill("billing");
  await dialog.getByRole("button", { name: "Skip record" }).click();
  await expect(page.getByRole("link", { name: "next", exact: true })).toBeVisible();
  expect((await groups.describeGroup(billing)).lag).toBe(1n);

  for (const name of ["a", "b", "c"]) await groups.join({ ...billing, name });
  await expect(page.getByText("Some members are idle")).toContainText("topic update orders --ranges 4");
});

devTest("a group's link leads to that group, whatever its name is", async ({ page, url }) => {
  const names = ["team/app", "a%2Fb", "100%", "..", "a?b#c", " a\n\u202e"];
  const reply = (body: Uint8Array) => ({ contentType: "application/proto", body: Buffer.from(body) });
  const list = create(ListGroupsResponseSchema, { groups: names.map((name) => ({ name, topic: "t", kafka: true })) });
  await page.route("**/ListGroups*", (route) => route.fulfill(reply(toBinary(ListGroupsResponseSchema, list))));
  await page.route("**/DescribeGroup*", (route) => {
    const { topic, group } = fromBinary(DescribeGroupRequestSchema, route.request().postDataBuffer() ?? Buffer.of());
    const members = [{ member: "m", host: `10.0.0.${names.indexOf(group)}` }];
    const described = create(DescribeGroupResponseSchema, { topic, group, kafka: true, members });
    return route.fulfill(reply(toBinary(DescribeGroupResponseSchema, described)));
  });
  for (const [i, name] of names.entries()) {
    await page.goto(`${url}/#/groups`);
    await page.getByRole("link", { name: visibleName(name), exact: true }).click();
    await page.reload();
    await expect(page.getByRole("heading", { level: 1 })).toHaveText(visibleName(name));
    await expect(page.getByRole("table", { name: "members" })).toContainText(`10.0.0.${i}`);
  }
});

devTest("transactions are listed, and ended only by the roles that may", async ({ page, url }) => {
  devTest.skip(!process.env.CI && spawnSync("kcat", ["-V"]).status !== 0, "kcat is not installed");
  const admin = new Client({ servers: [url], requestTimeoutMs: 60_000 }).service(AdminService);
  await expect(() => admin.createTopic({ name: "orders", ifNotExists: true })).toPass();
  const button = (name: string) => page.getByRole("button", { name, exact: true });
  const rows = page.getByRole("table", { name: "transactions" }).locator("tbody tr");
  await page.goto(url);
  await page.getByRole("link", { name: "Transactions" }).click();
  await expect(page.getByText("No transactions in progress")).toBeVisible();

  // kcat commits at the end of its input, and reads that in blocks.
  const id = "<b>billing</b>";
  const args = ["-b", kafka, "-P", "-t", "orders", "-X", `transactional.id=${id}`];
  const kcat = spawn("kcat", [...args, "-X", "transaction.timeout.ms=600000"], { stdio: ["pipe", "ignore", "ignore"] });
  try {
    kcat.stdin.write("hello\n".repeat(1000));
    await expect(rows).toHaveText([/^<b>billing<\/b> Kafkaopen.*orders/]);
    await button("Abort").click();
    await expect(button("Abort transaction")).toBeDisabled();
    await page.getByLabel("to confirm").fill(id);
    await button("Abort transaction").click();
    await expect(page.getByText("No transactions in progress")).toBeVisible();
  } finally {
    if (kcat.kill("SIGKILL")) await once(kcat, "exit");
  }
  await page.getByLabel("Show idle IDs").click();
  await expect(rows).toHaveText([/idle, last aborted/]);

  // A healthy broker has no stuck commit, and an open one has no roles.
  const reply = (body: Uint8Array) => ({ contentType: "application/proto", body: Buffer.from(body) });
  const cause = "<img src=x> is blocked";
  const stuck = { id: " a\u202e", state: Transaction_State.COMMITTING, serial: 7n, groups: ["orders/team/app"], cause };
  const grants = { transaction: ["billing-*"] };
  const permissions = { allowed: [Action.SEE_TOPIC] };
  await page.route("**/ListTransactions*", (route) => {
    const transactions = [stuck, { id: "b", state: Transaction_State.OPEN }];
    const list = create(ListTransactionsResponseSchema, { transactions });
    return route.fulfill(reply(toBinary(ListTransactionsResponseSchema, list)));
  });
  await page.route("**/WhoAmI*", (route) => {
    const me = create(WhoAmIResponseSchema, { mode: AccessMode.ENFORCE, grants, permissions });
    return route.fulfill(reply(toBinary(WhoAmIResponseSchema, me)));
  });
  for (const [action, offered] of [
    [Action.VIEW_CLUSTER, []],
    [Action.OPERATE_CLUSTER, ["Abort"]],
    [Action.ADMINISTER_CLUSTER, ["Give up", "Abort"]],
  ] as const) {
    permissions.allowed.push(action);
    await page.reload();
    await expect(rows.first()).toContainText(cause);
    await expect(rows.getByRole("button")).toHaveText(offered);
  }
  await expect(rows.getByRole("link")).toHaveAttribute("href", "#/groups/orders/team%2Fapp");
  await new Console(page, { url, adminKey: "" }).inspect("transactions");

  // The confirmation is for the transaction that was shown, even if the ID has begun another.
  await button("Give up").click();
  Object.assign(stuck, { serial: 8n, cause: "another" });
  await expect(rows.first()).toContainText("another");
  await page.getByLabel("to confirm").fill(visibleName(stuck.id));
  const [request] = await Promise.all([
    page.waitForRequest(/GiveUpTransaction/),
    button("Give up transaction").click(),
  ]);
  const sent = fromBinary(GiveUpTransactionRequestSchema, request.postDataBuffer() ?? Buffer.of());
  expect([sent.id, sent.serial]).toEqual([stuck.id, 7n]);
  await expect(page.getByRole("dialog").getByRole("alert")).toContainText("is not committing");

  await page.goto(`${url}/#/access`);
  await expect(page.getByText("transaction billing-*")).toBeVisible();
});
