// What the record list shows, saves and stores is right, also after an erasure or a lost response.
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { CompactionService, Consumer } from "@malachilog/client";
import { Gap_Kind, GapSchema } from "@malachilog/client/v1/common_pb";
import { Erasure_State, GetCompactionResponseSchema } from "@malachilog/client/v1/compaction_pb";
import { ReadLastResponseSchema } from "@malachilog/client/v1/fetch_pb";
import { expect, type Page } from "@playwright/test";
import { readFileSync } from "node:fs";
import { type Cluster, numbered } from "./cluster";
import { test } from "./fixtures";

async function erase(cluster: Cluster, topic: string, key: string): Promise<void> {
  const request = { topic, key: { form: { case: "text", value: key } } } as const;
  await expect(() => cluster.client.service(CompactionService).eraseKey(request)).toPass();
}

async function readValues(cluster: Cluster, topic: string): Promise<string[]> {
  const values = [];
  for await (const r of new Consumer(cluster.client, topic, { exitAtEnd: true })) {
    values.push(Buffer.from(r.value).toString());
  }
  return values.sort();
}

async function saveFile(page: Page, click: () => Promise<void>): Promise<{ name: string; values: string[] }> {
  const [file] = await Promise.all([page.waitForEvent("download"), click()]);
  const lines = readFileSync(await file.path(), "utf8")
    .split("\n")
    .filter(Boolean);
  const values = lines.map((line) => (JSON.parse(line) as { value: { text: string } }).value.text);
  return { name: file.suggestedFilename(), values };
}

test("an erased key leaves a live search, and its open record", async ({ ui, page, cluster }) => {
  await cluster.addTopic("erased");
  await cluster.produce("erased", numbered(10));
  await ui.open("/topics/erased/records?live=1&q=record"); // the marker does not match
  await expect(ui.records).toHaveCount(10);
  await ui.records.filter({ hasText: "record-3." }).click();
  await expect(ui.dialog).toContainText("record-3.");
  await erase(cluster, "erased", "k3");
  await expect(ui.dialog).toContainText("This record was not found");
  await page.keyboard.press("Escape");
  await expect(ui.records).toHaveCount(9);
  expect(readFileSync(await ui.download(), "utf8")).not.toContain("record-3.");
});

test("an erased key leaves the list if the page saw its erasure only searching", async ({ ui, page, cluster }) => {
  const topic = "erased.searched";
  await cluster.addTopic(topic);
  await cluster.produce(topic, numbered(10));
  const searching = create(GetCompactionResponseSchema, { erasures: [{ id: 1n, state: Erasure_State.SEARCHING }] });
  const body = Buffer.from(toBinary(GetCompactionResponseSchema, searching));
  await page.route(/GetCompaction/, (route) => route.fulfill({ contentType: "application/proto", body }));
  await Promise.all([page.waitForResponse(/GetCompaction/), ui.open(`/topics/${topic}/records?q=record`)]);
  await expect(ui.records).toHaveCount(10);
  await erase(cluster, topic, "k3");
  const compaction = cluster.client.service(CompactionService);
  await expect(async () => {
    const [erasure] = (await compaction.getCompaction({ topic })).erasures;
    expect([Erasure_State.PURGING, Erasure_State.COMPLETE]).toContain(erasure?.state);
  }).toPass();
  await page.unroute(/GetCompaction/);
  await expect(ui.records).toHaveCount(9);
});

test("an erased key leaves the live tail of a user who can only read", async ({ ui, cluster }) => {
  await cluster.addTopic("erased.read");
  await cluster.produce("erased.read", numbered(11));
  await ui.open("/topics/erased.read/records?live=1", await cluster.addUser("watcher", { read: ["erased.read"] }));
  const rows = ui.records.filter({ hasText: "k0" });
  await expect(rows).toHaveCount(2);
  await erase(cluster, "erased.read", "k0");
  await expect(rows).toHaveText([/tombstone/]);
  await expect(ui.records).toHaveCount(10);
});

test("a download has every match of its search, or says that it does not", async ({ ui, page, cluster }) => {
  await cluster.addTopic("matches");
  await cluster.produce("matches", [{ value: "other" }, ...numbered(8000)]);
  const click = (name: string) => () => ui.button(name).click();
  await ui.open("/topics/matches");
  expect((await saveFile(page, click("Download as JSON Lines"))).values).toHaveLength(100);
  await expect(page.getByText("Saved the list of 100 records. The topic has more")).toBeVisible();

  for (const direction of ["&from=earliest", ""]) {
    await ui.go(`/topics/matches/records?q=record${direction}`);
    await expect(page.getByText(`records, ${direction ? "oldest" : "newest"} first`)).toContainText("searched");
    await expect(ui.records.first()).toContainText(direction ? "record-0." : "record-7999.");
    const file = await saveFile(page, click("Download as JSON Lines"));
    expect(file).toEqual({ name: "matches.jsonl", values: numbered(8000).map((r) => r.value) });
    await expect(page.getByText("Saved 8,000 records: every match of this search.")).toBeVisible();
  }

  let pages = 0;
  await page.route(/ReadLast/, (route) => (pages++ === 0 ? route.continue() : undefined));
  await ui.button("Download as JSON Lines").click();
  await expect(page.getByText("The download has 1,000 records so far.")).toBeVisible();
  const part = await saveFile(page, click("Stop and save"));
  expect([part.name, part.values.length]).toEqual(["matches.partial.jsonl", 1000]);
  await expect(page.getByText("the file may lack matches: the search was stopped")).toBeVisible();
});

test("a download that passes lost records is partial", async ({ ui, page, cluster }) => {
  await cluster.addTopic("lost.records");
  await cluster.produce("lost.records", numbered(3));
  await ui.open("/topics/lost.records/records?q=record");
  await expect(ui.records).toHaveCount(3);
  await page.route(/ReadLast/, async (route) => {
    const read = fromBinary(ReadLastResponseSchema, await (await route.fetch()).body());
    read.gaps.push(create(GapSchema, { kind: Gap_Kind.LOST }));
    const body = Buffer.from(toBinary(ReadLastResponseSchema, read));
    await route.fulfill({ contentType: "application/proto", body });
  });
  const file = await saveFile(page, () => ui.button("Download as JSON Lines").click());
  expect([file.name, file.values.length]).toEqual(["lost.records.partial.jsonl", 3]);
  await expect(page.getByText("the file may lack matches: some records were declared lost")).toBeVisible();
});

test("a repeated submission stores one record", async ({ ui, page, cluster }) => {
  await cluster.addTopic("once", { initialRanges: 4 });
  const submit = ui.dialog.getByRole("button", { name: "Produce" });
  const fill = async (value: string): Promise<void> => {
    await ui.button("Produce").click();
    await ui.dialog.getByLabel("Value", { exact: true }).fill(value);
  };
  const finish = async (): Promise<void> => {
    await expect(ui.dialog).toContainText("The record was stored");
    await ui.button("Done").click();
  };
  await ui.open("/topics/once");
  await fill("lost");
  await page.route(/\/Produce$/, (route) => route.fetch().then(() => route.abort()));
  await submit.click();
  await expect(ui.dialog.getByRole("alert")).toContainText(/Failed to fetch.*may have been stored/);
  await page.unroute(/\/Produce$/);
  await submit.click();
  await finish();

  // Another form is another submission, even with the same record.
  for (const value of ["clicked", "clicked"]) {
    await fill(value);
    await expect(submit).toBeEnabled();
    await submit.evaluate((button: HTMLElement) => [1, 2].forEach(() => button.click()));
    await finish();
  }
  expect(await readValues(cluster, "once")).toEqual(["clicked", "clicked", "lost"]);
});

test("the storage map dates the split of an idle topic", async ({ ui, page, cluster }) => {
  const topic = "idle";
  await cluster.addTopic(topic);
  await cluster.produce(topic, numbered(5));
  await expect(() => cluster.admin.rollTopic({ topic })).toPass();
  const sealed = Date.now();
  await expect.poll(() => Date.now()).toBeGreaterThan(sealed + 1000);
  const before = Date.now();
  await cluster.changeRanges(topic, 3, () => cluster.admin.splitRange({ topic, range: "0" }));
  await cluster.produce(topic, numbered(20));
  await ui.open(`/topics/${topic}/map?from=${before}`); // the map leaves out a change before its window
  await expect(page.locator(".change text")).toHaveText(["split"]);
});
