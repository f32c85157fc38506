import { AccessService, AdminService, Client, Code } from "@malachilog/client";
import { expect } from "@playwright/test";
import { firstPort, numbered } from "./cluster";
import { repair, test } from "./fixtures";

test("a broker is drained and activated, and the health names it", async ({ ui, page, cluster }) => {
  await ui.open("/");
  const health = page.getByRole("region", { name: "Health" });
  await ui.rows("brokers").last().getByRole("button", { name: "Drain" }).click();
  await ui.inspect("drain");
  await ui.dialog.getByRole("button", { name: "Drain" }).click();
  await expect(health.getByRole("listitem")).toHaveText([new RegExp(`^Broker ${cluster.hosts[2] ?? ""} is draining`)]);
  await expect(page.getByRole("banner")).toContainText(/staging *Degraded/);
  await ui.button("Activate").click();
  await ui.dialog.getByRole("button", { name: "Activate" }).click();
  await expect(health).not.toContainText("draining");
});

test("health needs the role view, and the cluster's name a credential", async ({ ui, page, cluster }) => {
  const key = await cluster.addUser("outsider", { read: ["nothing"] });
  await ui.open("/topics", key);
  await expect(page.getByRole("banner")).toContainText("staging");
  await expect(page.getByRole("link", { name: /^Health/ })).toBeHidden();
  const admin = new Client({ servers: cluster.urls, credential: key }).service(AdminService);
  await expect(admin.getClusterStatus({ includeHealth: true })).rejects.toMatchObject({ code: Code.PermissionDenied });
  expect((await new Client({ servers: cluster.urls }).service(AccessService).whoAmI({})).clusterName).toBe("");
});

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
  await expect(health).toContainText(/Writes work.*under-replicated/);
  await expect(health.getByRole("heading")).toHaveText("Degraded");
  await expect(health.getByRole("listitem")).toHaveCount(1);
  await health.getByRole("listitem").first().getByText("Runbook").click();
  await expect(health.getByText("Check the process")).toBeVisible();
  await expect(ui.rows("brokers").last()).toHaveText(/offline.*unknown/);
  await expect(ui.fact("Brokers online")).toHaveText("2 of 3");
  await expect(page.getByText("Can fail now")).toContainText("no broker");
  await ui.inspect("degraded");
  await expect(async () => {
    const healthPage = await (await fetch(`http://${cluster.hosts[0] ?? ""}:${firstPort + 1}/`)).text();
    for (const text of ["Degraded", "Offline brokers: 1 of 3", "Under-replicated segments", `href="${cluster.url}"`]) {
      expect(healthPage).toContain(text);
    }
  }).toPass();

  await cluster.kill(1);
  await expect(health).toContainText("Writes fail: no metadata shard has a leader");
  await expect(health.getByRole("listitem")).toHaveText([/is offline|does not respond/, /is offline|does not respond/]);
  expect(cluster.cli(["cluster", "status"])).toMatch(
    /^staging is DOWN: Writes fail.*\n(PROBLEM: Broker .*\n){2}(REFUSED: .*\n)*\n/,
  );
  await ui.inspect("down");
  await expect(health.getByRole("heading")).toHaveText("Down");
  await expect(ui.fact("Brokers online")).toHaveText("1 of 3");
  await cluster.start(1, 2);
  await expect(ui.fact("Brokers online")).toHaveText("3 of 3");
  await expect(health.getByRole("heading")).not.toHaveText("Down");
});
