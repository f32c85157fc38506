// Usage: chromium.js EXECUTABLE SITE. Runs the job at each URL on stdin in a page of that site.
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

const [executablePath = "", site = ""] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
const page = await browser.newPage();
page.on("pageerror", console.error);
await page.goto(site, { timeout: 0 });

for await (const url of createInterface({ input: process.stdin })) {
  await page.evaluate(`import("./adapter.js").then(({ runJob }) => void runJob(${JSON.stringify(url)}))`);
}
await browser.close();
