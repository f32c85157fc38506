// Fills in forms of the console. It reads one form per line, and answers with what its dialog has
// shown. Arguments: the console's directory, Chromium's path, and the broker's URL.
import { createRequire } from "node:module";
import { resolve } from "node:path";
import { createInterface } from "node:readline";

const [directory, executablePath, url] = process.argv.slice(2);
const { chromium, expect } = createRequire(resolve(directory, "package.json"))("@playwright/test");
const timeout = 120_000;
const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
const page = await browser.newPage();
page.setDefaultTimeout(timeout);
const dialog = page.getByRole("dialog");
const refusal = dialog.getByRole("alert");

async function perform({ Selector, Value }) {
  const control = page.locator(Selector);
  if (!Value) await control.click();
  else if (await control.evaluate((element) => element.tagName === "SELECT")) await control.selectOption(Value);
  else await control.fill(Value);
}

async function submit(name) {
  const button = dialog.locator("form .row.end button").last();
  const confirmation = dialog.getByLabel("to confirm");
  await expect(async () => {
    if (await confirmation.isVisible()) await confirmation.fill(name);
    expect((await refusal.isVisible()) || (await button.isEnabled())).toBe(true);
  }).toPass({ timeout });
  const Text = await dialog.innerText();
  if (!(await refusal.isVisible())) {
    await button.click();
    await expect.poll(async () => (await refusal.isVisible()) || !(await button.isVisible()), { timeout }).toBe(true);
  }
  const result = (await refusal.isVisible()) ? { Text: await refusal.innerText(), Refused: true } : { Text };
  await page.keyboard.press("Escape");
  return result;
}

try {
  for await (const line of createInterface({ input: process.stdin })) {
    const { Route, Name, Steps } = JSON.parse(line);
    await page.goto(`${url}/#${Route}`);
    await page.reload(); // the page has cached the lists of topics and policies
    await page.getByRole("heading", { name: Name }).first().waitFor();
    for (const step of Steps) await perform(step);
    console.log(JSON.stringify(await submit(Name)));
  }
} finally {
  await browser.close();
}
