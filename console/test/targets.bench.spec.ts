// Measurements for docs/reference/measurements.md: `make benchconsole`. They assert nothing about time.
import { expect, type Page } from "@playwright/test";
import { setTimeout as sleep } from "node:timers/promises";
import { test } from "./fixtures";

test.skip(!process.env.BENCH, "set BENCH=1");
test.setTimeout(900_000);

/** Returns a function that reports the longest time for which the page has not responded. */
async function watchStalls(page: Page): Promise<() => Promise<number>> {
  const stalls = await page.evaluateHandle(() => {
    const seen = { longest: 0, last: performance.now() };
    setInterval(() => {
      [seen.longest, seen.last] = [Math.max(seen.longest, performance.now() - seen.last), performance.now()];
    }, 4);
    return seen;
  });
  return () => stalls.evaluate((seen) => Math.round(seen.longest));
}

test("a tail of 10,000 records a second", async ({ ui, page, cluster }) => {
  await cluster.addTopic("fast");
  await ui.open("/topics/fast/records?live=1");
  await expect(page.getByText("Write your first record")).toBeVisible();
  const [longestStall, devtools] = [await watchStalls(page), await page.context().newCDPSession(page)];
  const body = `${JSON.stringify({ text: "x".repeat(190) })}\n`.repeat(1000);
  const headers = { authorization: `Bearer ${cluster.adminKey}` };
  const began = performance.now();
  for (let tick = 1; tick <= 600; tick++) {
    expect((await fetch(`${cluster.url}v1/topics/fast/records`, { method: "POST", body, headers })).status).toBe(200);
    await sleep(Math.max(0, began + tick * 100 - performance.now()));
    if (tick % 200 > 0) continue;
    const stall = await longestStall();
    await devtools.send("HeapProfiler.collectGarbage");
    const { usedSize, backingStorageSize } = await devtools.send("Runtime.getHeapUsage");
    const seconds = Math.round((performance.now() - began) / 1000);
    console.log(
      `${tick * 1000} records in ${seconds} s: ${Math.round((usedSize + backingStorageSize) / 1e6)} MB, longest stall ${stall} ms`,
    );
  }
  await expect(page.getByText("Dropped 595,000 older rows")).toBeVisible();
});

test("values of 1 MiB", async ({ ui, page, cluster }) => {
  await cluster.addTopic("large");
  const values = {
    json: JSON.stringify(Array.from({ length: 160_000 }, (_, i) => i)),
    text: "x".repeat(1_048_000),
    binary: new Uint8Array(1_048_000).fill(200),
  };
  await cluster.produce(
    "large",
    Object.entries(values).map(([key, value]) => ({ key, value })),
  );
  await ui.open("/topics/large");
  for (const key of Object.keys(values)) {
    const longestStall = await watchStalls(page);
    await ui.records.filter({ hasText: key }).click();
    await expect(ui.dialog).toContainText("Only the beginning");
    await sleep(300);
    console.log(`${key}: longest stall ${await longestStall()} ms`);
    await page.keyboard.press("Escape");
  }
});

test("a list of 5,000 topics", async ({ ui, page, cluster }) => {
  let next = 0;
  await Promise.all(
    Array.from({ length: 32 }, async () => {
      while (next < 5000) await cluster.addTopic(`service-${next++}.events`, { labels: { team: "platform" } });
    }),
  );
  await ui.open("/topics");
  const times = [];
  for (let i = 0; i < 7; i++) {
    await page.reload({ waitUntil: "commit" });
    const shown = await page.waitForFunction(() => document.querySelector("tbody tr") && performance.now());
    times.push(Math.round((await shown.jsonValue()) ?? NaN));
  }
  console.log(`from navigation to the first page of rows: ${times.toSorted((a, b) => a - b).join(", ")} ms`);
  const began = performance.now();
  await ui.button("Size").click();
  await expect(page.getByRole("status").filter({ hasText: /^5,00\d topics/ })).toBeVisible();
  console.log(`measuring all to sort by size: ${Math.round(performance.now() - began)} ms`);
});
