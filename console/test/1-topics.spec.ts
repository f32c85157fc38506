import { CompactionService } from "@malachilog/client";
import { expect } from "@playwright/test";
import { numbered } from "./cluster";
import { test } from "./fixtures";

test("an empty cluster leads to the first record, by keyboard", async ({ ui, page }) => {
  await ui.open("/topics");
  await expect(page.getByText("malachi topic create greetings")).toBeVisible();
  await ui.inspect("empty");

  await page.keyboard.press("Tab");
  await expect(ui.button("Create topic")).toBeFocused();
  await page.keyboard.press("Enter");
  await page.keyboard.type("no spaces\n");
  await expect(ui.dialog.getByRole("alert")).toContainText("topic name");
  await ui.inspect("create-topic");
  await page.keyboard.press("Escape");
  await expect(ui.button("Create topic")).toBeFocused();
  await page.keyboard.press("Enter");
  await page.keyboard.type("greetings\n");
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("greetings");
  await expect(page.getByText("/v1/topics/greetings/records")).toBeVisible();

  await ui.button("Produce").click();
  for (const text of ["ann", "hello", "source=console"]) {
    await page.keyboard.type(text);
    await page.keyboard.press("Tab");
  }
  await expect(ui.dialog.getByRole("button", { name: "Produce" })).toBeEnabled(); // once it knows of no schema
  await ui.dialog.getByRole("button", { name: "Produce" }).press("Enter");
  await ui.button("Done").press("Enter");
  await expect(ui.records).toHaveText([/annhello5 B$/]);
  await ui.records.press("Enter");
  await expect(ui.fact("source")).toHaveText("console");
});

test("topics are searched, sorted, resized and deleted", async ({ ui, page, cluster }) => {
  for (const [name, records] of Object.entries({ "sort.a": 10, "sort.b": 300, "sort.c": 0 })) {
    await cluster.addTopic(name, { labels: { team: name.at(-1) ?? "" } });
    await cluster.produce(name, numbered(records));
  }
  await ui.open("/topics");
  await page.getByRole("searchbox").fill("SORT.");
  await ui.button("Size").click();
  await page.reload(); // the view is in the URL
  await expect(ui.rows("topics")).toHaveText([/^sort\.b.*300/, /^sort\.a/, /^sort\.c/]);
  await page.getByRole("searchbox").fill("team=a");
  await expect(ui.rows("topics")).toHaveText([/^sort\.a.*default$/]);

  await page.getByRole("link", { name: "sort.a" }).click();
  await ui.button("Resize").click();
  await ui.dialog.getByLabel("Ranges").selectOption("4");
  await ui.dialog.getByRole("button", { name: "Resize" }).click();
  await expect(ui.fact("Ranges")).toHaveText("4");
  await page.getByRole("link", { name: "Details" }).click();
  await expect(ui.rows("ranges").filter({ hasText: "active" })).toHaveCount(4);
  await ui.inspect("topic-details");

  await expect(ui.button("Delete")).toHaveCount(0);
  await page.getByRole("link", { name: "Settings" }).click();
  await ui.inspect("topic-general-settings");
  await ui.button("Delete").click();
  await ui.confirm("sort.a", "Delete topic");
  await expect(page.getByRole("link", { name: /^sort\./ })).toHaveText(["sort.b", "sort.c"]);
  await page.goBack();
  await expect(page.getByRole("alert")).toContainText("sort.a");
  await expect(ui.button("Produce")).toBeHidden();

  await page.goForward();
  const undelete = page.getByRole("row", { name: /^sort\.a/ }).getByRole("button", { name: "Undelete" });
  await undelete.scrollIntoViewIfNeeded();
  await ui.inspect("deleted-topics");
  await undelete.click();
  await ui.button("Undelete topic").click();
  await expect(page.getByRole("dialog")).toContainText("The topic is undeleted as sort.a.");
  await ui.button("Done").click();
  await expect(page.getByRole("link", { name: /^sort\./ })).toHaveText(["sort.a", "sort.b", "sort.c"]);
});

test("a topic's labels and policy are changed, after a preview", async ({ ui, page, cluster }) => {
  await cluster.addTopic("rebound", { labels: { team: "a" } });
  await cluster.produce("rebound", numbered(10));
  await expect(() => cluster.admin.rollTopic({ topic: "rebound" })).toPass();
  await cluster.admin.createPolicy({
    name: "tiny",
    settings: { retentionMaxBytes: { bound: { case: "max", value: 0n } } },
  });
  await ui.open("/topics/rebound/settings");
  await ui.fact("Labels").getByRole("button").click();
  await expect(ui.dialog.getByRole("textbox")).toHaveValue("team=a");
  await cluster.admin.updateTopic({ name: "rebound", labels: { labels: { team: "other" } } });
  await ui.button("Save").click();
  await expect(ui.dialog.getByRole("alert")).toContainText("changed in the meantime");
  await ui.button("Cancel").click();
  await expect(ui.fact("Labels")).toContainText("team=other");
  await ui.fact("Labels").getByRole("button").click();
  await ui.dialog.getByRole("textbox").fill("team=b\nquery=x=1");
  const raiseVersion = () => cluster.admin.updateTopic({ name: "rebound", deletionProtection: false });
  await page.route(/UpdateTopic$/, (route) => raiseVersion().then(() => route.continue()), { times: 1 });
  await ui.button("Save").click();
  await expect(ui.fact("Labels")).toContainText("query=x=1team=b");

  await ui.fact("Policy").getByRole("button").click();
  await expect(ui.button("Apply")).toBeDisabled();
  await ui.dialog.getByRole("combobox").selectOption("tiny");
  await expect(ui.fact("Deleted")).toHaveText(/^[1-9]/);
  await ui.inspect("topic-policy");
  await ui.confirm("rebound", "Apply");
  await ui.fact("Policy").getByRole("link", { name: "tiny" }).click();

  await page.getByRole("textbox", { name: "tiering_storage_class" }).fill("own");
  await ui.button("Preview").click();
  await ui.button("Apply").click();
  await expect(page.getByRole("group", { name: "Setting tiering_storage_class" })).toContainText("ownset here");
  expect((await cluster.admin.describePolicy({ name: "tiny" })).policy?.settings?.tieringStorageClass).toBe("");
  await cluster.admin.deleteTopic({ name: "rebound" });
  await cluster.admin.deletePolicy({ name: "tiny", force: true });
});

test("turning compaction on turns off only an inherited retention", async ({ ui, page, cluster }) => {
  const name = "ledger";
  await cluster.admin.createPolicy({ name, settings: { retentionMaxBytes: { bound: { case: "max", value: 0n } } } });
  await ui.open(`/policies/${name}`);
  await page.getByRole("combobox", { name: "compaction", exact: true }).selectOption("on");
  await ui.button("Preview").click();
  await expect(ui.dialog).toContainText("Compaction deletes all but the last record of each key");
  await ui.button("Apply").click();
  await expect(ui.dialog).toBeHidden();
  await expect(page.getByRole("group", { name: "Setting retention_max_age" })).toContainText("off for compaction");
  const { policy } = await cluster.admin.describePolicy({ name });
  expect(policy?.effective?.retentionMaxAge?.bound.case).toBe("off");
  expect(policy?.settings?.retentionMaxBytes?.bound.case).toBe("max");
  await cluster.admin.deletePolicy({ name });
});

test("compaction needs confirmation, and is shown with erasures", async ({ ui, page, cluster }) => {
  const topic = "prices";
  await cluster.addTopic(topic);
  await cluster.produce(
    topic,
    ["a", "a", "b"].map((key) => ({ key, value: "1" })),
  );
  await cluster.admin.createPolicy({ name: "table", settings: { compaction: true } });
  await ui.open("/topics/prices/settings");
  await ui.fact("Policy").getByRole("button").click();
  await ui.dialog.getByRole("combobox").selectOption("table");
  await expect(ui.rows("effects")).toContainText("1 of 3");
  await ui.confirm(topic, "Apply");

  await cluster.client.service(CompactionService).eraseKey({ topic, key: { form: { case: "text", value: "b" } } });
  await ui.go("/topics/prices/details");
  await expect(ui.rows("erasures")).toContainText("complete");
  await expect(ui.fact("Copies can remain in")).toContainText("dead-letter topics");
  await ui.inspect("topic-compaction");
  await page.getByRole("link", { name: "Storage map" }).click();
  await expect(page.locator("svg .tier-compacted").first()).toBeAttached();
  await cluster.admin.deleteTopic({ name: topic });
  await cluster.admin.deletePolicy({ name: "table", force: true });
});
