import { expect } from "@playwright/test";
import { numbered } from "./cluster";
import { repair, test } from "./fixtures";

test("dead brokers show as degraded and then as down, with the cause and the runbook", async ({
  ui,
  page,
  cluster,
}) => {
  await cluster.addTopic("replicated");
  await cluster.produce("replicated", numbered(10));
  await expect(() => cluster.admin.rollTopic({ topic: "replicated" })).toPass();
  await ui.open("/");
  const health = page.getByRole("region", { name: "Health" });
  await expect(health.getByRole("heading")).toHaveText("Healthy", repair);
  await expect(page.getByText("Can fail now")).toContainText("any one broker");

  await cluster.kill(2);
  await expect(health).toContainText(`Broker ${cluster.hosts[2] ?? ""} is offline`);
  await expect(health).toContainText("under-replicated");
  await expect(health.getByRole("heading")).toHaveText("Degraded");
  await health.getByRole("listitem").filter({ hasText: "under-replicated" }).getByText("Runbook").click();
  await expect(health.getByText("Add a broker if")).toBeVisible();
  await expect(ui.rows("brokers").last()).toHaveText(/offline.*unknown/);
  await expect(ui.fact("Brokers online")).toHaveText("2 of 3");
  await expect(page.getByText("Can fail now")).toContainText("no broker");
  await ui.inspect("degraded");
  await expect(async () => {
    const healthPage = await (await fetch(`http://${cluster.hosts[0] ?? ""}:4041/`)).text();
    for (const text of ["Degraded", "Offline brokers: 1 of 3", "Under-replicated segments", `href="${cluster.url}"`]) {
      expect(healthPage).toContain(text);
    }
  }).toPass();

  await cluster.kill(1);
  await expect(health).toContainText("4 of 4 metadata shards have no leader");
  await expect(health.getByRole("heading")).toHaveText("Down");
  await expect(ui.fact("Brokers online")).toHaveText("1 of 3");
  await cluster.start(1, 2);
  await expect(ui.fact("Brokers online")).toHaveText("3 of 3");
  await expect(health.getByRole("heading")).not.toHaveText("Down");
});
