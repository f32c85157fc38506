import assert from "node:assert/strict";
import type * as searches from "../src/search.js";
import { type Random, simulate } from "./simulation.js";

/** One record ends every process that handles it. Members commit only as the search demands. */
function run({ CrashSearch }: typeof searches, random: Random): void {
  const fatal = random(2) ? random(40) : random(3000);
  let committed = 0;
  for (let generation = 1n; ; generation++) {
    assert(generation <= 4n, "the record is not found");
    const search = new CrashSearch(1000, 1);
    search.observe(generation, ["0/0"], new Map([["0/0", 0]]));
    let announced: number | undefined;
    let commits = 0;
    for (let offset = committed; offset <= fatal; offset++) {
      const precaution = search.next("0/1", 0, 0); // as after a split, the slice is not assigned yet
      if (precaution === "proceed") continue;
      assert(++commits < 250, "the search commits too often");
      committed = offset;
      announced = precaution === "announce" ? offset : undefined;
    }
    if (announced === undefined) continue;
    assert.equal(announced, fatal, "a finished record is blamed");
    break;
  }
}

simulate(
  "src/search.ts",
  run,
  {
    "checkpoints are left out": ["progress.seen >= progress.due", "false", /not found/],
    "the intervals do not grow": ["progress.seen >= progress.due", "true", /too often/],
  },
  200,
);
