import { Consumer } from "@malachilog/client";
import { expect } from "@playwright/test";
import { readFileSync } from "node:fs";
import { numbered } from "./cluster";
import { test } from "./fixtures";

function valuesIn(file: string): string[] {
  return readFileSync(file, "utf8")
    .trim()
    .split("\n")
    .map((line) => (JSON.parse(line) as { value: { text: string } }).value.text);
}

test("records are paged, filtered, found by time and downloaded", async ({ ui, page, cluster }) => {
  await cluster.addTopic("paged");
  await cluster.produce("paged", numbered(150));
  const second = Math.floor(Date.now() / 1000);
  await expect.poll(() => Math.floor(Date.now() / 1000)).toBeGreaterThan(second);
  await cluster.produce("paged", numbered(1500, 150));

  await ui.open("/topics/paged");
  await expect(ui.records.first()).toContainText("record-1649.");
  await ui.button("Load older").click();
  await expect(page.getByText("200 records, newest first")).toBeVisible();
  expect(valuesIn(await ui.download())).toEqual(numbered(200, 1450).map((r) => r.value));

  await page.getByLabel("Search values").fill("record-7.");
  await expect(ui.records).toHaveText([/record-7\./]);
  await page.getByLabel("Key or prefix").fill("k8");
  await expect(page.getByText("No record matches")).toBeVisible();
  await page.getByLabel("Search values").clear();
  await page.getByLabel("Jump to").fill(new Date(second * 1000).toISOString().slice(0, 19));
  await page.keyboard.press("Enter");
  await expect(ui.records.first()).toContainText("record-148.");
  await page.reload();
  await expect(ui.records).toHaveCount(15);
});

test("users' text stays text, and any value can be viewed and exported", async ({ ui, page, cluster }) => {
  const markup = `<img src=x onerror=alert(1)></pre><script>alert(2)</script>`;
  const [hostile, shown] = [`${markup}\x1b[2J\u202egpj\x00`, `${markup}␛[2J\\u202egpj␀`];
  await cluster.addTopic("hostile", { labels: { [markup]: hostile } });
  await cluster.addTopic("imported");
  await cluster.produce("hostile", [
    { key: hostile, value: hostile, headers: [{ key: hostile, value: hostile }] },
    { key: "json", value: `{"id":12345678901234567890,"html":"${markup}","a":[1,{}],"quote":"\\":"}` },
    { key: "binary", value: Uint8Array.from({ length: 1_000_000 }, (_, i) => 255 - (i % 256)) },
    { key: "large", value: JSON.stringify(Array.from({ length: 140_000 }, (_, i) => i)) },
    { key: "deep", value: "[".repeat(400_000) + "]".repeat(400_000) },
    { value: "" },
  ]);
  const show = async (key: string): Promise<void> => {
    await page.keyboard.press("Escape");
    await ui.records.filter({ hasText: key }).click();
  };
  const value = ui.dialog.locator("pre");

  await ui.open("/topics/hostile");
  await show("gpj");
  await expect(value).toHaveText(shown);
  await expect(ui.fact("Key")).toHaveText(shown);
  await expect(ui.dialog.getByRole("region", { name: "Headers" })).toHaveText(`Headers${shown}${shown}`);
  await show("json");
  expect(await value.textContent()).toBe(
    `{\n  "id": 12345678901234567890,\n  "html": "${markup}",\n  "a": [\n    1,\n    {}\n  ],\n  "quote": "\\":"\n}`,
  );
  await ui.button("Hex").click();
  await expect(value).toContainText(`000000  7b 22 69 64`);
  for (const [key, start] of Object.entries({ binary: "000000  ff fe fd", large: "[\n  0,", deep: "[\n  [" })) {
    await show(key);
    await expect(ui.dialog).toContainText("Only the beginning is shown");
    expect((await value.textContent())?.slice(0, start.length)).toBe(start);
  }
  await page.keyboard.press("Escape");

  cluster.cli(["produce", "imported", "--input", "json"], readFileSync(await ui.download()));
  const read = async (topic: string): Promise<string[]> => {
    const all = [];
    for await (const { key, value, headers } of new Consumer(cluster.client, topic, { exitAtEnd: true })) {
      all.push([key, value, ...headers.map((h) => h.value)].map((b) => b && Buffer.from(b).toString("hex")).join());
    }
    return all.sort();
  };
  expect(await read("imported")).toEqual(await read("hostile"));

  await cluster.ensureMember("hostile", "g", markup);
  for (const [route, text] of Object.entries({
    "/topics/hostile/settings": `${markup}=${shown}`,
    "/topics?q=hostile": markup,
    "/groups/hostile/g": markup,
    [`/topics/${encodeURI("<img src=x>")}`]: "<img src=x>",
  })) {
    await ui.go(route);
    await expect(page.getByRole("main")).toContainText(text);
    await expect(page.locator("main img, main script")).toHaveCount(0);
  }
});

test("a tail misses nothing through a pause, a split and a restart of its broker", async ({ ui, page, cluster }) => {
  await cluster.addTopic("tailed");
  let written = 0;
  const write = async (): Promise<void> => {
    await cluster.produce("tailed", numbered(20, written));
    written += 20;
  };
  const count = (n: number): Promise<void> => expect(page.getByText(`${n} records, newest first`)).toBeVisible();
  await write();
  await ui.open("/topics/tailed");
  await ui.button("Live tail").click();
  await write();
  await count(40);

  await ui.button("Pause").click();
  await write();
  await expect(ui.fact("Records")).toHaveText(/^[6-9]\d$/);
  await count(40);
  await ui.button("Live tail").click();
  await count(60);

  await expect(() => cluster.admin.updateTopic({ name: "tailed", ranges: 4 })).toPass();
  await write();
  await cluster.kill(0);
  await expect(page.getByText("This broker does not respond")).toBeVisible();
  await expect(page.getByText(/^Stale: last updated/)).toBeVisible();
  await expect(ui.fact("Size")).toHaveText("unknown");
  await write();
  await cluster.start(0);
  await write();
  await count(120);
  const byKey = (values: unknown[]): unknown[] =>
    values.toSorted((a, b) => String(a).slice(-2).localeCompare(String(b).slice(-2)));
  expect(byKey(valuesIn(await ui.download()))).toEqual(byKey(numbered(120).map((r) => r.value)));
  await expect(page.getByText("This broker does not respond")).toBeHidden();
});

test("a tail keeps a bounded number of rows, and says so", async ({ ui, page, cluster }) => {
  await cluster.addTopic("flood");
  await ui.open("/topics/flood/records?live=1");
  await expect(page.getByText("Write your first record")).toBeVisible();
  await cluster.produce("flood", numbered(7000));
  await expect(page.getByText("Dropped 2,000 older rows")).toBeVisible();
  await expect(page.getByText("5,000 records, newest first")).toBeVisible();
  await expect(ui.records.first()).toContainText("record-6999.");
  expect(await ui.records.count()).toBeLessThan(100);
});

test("a tombstone differs from an empty value", async ({ ui, cluster }) => {
  await cluster.addTopic("carts");
  await cluster.produce("carts", [
    { key: "anna", value: "" },
    { key: "anna", value: "", tombstone: true },
  ]);
  await ui.open("/topics/carts");
  await expect(ui.records).toHaveText([/tombstone$/, /anna0/]);
  expect(readFileSync(await ui.download(), "utf8")).toMatch(
    /"value":{"text":""}.*\n.*"anna"},"time":"[^"]+","tombstone":true}/,
  );
  await ui.records.first().click();
  await expect(ui.dialog).toContainText("marks its key as deleted");
});
