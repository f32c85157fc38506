import { expect, test } from "@playwright/test";
import { formatAge, formatBytes, formatSlice } from "../src/lib/format";
import { parseDuration, parseSize, printDuration, printSize } from "../src/lib/units";
import { preview } from "../src/records/payload";

test("sizes and durations convert exactly, or are refused", () => {
  expect(["1.5GB", " 256 mib ", "0", "9007199254740993"].map(parseSize)).toEqual([
    1_500_000_000n,
    256n << 20n,
    0n,
    9007199254740993n,
  ]);
  expect(["1h 30m", "1.5d", "2w", "0"].map((text) => printDuration(parseDuration(text)))).toEqual([
    "1h30m",
    "1d12h",
    "14d",
    "0s",
  ]);
  for (const n of [0n, 1n, 1000n, 1023n, 1n << 40n, 1_500_000_001n, (1n << 62n) + 1n]) {
    expect([parseSize(printSize(n)), parseDuration(printDuration(n))]).toEqual([n, n]);
  }
  for (const text of ["", "1,5GB", "-1", "1.5", "5 G B", "9999999PiB"])
    expect(() => parseSize(text), text).toThrow("not a size");
  for (const text of ["", "30", "-1h", "1 month", "1,5h", "1M", "999999d"])
    expect(() => parseDuration(text), text).toThrow("not a duration");
});

test("figures and previews are readable", () => {
  expect([0, 1023, 1_048_575, 1536].map(formatBytes)).toEqual(["0 B", "1023 B", "1 MiB", "1.5 KiB"]);
  expect([formatSlice({ prefix: 1, depth: 3 }), formatSlice({ prefix: 1, depth: 11 })]).toEqual([
    "12.5–25%",
    "0.049–0.098%",
  ]);
  expect([0, 300, 60_000, 3_725_000, 90_000_000].map(formatAge)).toEqual([
    "0 s",
    "< 1 s",
    "1 min",
    "1 h 2 min",
    "1 d 1 h",
  ]);
  expect(preview(new TextEncoder().encode("a€€€€"), 8)).toBe("a€€…");
  expect(preview(Uint8Array.of(0xff, 0))).toBe("0x ff 00");
});
