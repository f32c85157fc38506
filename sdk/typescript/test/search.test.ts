import assert from "node:assert/strict";
import type * as searches from "../src/search.js";
import { type Random, simulate } from "./simulation.js";

/** One record ends every process that handles it. Members commit only as the search demands. */
function run({ CrashSearch }: typeof searches, random: Random): void {
  const fatal = random(2) ? random(40) : random(3000);
  let committed = 0;
  for (let generation = 1n; ; generation++) {
    assert(generation <= 4n, "the record is not found");
    const search = new CrashSearch();
    let announced: number | undefined;
    let commits = 0;
    for (let offset = committed; offset <= fatal; offset++) {
      search.observe({ interrupted: true, generation }, []); // as after a split, the slice is not assigned yet
      const precaution = search.next("0/0");
      if (precaution === "proceed") continue;
      assert(++commits < 250, "the search commits too often");
      committed = offset;
      announced = precaution === "announce" ? offset : undefined;
    }
    if (announced === undefined) continue;
    assert.equal(announced, fatal, "a finished record is blamed");
    break;
  }
  const healthy = new CrashSearch();
  healthy.observe({ interrupted: false, generation: 1n }, ["0/0"]);
  assert.equal(healthy.next("0/0"), "proceed", "a healthy member commits");
  healthy.observe({ interrupted: true, generation: 2n }, ["0/1", "1/1"]);
  for (let i = 0; i < 33; i++) healthy.next("0/1");
  assert.equal(healthy.next("1/1"), "announce");
  assert.equal(healthy.next("0/1"), "checkpoint", "a finished record is blamed");
  for (let i = 0; i < 33; i++) healthy.next("1/1");
  healthy.observe({ interrupted: false, generation: 3n }, ["0/1"]);
  healthy.observe({ interrupted: true, generation: 4n }, ["0/1", "1/1"]);
  assert.notEqual(healthy.next("0/1"), "announce", "the search of a kept range restarts");
  assert.equal(healthy.next("1/1"), "announce", "an acquired range is not searched");
}

simulate("src/search.ts", run, {
  "checkpoints are left out": ["n < progress.due", "true", /not found/],
  "an announcement is not withdrawn": ['afterAnnounced ? "checkpoint" : "proceed"', '"proceed"', /blamed/],
  "each response restarts the search": ["generation <= this", "generation < this", /too often/],
  "a healthy member searches": ["if (interrupted)", "", /healthy/],
  "a rebalance resets every range": ["!owned.includes(slice)", "true", /kept range/],
  "a rebalance resets no range": ["!owned.includes(slice)", "false", /acquired range/],
});
