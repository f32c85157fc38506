import { fromBinary, toBinary } from "@bufbuild/protobuf";
import { Consumer } from "@malachilog/client";
import { ReadLastRequestSchema, ReadLastResponseSchema } from "@malachilog/client/v1/fetch_pb";
import { expect } from "@playwright/test";
import { preview } from "../src/records/payload";
import { parseTime } from "../src/records/time";
import { numbered } from "./cluster";
import { test } from "./fixtures";

test.use({ timezoneId: "Asia/Kolkata", permissions: ["clipboard-read", "clipboard-write"] });

test("times are relative or absolute, and Latin-1 is text", () => {
  const now = Date.parse("2026-01-31T12:00Z");
  for (const text of ["1 h ago", "-1h", "60 minutes ago", "2026-01-31 16:30+05:30", "2026-01-31 11:00:00 UTC"])
    expect(parseTime(text, now), text).toEqual(new Date(now - 3_600_000));
  for (const text of ["", "earliest", "12", "1 month ago", "2026-02-31", "01/02/2026", "2026-01-31 25:00"])
    expect(parseTime(text, now), text).toBeUndefined();
  expect(preview(Buffer.from("café closed", "latin1"))).toBe("caf\ufffd closed");
});

test("a search finds keys, headers and text, and can be stopped and continued", async ({ ui, page, cluster }) => {
  await cluster.addTopic("searched");
  await cluster.produce("searched", [
    { key: "c47", value: String.raw`{"order":4711,"name":"M\u00fcller"}`, headers: [{ key: "type", value: "a=b" }] },
    { key: "c470", value: `{"order":14711,"name":"Meier"}`, headers: [{ key: "type", value: "c" }] },
    ...numbered(1500),
  ]);
  await ui.open("/topics/searched");
  for (const [params, found] of Object.entries({
    "q=Müller": [/:4711/],
    "key=c47*": [/14711/, /:4711/],
    "key=c47": [/:4711/],
    "header=type": [/14711/, /:4711/],
    "header=type=a=b": [/:4711/],
    "q=absent": [],
    'q="order": 4711,': [/:4711/],
    'q=  "order": 4711,': [/:4711/],
  })) {
    await ui.go(`/topics/searched/records?${params}`);
    await expect(ui.records, params).toHaveText(found);
    await expect(page.getByText("back to the start")).toBeVisible();
  }
  await ui.records.click();
  await expect(ui.dialog.locator("pre")).toContainText(`"name": "Müller"`);
  await expect(ui.fact("Appended")).toContainText("UTC+05:30");
  await ui.inspect("found-record");

  await ui.go("/topics/searched/records?q=absent");
  await expect(page.getByText("back to the start")).toBeVisible();
  // As in a large topic, the first page scans only the newest records. The next one never arrives.
  await page.route(/ReadLast/, async (route) => {
    const request = fromBinary(ReadLastRequestSchema, route.request().postDataBuffer() ?? Buffer.of());
    if (request.before) return;
    const postData = Buffer.from(toBinary(ReadLastRequestSchema, { ...request, filter: undefined }));
    const newest = fromBinary(ReadLastResponseSchema, await (await route.fetch({ postData })).body());
    const scanned = { ...newest, records: [], scannedTo: newest.records[0]?.appendTime };
    const body = Buffer.from(toBinary(ReadLastResponseSchema, scanned));
    await route.fulfill({ contentType: "application/proto", body });
  });
  await page.getByLabel("Search values").fill("Müller");
  await expect(page.getByText(/back to \d{4}-.*UTC\+05:30/)).toBeVisible();
  await ui.button("Stop").click();
  await expect(page.getByText("The search is incomplete")).toBeVisible();
  await ui.inspect("search-stopped");
  await page.unroute(/ReadLast/);
  await ui.button("Search older").click();
  await expect(ui.records).toHaveCount(1);

  await ui.button("Live tail").click();
  await cluster.produce("searched", [...numbered(5), { value: String.raw`"new M\u00fcller"` }]);
  await expect(ui.records).toHaveText([/new M/, /:4711/]);
});

test("the first records appear, and are read forwards across a split", async ({ ui, page, cluster }) => {
  const topic = "forwards";
  await cluster.addTopic(topic);
  await ui.open(`/topics/${topic}`);
  await expect(page.getByText("Write your first record")).toBeVisible();
  await cluster.produce(topic, [{ value: "keyless" }]);
  await expect(ui.records).toHaveText([/keyless/]);
  await expect(ui.records.getByText("none")).toBeHidden();
  await ui.inspect("keyless");
  await cluster.produce(topic, numbered(119));
  await cluster.changeRanges(topic, 3, () => cluster.admin.splitRange({ topic, range: "0" }));
  await cluster.produce(topic, numbered(31, 119));

  await ui.button("Oldest").click();
  await expect(ui.records.first()).toContainText("keyless");
  await ui.button("Load newer").click();
  await expect(page.getByText("151 records, oldest first")).toBeVisible();
  await expect(ui.button("Load newer")).toBeHidden();
  await page.getByLabel("Key or prefix").fill("k3");
  await expect(ui.records).toContainText(Array.from({ length: 15 }, (_, i) => `record-${i * 10 + 3}.`));

  await page.getByLabel("Jump to").fill("soon");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("alert")).toContainText("not a time");
  await page.getByLabel("Jump to").fill("1 day ago");
  await page.keyboard.press("Enter");
  await expect(page.getByText(/^ ?15 records.*to the end/)).toBeVisible();
  await ui.inspect("forwards");
  await ui.button("Before").click();
  await expect(page.getByText("No record matches up to this time")).toBeVisible();
});

test("a record is linked, copied and produced again byte for byte", async ({ ui, page, cluster }) => {
  const key = Uint8Array.of(0xff, 0);
  const record = {
    key,
    value: Uint8Array.of(0xe9, 13, 10, 0),
    headers: [
      { key: "h", value: key },
      { key: "h", value: Uint8Array.of() },
    ],
  };
  const copied = async (name: string): Promise<string> => {
    await ui.button(name).click();
    await expect(ui.button(`Copied ${name}`)).toBeVisible();
    return page.evaluate(() => navigator.clipboard.readText());
  };
  await cluster.addTopic("linked");
  await cluster.produce("linked", [record, { key: "", value: "empty key" }]);
  await ui.open("/topics/linked");
  await ui.records.first().click();
  expect(await copied("Copy value")).toBe("empty key");
  await page.getByRole("link", { name: "Records with this key" }).click();
  await expect(ui.records).toHaveText([/empty key/]);
  await page.goBack();
  await ui.button("Next record").click();
  expect(JSON.parse(await copied("Copy record"))).toMatchObject({ key: { data: "/wA=" } });
  await page.evaluate(() => void Object.defineProperty(window, "isSecureContext", { value: false })); // plain HTTP
  const link = await copied("Copy link");

  await cluster.produce("linked", numbered(200)); // the record leaves the first page
  await page.goto(link);
  await page.reload();
  await ui.button("Produce again").click();
  await ui.inspect("produce-again");
  await ui.dialog.getByRole("button", { name: "Produce" }).click();
  await expect(ui.dialog).toContainText("The record was stored in linked");
  await ui.button("Done").click();
  const stored = [];
  for await (const r of new Consumer(cluster.client, "linked", { exitAtEnd: true, filter: { key } })) stored.push(r);
  expect(stored).toMatchObject([record, record]);

  await page.goto(link);
  await page.getByRole("link", { name: "Records with this key" }).click();
  await expect(ui.records).toHaveCount(2);
  await page.goto(`${link}x`);
  await expect(ui.dialog).toContainText("This record was not found");
});

test("a stuck group shows its records to a consumer with a wildcard grant", async ({ ui, page, cluster }) => {
  const [topic, group] = ["jobs", "app-1"];
  await cluster.addTopic(topic, { initialRanges: 2 });
  await cluster.produce(topic, numbered(20));
  const to = { case: "start", value: { at: { case: "latest", value: true } } } as const;
  for (const name of [group, "other"])
    await expect(() => cluster.groups.resetGroup({ topic, group: name, to })).toPass();
  await expect(() => cluster.admin.rollTopic({ topic })).toPass(); // puts an internal entry at each position
  await cluster.produce(topic, numbered(20, 20));
  await cluster.changeRanges(topic, 4, () => cluster.admin.splitRange({ topic, range: "0" }));
  await cluster.produce(topic, numbered(20, 40));

  await ui.open("/groups", await cluster.addUser("apps", { consume: ["job*/app-*"] }));
  await expect(async () => {
    await cluster.ensureMember(topic, group, "worker");
    await expect(ui.rows("groups")).toHaveText([/^app-1 stuck/], { timeout: 5000 });
  }).toPass();
  await ui.inspect("stuck-groups");
  await page.getByRole("link", { name: group }).click();
  const next = page.getByRole("region", { name: "First uncommitted records" }).getByRole("link");
  await expect(next).toHaveText([/record-2\d/, /record-2\d/]);
  await expect(page.getByText("Later ranges")).toBeVisible();
  await expect(async () => {
    await cluster.produce(topic, numbered(5));
    await expect(page.getByText(/^up \d+ in/)).toBeVisible({ timeout: 5000 });
  }).toPass();
  await ui.inspect("stuck-group");
  await next.filter({ hasText: "record-20." }).click();
  await expect(ui.dialog.locator("pre")).toHaveText("record-20.");
  await expect(ui.button("Produce again")).toBeHidden();
});
