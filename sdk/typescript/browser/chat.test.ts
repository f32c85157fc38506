import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import type { Browser, Page } from "playwright-core";
import { Client, Producer } from "../src/index.js";
import { skip, startChromium, timeout } from "./programs.js";

async function startChat(t: TestContext): Promise<string> {
  const env = { ...process.env, PORT: "0" };
  const chat = spawn("node", ["../../bin/chat/main.mjs"], { env, stdio: ["ignore", "pipe", "inherit"] });
  const exit = once(chat, "exit");
  t.after(async () => {
    chat.kill();
    await exit;
  });
  const url = /http:\S+/.exec(String(await Promise.race([once(chat.stdout, "data"), exit])))?.[0];
  assert(url, "the example has not started");
  return url;
}

async function visit(browser: Browser, url: string): Promise<{ page: Page; calls: string[] }> {
  const page = await browser.newPage();
  const calls: string[] = [];
  page.setDefaultTimeout(timeout);
  page.on("request", (request) => calls.push(new URL(request.url()).pathname));
  await page.goto(url);
  return { page, calls };
}

async function say(page: Page, room: string, message: string): Promise<void> {
  await page.getByRole("region", { name: room }).getByLabel("Message").fill(message);
  await page.keyboard.press("Enter");
  await page.getByText(message).waitFor();
}

async function expectMessages(page: Page, room: string, want: string[]): Promise<void> {
  const items = page.getByRole("region", { name: room }).locator("li");
  await items.nth(want.length - 1).waitFor();
  assert.deepEqual(await items.allTextContents(), want);
}

test("two users of the chat example share one room, and keep its history after a reload", { skip }, async (t) => {
  const [url, browser] = await Promise.all([startChat(t), startChromium(t)]);
  const [ann, ben] = await Promise.all([visit(browser, url), visit(browser, `${url}/?user=ben`)]);
  await say(ann.page, "private/ann", "Is <b>this</b> private?");
  await say(ann.page, "lobby", "Hello");
  await say(ben.page, "lobby", "Good morning");
  const lobby = ["annHello", "benGood morning"];
  await expectMessages(ann.page, "lobby", lobby);
  assert.deepEqual(await ben.page.locator("li").allTextContents(), lobby);
  assert.deepEqual(
    ann.calls.filter((path) => /token|Follow|Subscribe/.test(path)),
    ["/token", "/malachi.v1.FeedService/Follow"],
  );

  const post = async (path: string) => (await fetch(`${url}${path}?user=ben`, { method: "POST" })).text();
  const { broker } = JSON.parse(await post("/session")) as { broker: string };
  const producer = new Producer(new Client({ servers: [broker], credential: () => post("/token") }), "chats");
  for (let i = 0; i < 1200; i++) {
    await producer.enqueue({ key: "lobby", value: ` ${i}` });
    lobby.push(`ben ${i}`);
  }
  await producer.flush();
  await ann.page.reload();
  await expectMessages(ann.page, "lobby", lobby);
  await expectMessages(ann.page, "private/ann", ["annIs <b>this</b> private?"]);
});
