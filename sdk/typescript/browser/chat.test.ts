import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { generateAnswer } from "../../../examples/typescript/chat/model.js";
import { skip, startChromium, timeout } from "./programs.js";

test("the chat example's answer survives a reload, and reaches no other visitor", { skip }, async (t) => {
  const env = { ...process.env, PORT: "0" };
  const chat = spawn("node", ["../../bin/chat/main.mjs"], { env, stdio: ["ignore", "pipe", "inherit"] });
  const exit = once(chat, "exit");
  t.after(async () => {
    chat.kill();
    await exit;
  });
  const url = /http:\S+/.exec(String(await Promise.race([once(chat.stdout, "data"), exit])))?.[0];
  assert(url, "the example has not started");
  const browser = await startChromium(t);

  const visit = async (question: string) => {
    const page = await browser.newPage();
    page.setDefaultTimeout(timeout);
    await page.goto(url);
    await page.getByLabel("Question").fill(question);
    await page.keyboard.press("Enter");
    const answer = text(generateAnswer(question));
    await page.getByText("You asked").waitFor();
    await page.reload();
    await page.locator(".answer:not(.writing)").waitFor();
    assert.deepEqual(await page.locator("li").allTextContents(), [question, await answer]);
  };
  await Promise.all([visit("What is a feed?"), visit("Is <b>this</b> private?")]);
});
