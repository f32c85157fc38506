// The open single broker of `malachi dev`, which is what most people see first.
import { AdminService, Client, Consumer, Producer } from "@malachilog/client";
import { expect, test } from "@playwright/test";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { program } from "./cluster";

const kafka = `127.${randomInt(1, 255)}.${randomInt(255)}.9:9092`;

const devTest = test.extend<{ url: string }>({
  url: async ({}, use) => {
    const dir = mkdtempSync(join(tmpdir(), "malachi-console-"));
    const ready = join(dir, "ready.json");
    const args = ["dev", "--data", join(dir, "data"), "--api", "127.0.0.1:0", "--kafka", kafka, "--ready-file", ready];
    const broker = spawn(program, args, { stdio: "ignore" });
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
  await button("Delete").click();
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

  await page.goto(`${url}/#/topics/orders/details`);
  const conversion = await page.getByText(/^malachi topic update/).innerText();
  execFileSync(program, ["--server", url, ...conversion.split(" ").slice(1)], { stdio: "pipe" });
  expect(kcat(["-G", "billing", "-X", "auto.offset.reset=earliest", "-e", "orders"])).toBe("hello\n");
  kcat(["-P", "-t", "orders"], "a\nb\nc\n");
  await page.goto(`${url}/#/groups/orders/billing`);
  await expect(page.locator('dt:text-is("Lag in records") + dd')).toHaveText(/^3(?!\d)/);
  await expect(page.getByRole("columnheader", { name: "Partition", exact: true })).toBeVisible();
});

devTest("Produce again keeps the partition and the nulls of a record", async ({ page, url }) => {
  const client = new Client({ servers: [url], requestTimeoutMs: 60_000 });
  const create = { name: "parts", kafkaPartitions: 6, ifNotExists: true };
  await expect(() => client.service(AdminService).createTopic(create)).toPass();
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
