// The screens of a running shop. With SCREENSHOTS=DIR, the data is larger and the screens are saved.
import { Code, Consumer, GroupConsumer, type ProducerRecord } from "@malachilog/client";
import { ClusterRole } from "@malachilog/client/v1/access_pb";
import { expect, type Route } from "@playwright/test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Cluster } from "./cluster";
import { repair, test } from "./fixtures";

const topic = "shop.orders";
const rounds = process.env.SCREENSHOTS ? 9 : 2;
let serial = 48_000;

function orders(count: number): ProducerRecord[] {
  return Array.from({ length: count }, () => {
    const n = ++serial;
    const order = {
      order: n,
      status: ["created", "paid", "packed", "shipped"][n % 4],
      total: ((n * 7919) % 30_000) / 100,
      currency: "EUR",
      items: [{ sku: `SKU-${(n * 31) % 900}`, quantity: 1 + (n % 3) }],
      country: ["DE", "FR", "NL", "PL", "SE"][n % 5],
    };
    return {
      key: `customer-${(n * 613) % 5000}`,
      value: JSON.stringify(order),
      headers: [{ key: "source", value: "checkout" }],
    };
  });
}

async function commitEnd(cluster: Cluster, group: string): Promise<void> {
  const to = { case: "start", value: { at: { case: "latest", value: true } } } as const;
  await expect(() => cluster.groups.resetGroup({ topic, group, to })).toPass();
}

const stop = new AbortController();
let background: Promise<unknown> | undefined;

test.beforeAll(async ({ cluster }) => {
  const { admin } = cluster;
  const change = (call: () => Promise<unknown>): Promise<void> => expect(call).toPass();
  const days = (n: bigint) => ({ bound: { case: "max" as const, value: { seconds: n * 86400n } } });
  const setLocal = (bytes: bigint, delay: bigint): Promise<void> =>
    change(() =>
      admin.updatePolicy({
        name: "orders",
        settings: {
          localRetentionMaxBytes: { bound: { case: "max", value: bytes } },
          tieringDelay: { seconds: delay },
        },
      }),
    );
  await cluster.start(0, 1, 2);
  await change(() => admin.createPolicy({ name: "orders", nonce: "o", settings: { retentionMaxAge: days(365n) } }));
  await change(() => admin.createPolicy({ name: "week", nonce: "w", settings: { retentionMaxAge: days(7n) } }));
  await setLocal(BigInt(rounds * 50_000), 0n);
  await cluster.addTopic(topic, { policy: "orders", initialRanges: 2, labels: { team: "checkout" } });
  for (const [i, name] of [
    "shop.payments",
    "shop.inventory",
    "web.clicks",
    "web.access-log",
    "audit.events",
  ].entries()) {
    await cluster.addTopic(name, { policy: i % 3 ? "week" : "", labels: { team: name.split(".")[0] ?? "" } });
    await cluster.produce(name, orders(rounds * 70 * (i + 1)));
    await change(() => admin.rollTopic({ topic: name }));
  }
  const phase = async (): Promise<void> => {
    for (let i = 0; i < rounds; i++) {
      await cluster.produce(topic, orders(500));
      if (process.env.SCREENSHOTS) await sleep(300 + ((i * 370) % 900));
      await change(() => admin.rollTopic({ topic }));
    }
  };
  await phase();
  await cluster.changeRanges(topic, 4, () => admin.splitRange({ topic, range: "0" }));
  await phase();
  await commitEnd(cluster, "analytics");
  await cluster.changeRanges(topic, 6, () => admin.splitRange({ topic, range: "1" }));
  await cluster.changeRanges(topic, 8, () => admin.splitRange({ topic, range: "2" }));
  await phase();
  // A flush would also override the following delay for a few seconds.
  await expect(async () => {
    const { segments } = await admin.listSegments({ topic });
    expect(segments.filter((s) => (s.end ?? s.base) > s.base && s.sealTime && !s.object)).toEqual([]);
  }).toPass();
  await setLocal(BigInt(rounds * 50_000), 3600n);
  await commitEnd(cluster, "search-index");
  await cluster.changeRanges(topic, 9, () => admin.mergeRanges({ topic, ranges: ["4", "5"] }));
  await phase();

  await commitEnd(cluster, "billing");
  await cluster.ensureMember(topic, "search-index", "indexer-1");
  const { signal } = stop;
  const drain = async (records: AsyncIterable<unknown>): Promise<void> => {
    for await (const record of records) expect(record).toBeDefined();
  };
  const produce = async (): Promise<void> => {
    for (;;) {
      await cluster.produce(topic, orders(Math.round(rounds * (4 + 3 * Math.sin(Date.now() / 5000)))));
      await sleep(500, undefined, { signal });
    }
  };
  background = Promise.allSettled([
    produce(),
    drain(new Consumer(cluster.client, topic, { from: "latest", signal })),
    ...[1, 2].map((n) => drain(new GroupConsumer(cluster.client, topic, "billing", { name: `billing-${n}`, signal }))),
  ]);
});

test.afterAll(async () => {
  stop.abort();
  await background;
});

test("the overview shows a healthy cluster", async ({ ui, page, cluster }) => {
  await ui.open("/");
  await expect(page.getByRole("region", { name: "Health" }).getByRole("heading")).toHaveText("Healthy", repair);
  await expect(ui.rows("brokers")).toHaveText(
    cluster.hosts.map((host) => new RegExp(`^${host} [0-9a-f]{16}serving *eu-central-1.*free of`)),
  );
  await expect(ui.fact("Oldest data not in the bucket")).toHaveText(/\d (s|min)$/);
  await expect(page.getByRole("figure", { name: "Records per second" })).toHaveText(/Produced:?[1-9].*Fetched:?[1-9]/);
  if (process.env.SCREENSHOTS) await sleep(40_000); // fills the charts
  await ui.inspect("overview");
  await ui.go("/topics");
  await expect(ui.rows("topics").filter({ hasText: topic })).toContainText("iB");
  await ui.inspect("topics");
  await ui.go(`/topics/${topic}`);
  await ui.inspect("records");
  await ui.records.first().click();
  await ui.inspect("record");
});

test("the storage map shows splits, merges, tiers and groups", async ({ ui, page, cluster }) => {
  await ui.open(`/topics/${topic}/map`);
  const plot = page.getByRole("application");
  for (const tier of ["open", "local", "uploaded", "evicted"])
    await expect(plot.locator(`.tier-${tier}`).first()).toBeVisible();
  await expect(plot.locator(".range")).toHaveCount(9);
  await expect(plot.locator(".change")).toHaveCount(7);
  const pinOf = async (n: number): Promise<number> =>
    (await plot.locator(`.group-${n} circle`).last().boundingBox())?.x ?? NaN;
  await expect(async () => {
    const [analytics, billing, search] = [await pinOf(0), await pinOf(1), await pinOf(2)];
    expect(analytics < search && search < billing, `${analytics}, ${search}, ${billing}`).toBe(true);
  }).toPass();

  await plot.press("ArrowLeft");
  await expect(ui.fact("Why it is still local")).toHaveText(/it is open/);
  await plot.press("ArrowLeft");
  const details = page.getByRole("region", { name: /of range 8/ });
  for (const text of ["Sealed, on brokers", "policy's delay", ...cluster.hosts])
    await expect(details).toContainText(text);
  await page.setViewportSize({ width: 1360, height: 1010 });
  await plot.blur();
  await ui.inspect("map");

  await ui.go(`/topics/${topic}/map?from=${Date.now() - 365 * 86_400_000}`); // a long history
  await expect.poll(() => plot.locator(".cell").count()).toBeLessThanOrEqual(2 * 9 + 4);
  const first = (await cluster.admin.listSegments({ topic })).segments[0]?.id ?? "";
  await ui.go(`/topics/${topic}/map?from=${Date.now() - 365 * 86_400_000}&segment=${first}`);
  await expect(ui.rows("segments").nth(rounds - 1)).toBeVisible(); // a failover seals one more
  await ui.button("Zoom in").click();
  await expect(ui.fact("Tier")).toHaveText("Only in the bucket");
});

test("groups show their lag and stuck members, and a reset is previewed", async ({ ui, page, cluster }) => {
  await ui.open("/groups");
  await expect(ui.rows("groups").filter({ hasText: "analytics" })).toHaveText(/[\d,]{5}.*\d (s|min)no members/);
  await ui.inspect("groups");
  await page.getByRole("link", { name: "billing" }).click();
  await expect(ui.rows("members")).toHaveText([/billing-\dactive#\d/, /billing-\dactive#\d/]);
  await ui.go(`/groups/${topic}/search-index`);
  await expect(async () => {
    await cluster.ensureMember(topic, "search-index", "indexer-1");
    await expect(ui.rows("members").first()).toHaveText(/indexer-1stuck for/, { timeout: 5000 });
  }).toPass();
  await ui.inspect("group");

  await ui.go(`/groups/${topic}/analytics`);
  const before = await cluster.groups.describeGroup({ topic, group: "analytics" });
  await ui.button("Reset").click();
  await expect(ui.fact("Effect")).toContainText("will be redelivered");
  await ui.button("Latest").click();
  await expect(ui.fact("Effect")).toContainText("will be skipped");
  await ui.inspect("reset");
  expect((await cluster.groups.describeGroup({ topic, group: "analytics" })).cursor).toBe(before.cursor);
  await ui.confirm("analytics", "Reset group", `--to ${before.cursor}`);
  await expect
    .poll(async () => Number((await cluster.groups.describeGroup({ topic, group: "analytics" })).lag))
    .toBeLessThan(Number(before.lag));
});

test("a policy change is previewed before it deletes anything", async ({ ui, page, cluster }) => {
  await ui.open("/policies");
  await expect(ui.rows("policies")).toHaveText([/^default/, /^orders.*365d/, /^week.*7d/]);
  await ui.inspect("policies");
  await page.getByRole("link", { name: "week" }).click();
  const row = (name: string) => page.getByRole("group", { name: `Setting ${name}` });
  await expect(row("retention_max_age")).toContainText("7dset here");
  await expect(row("replication_factor")).toContainText("3built in");
  await expect(row("acks")).toContainText("quorumbuilt in");

  await row("retention_max_bytes").getByRole("textbox").fill("1 potato");
  await ui.inspect("policy");
  await ui.button("Preview").click();
  await expect(ui.dialog.getByRole("alert")).toContainText('retention_max_bytes: "1 potato" is not a size');
  await expect(ui.button("Retry")).toBeHidden();
  await expect(ui.button("Apply")).toBeDisabled();
  await ui.button("Cancel").click();
  await row("retention_max_bytes").getByRole("textbox").fill("0");
  await row("retention_max_age").getByRole("textbox").clear();
  await ui.button("Preview").click();
  await expect(ui.fact("Deleted")).toHaveText(/[1-9].* KiB/);
  await expect(ui.rows("effects")).toHaveText([/^audit\.events/, /^shop\.inventory/, /^web\.clicks/]);
  await ui.inspect("policy-preview");

  // The confirmation does not cover a topic that has got the policy since the preview.
  await cluster.admin.createTopic({ name: "latecomer", policy: "week" });
  await ui.dialog.getByLabel("to confirm").fill("week");
  await ui.button("Apply").click();
  await expect(ui.dialog).toContainText("changed since the preview");
  await expect(ui.rows("reductions").filter({ hasText: "latecomer" })).toHaveCount(1);
  await cluster.admin.deleteTopic({ name: "latecomer", flushTimeout: {} });
  await ui.button("Apply").click();
  await expect(ui.rows("reductions").filter({ hasText: "latecomer" })).toHaveCount(0);
  await ui.confirm("week", "Apply");
  await expect(row("retention_max_bytes")).toContainText("0Bset here");
  const { settings } = (await cluster.admin.describePolicy({ name: "week" })).policy ?? {};
  expect([settings?.retentionMaxAge, settings?.retentionMaxBytes?.bound]).toEqual([
    undefined,
    { case: "max", value: 0n },
  ]);
});

test("an admin manages users and keys", async ({ ui, page, cluster }) => {
  await cluster.addUser("prometheus", { cluster: ClusterRole.VIEW });
  await ui.open("/access");
  await ui.button("Create user").click();
  await ui.dialog.getByLabel("Name").fill("checkout");
  await ui.dialog.getByLabel("Write", { exact: true }).fill("shop.*, web.clicks");
  await ui.dialog.getByLabel("Write limit").fill("20MiB");
  await ui.inspect("user");
  await ui.button("Create").click();
  await ui.button("New key for checkout").click();
  await ui.dialog.getByLabel("Expires after").fill("90d");
  const held: Route[] = [];
  await page.route(/PutUser$/, (route) => held.push(route));
  await ui.button("Create key").click();
  await expect(ui.button("Close")).toBeDisabled(); // closing now would lose the key
  for (let i = 0; i < 3; i++) await page.keyboard.press("Escape");
  await expect(ui.dialog).toBeVisible();
  await expect.poll(() => held.length).toBe(1);
  await held[0]?.continue();
  await page.unroute(/PutUser$/);
  const key = (await ui.dialog.locator("pre").textContent()) ?? "";
  await ui.button("Done").click();
  const post = async (to: string): Promise<number> =>
    (
      await fetch(`${cluster.url}v1/topics/${to}/records`, {
        method: "POST",
        body: "x",
        headers: { authorization: `Bearer ${key}` },
      })
    ).status;
  await expect.poll(async () => [await post("web.clicks"), await post("audit.events")]).toEqual([200, 403]);
  await expect(ui.rows("denials").filter({ hasText: "checkout" })).toContainText("write audit.events");
  const user = ui.rows("users").filter({ hasText: "checkout" });
  await expect(user).toContainText(/write shop\.\*.*Last used.*write 20 MiB\/s/);
  await ui.inspect("access");

  await user.getByRole("button", { name: /^Revoke key/ }).click();
  await ui.confirm((await user.locator(".mono").textContent()) ?? "", "Revoke key");
  await expect.poll(() => post("web.clicks")).toBe(401);
  expect(await page.evaluate(() => JSON.stringify([sessionStorage, localStorage, document.cookie]))).not.toContain(
    "mlk_",
  );
  await ui.button("Sign out").click();
  await expect(page.getByLabel("API key")).toBeVisible();
});

test("a user with few grants is offered only those", async ({ ui, page, cluster }) => {
  const key = await cluster.addUser("billing", { consume: [`${topic}/billing`] });
  await page.goto(cluster.url);
  await page.getByLabel("API key").fill(key.slice(0, -1));
  await ui.button("Sign in with a key").click();
  await expect(page.getByRole("alert")).toContainText("copy it again");
  await ui.inspect("sign-in");

  await ui.open("/", key);
  await expect(page.getByRole("navigation", { name: "Main" }).getByRole("link")).toHaveText([
    "Topics",
    "Consumer groups",
    "Schemas",
    "Access",
  ]);
  await expect(ui.rows("topics")).toHaveText([/^shop\.orders/]);
  await expect(ui.button("Create topic")).toBeHidden();
  await page.getByRole("link", { name: topic }).click();
  await expect(ui.records.first()).toContainText("customer-");
  await expect(page.getByRole("navigation", { name: "Topic" }).getByRole("link")).toHaveText([
    "Records",
    "Consumer groups",
    "Settings",
    "Details",
  ]);
  await expect(page.getByRole("button", { name: /^(Produce|Resize|Delete)$/ })).toHaveCount(0);
  await ui.go("/groups");
  await expect(ui.rows("groups")).toHaveText([/^billing/]);
  await ui.go("/access");
  await expect(ui.fact("Grants")).toHaveText(`consume ${topic}/billing`);
  await expect(ui.button("Create user")).toBeHidden();
  expect((await cluster.access.getAccessStatus({})).denials.filter((d) => d.user === "billing")).toEqual([]);

  await ui.go("/topics/shop.payments");
  await expect(page.getByRole("alert")).toContainText("lacks the grant");
  await expect(() =>
    cluster.access
      .deleteUser({ name: "billing" })
      .catch((error: unknown) => expect(error).toMatchObject({ code: Code.NotFound })),
  ).toPass();
  await expect(page.getByText(/You were signed out.*revoked/)).toBeVisible();
});

test("a person signs in with OIDC, and stays signed in through expiry and an outage of the issuer", async ({
  ui,
  page,
  cluster,
}) => {
  const user = { name: "sre", oidc: ["groups=sre"], grants: { cluster: ClusterRole.VIEW } };
  await expect(() => cluster.access.putUser({ user })).toPass();
  await page.route(/googleapis/, (route) => route.abort()); // the issuer's own pages ask for a font
  await ui.go("/policies");
  const authorization = page.waitForRequest(/\/auth\?/);
  await page.getByRole("button", { name: /^Sign in with 127/ }).click();
  const asked = new URL((await authorization).url()).searchParams;
  expect([asked.get("audience"), asked.get("prompt")]).toEqual(["malachi", null]);
  await page.locator("[name=login]").fill("ann");
  await page.locator("[name=password]").fill("any");
  await page.keyboard.press("Enter");
  await page.getByRole("button", { name: "Continue" }).click();
  await expect(ui.rows("policies")).toHaveCount(3);
  expect(page.url()).toBe(`${cluster.url}#/policies`);
  await expect(ui.button("Create policy")).toBeHidden();

  await page.getByRole("link", { name: "Access" }).click();
  await expect(ui.fact("Signed in as")).toHaveText("sre");
  const expiry = await ui.fact("Token expires").textContent();
  await page.route(`${cluster.issuer}/token`, (route) => route.abort());
  await expect(page.getByText("Your sign-in could not be renewed. The console keeps retrying.")).toBeVisible();
  await page.unroute(`${cluster.issuer}/token`);
  await expect(page.getByText("could not be renewed")).toHaveCount(0);
  await expect(ui.fact("Token expires")).not.toHaveText(expiry ?? "");

  // The issuer refuses a refresh token that it does not know.
  await page.route(`${cluster.issuer}/token`, (route) =>
    route.continue({ postData: "grant_type=refresh_token&client_id=console&refresh_token=unknown" }),
  );
  await expect(page.getByText("You were signed out: the issuer has ended the session")).toBeVisible();
});
