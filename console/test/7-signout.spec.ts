import { ClusterRole } from "@malachilog/client/v1/access_pb";
import { expect, type Page } from "@playwright/test";
import type { Session } from "../src/api/session";
import { Console, test } from "./fixtures";

async function readSession(page: Page): Promise<Session> {
  return JSON.parse(await page.evaluate(() => sessionStorage.getItem("malachi.session") ?? "")) as Session;
}

/** A tab that a page opens gets a copy of its session storage, as a duplicate does. */
async function duplicate(page: Page): Promise<Page> {
  const [copy] = await Promise.all([page.waitForEvent("popup"), page.evaluate(() => void open(location.href))]);
  await expect(copy.getByRole("navigation", { name: "Main" })).toBeVisible();
  return copy;
}

/** Returns the broker's refusal, or "accepted". */
async function tryToken(url: string, token: string): Promise<string> {
  const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json" };
  const response = await fetch(`${url}/malachi.v1.AccessService/WhoAmI`, { method: "POST", headers, body: "{}" });
  return response.ok ? "accepted" : ((await response.json()) as { message: string }).message;
}

test("signing out ends that session on every broker, and no other", async ({ ui, page, context, cluster }) => {
  const other = new Console(await context.newPage(), cluster);
  for (const tab of [other, ui]) await tab.open("/topics");
  const [ended, kept, copy] = [await readSession(page), await readSession(other.page), await duplicate(page)];
  await ui.button("Sign out").click();
  for (const tab of [page, copy]) await expect(tab.getByLabel("API key")).toBeVisible();
  await expect(page.getByText("a copy of its token")).toBeHidden();
  for (const url of cluster.urls) expect(await tryToken(url, ended.token)).toContain("signed out");

  await cluster.kill(0, 1, 2);
  await cluster.start(0, 1, 2);
  for (const url of cluster.urls) {
    await expect.poll(() => tryToken(url, kept.token)).toBe("accepted");
    await expect.poll(() => tryToken(url, ended.token)).toContain("signed out");
  }
  await expect(other.button("Sign out")).toBeVisible();
});

test("a sign-out that fails says so", async ({ ui, page }) => {
  await ui.open("/topics");
  await page.route(/SignOut$/, (route) => route.abort());
  await ui.button("Sign out").click();
  await expect(page.getByText("a copy of its token may work until it expires")).toBeVisible();
});

test("signing out ends an OIDC session", async ({ ui, page, cluster }) => {
  const user = { name: "staff", oidc: ["groups=staff"], grants: { cluster: ClusterRole.VIEW } };
  await expect(() => cluster.access.putUser({ user })).toPass();
  await page.route(/googleapis/, (route) => route.abort()); // the issuer's own pages ask for a font
  await ui.go("/topics");
  await page.getByRole("button", { name: /^Sign in with 127/ }).click();
  await page.locator("[name=login]").fill("ann");
  await page.locator("[name=password]").fill("any");
  await page.keyboard.press("Enter");
  await page.getByRole("button", { name: "Continue" }).click();
  await expect(ui.button("Sign out")).toBeVisible();
  const copy = await duplicate(page);
  const [call, revocation] = [page.waitForRequest(/SignOut$/), page.waitForResponse(/revocation$/)];
  await ui.button("Sign out").click();
  const token = (await call).headers().authorization?.replace("Bearer ", "") ?? "";
  expect((await revocation).status()).toBe(200);
  for (const tab of [page, copy]) await expect(tab.getByLabel("API key")).toBeVisible();
  // The issuer's tokens last only seconds.
  for (const url of cluster.urls) expect(await tryToken(url, token)).toMatch(/signed out|expired/);
});
