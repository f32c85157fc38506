import { test as base, expect, type Locator, type Page } from "@playwright/test";
import axe from "axe-core";
import { Cluster } from "./cluster";

/** After a test has restarted a broker, the cluster is degraded for a minute even on an idle machine. */
export const repair = { timeout: 300_000 };

/** Runs in the page, and returns the tables and placeholders that do not fit. */
function listCutOff(): string[] {
  const tables = [...document.querySelectorAll(".scroll")].filter((e) => e.scrollWidth > e.clientWidth);
  const canvas = document.createElement("canvas").getContext("2d");
  const inputs = [...document.querySelectorAll("input")].filter((input) => {
    if (!canvas || !input.placeholder || !input.checkVisibility()) return false;
    const style = getComputedStyle(input);
    canvas.font = style.font;
    const room = input.clientWidth - parseFloat(style.paddingLeft) - parseFloat(style.paddingRight);
    return canvas.measureText(input.placeholder).width > room;
  });
  return [...tables.map((e) => e.ariaLabel ?? ""), ...inputs.map((input) => input.placeholder)];
}

export class Console {
  constructor(
    readonly page: Page,
    readonly cluster: Pick<Cluster, "url" | "adminKey">,
  ) {}

  /** Opens a view, and signs in there. */
  async open(route: string, key = this.cluster.adminKey): Promise<void> {
    await this.page.goto(`${this.cluster.url}#${route}`);
    await this.page.getByLabel("API key").fill(key);
    await this.page.keyboard.press("Enter");
    await expect(this.page.getByRole("navigation", { name: "Main" })).toBeVisible();
  }

  async go(route: string): Promise<void> {
    await this.page.goto(`${this.cluster.url}#${route}`);
  }

  button(name: string): Locator {
    return this.page.getByRole("button", { name, exact: true });
  }

  get dialog(): Locator {
    return this.page.getByRole("dialog");
  }

  /** The figure or fact with a label. */
  fact(label: string): Locator {
    return this.page.locator(`dt:text-is("${label}") + dd`);
  }

  rows(table: string): Locator {
    return this.page.getByRole("table", { name: table }).locator("tbody tr");
  }

  get records(): Locator {
    return this.page.getByRole("list", { name: "Records" }).getByRole("button");
  }

  /** Submits a destructive dialog, which must insist on the name, and show a result if one is given. */
  async confirm(name: string, action: string, result?: string): Promise<void> {
    const submit = this.dialog.getByRole("button", { name: action, exact: true });
    await this.dialog.getByLabel("to confirm").fill(name.slice(1));
    await expect(submit).toBeDisabled();
    await this.dialog.getByLabel("to confirm").fill(name);
    await submit.click();
    if (result) {
      await expect(this.dialog).toContainText(result);
      await this.button("Done").click();
    }
    await expect(this.dialog).toBeHidden();
  }

  async download(): Promise<string> {
    const [file] = await Promise.all([
      this.page.waitForEvent("download"),
      this.button("Download as JSON Lines").click(),
    ]);
    return file.path();
  }

  /** Checks the view with axe in both themes, and at phone width. It saves screenshots of all three. */
  async inspect(name: string): Promise<void> {
    const { page } = this;
    const size = page.viewportSize() ?? { width: 0, height: 0 };
    await expect(page.locator(".loading")).toHaveCount(0);
    await page.evaluate(axe.source); // through the debugger, since the page's policy allows no script
    for (const [variant, colorScheme, width] of [
      ["light", "light", size.width],
      ["dark", "dark", size.width],
      ["phone", "light", 375],
    ] as const) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ ...size, width });
      await expect
        .poll(() => page.evaluate(() => document.documentElement.scrollWidth), name)
        .toBeLessThanOrEqual(width);
      if (variant === "light") expect(await page.evaluate(listCutOff), name).toEqual([]);
      const findings = await page.evaluate(async () => {
        const { violations } = await (window as unknown as { axe: typeof axe }).axe.run({
          preload: false,
          resultTypes: ["violations"],
        });
        return violations
          .filter((v) => v.impact === "serious" || v.impact === "critical")
          .map((v) => `${v.id}: ${v.nodes[0]?.html ?? ""}`);
      });
      expect(findings, `${name}, ${variant}`).toEqual([]);
      if (process.env.SCREENSHOTS)
        await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${variant}.png`, caret: "initial" });
    }
    await page.setViewportSize(size);
  }
}

export const test = base.extend<{ ui: Console }, { cluster: Cluster }>({
  cluster: [
    async ({}, use) => {
      const cluster = new Cluster();
      await cluster
        .open()
        .then(() => use(cluster))
        .finally(() => cluster.close());
    },
    { scope: "worker", timeout: 240_000 },
  ],

  // Every test fails on an exception, a violation of the content security policy, a script's dialog,
  // or a request to another host.
  ui: async ({ page, cluster }, use, info) => {
    const faults: string[] = [];
    page.on("pageerror", (error) => faults.push(String(error)));
    page.on("dialog", (dialog) => faults.push(dialog.message()));
    page.on(
      "console",
      (message) => /Content.Security.Policy|Trusted/i.test(message.text()) && faults.push(message.text()),
    );
    page.on("request", (request) => {
      const isOurs = [cluster.url, cluster.issuer, "blob:"].some((prefix) => request.url().startsWith(prefix));
      if (!isOurs && page.url().startsWith(cluster.url)) faults.push(request.url());
    });
    await cluster.start(0, 1, 2);
    await use(new Console(page, cluster));
    if (info.status !== "passed") console.log(cluster.logs());
    expect(faults).toEqual([]);
  },
});
