import assert from "node:assert/strict";
import { test } from "node:test";
import * as feeds from "../src/feedstate.js";
import { type Random, simulate } from "./simulation.js";

/**
 * Runs a feed over a growing log, with short pages, broken calls and reloads, and compares it with
 * a full scan. A record or a gap is its offset, and a cursor is an offset as text.
 */
function run({ FeedState }: typeof feeds, random: Random): void {
  const kinds = ["match", "match", "other", "other", "gap"] as const;
  const log = Array.from({ length: random(30) }, () => kinds[random(kinds.length)]);
  const scan = (kind: string, from: number, to: number) =>
    [...log.keys()].slice(from, to).filter((offset) => log[offset] === kind);
  const read = (from: number, to: number) => ({
    records: scan("match", from, to),
    gaps: scan("gap", from, to),
    cursor: String(to),
  });
  const last = 1 + random(8);
  const records: number[] = [];
  const gaps: number[] = [];
  let state = new FeedState<number, number>("", last);
  let start: number | undefined; // where the full scan begins
  let stream: number | undefined; // the broker's position in an open stream

  for (let turn = 0; turn < 400; turn++) {
    const isCalm = turn >= 100;
    if (!isCalm && random(2)) log.push(kinds[random(kinds.length)]);
    const step = state.next();
    if (step.kind === "deliver") {
      const limit = random(2) ? 1 : Infinity;
      gaps.push(...step.gaps);
      const page = state.take(limit);
      records.push(...page.records);
      if (!isCalm && limit === Infinity && random(4) === 0) {
        state = new FeedState(page.cursor, last);
        stream = undefined;
      }
    } else if (!isCalm && random(4) === 0) {
      state.interrupt("error", 0);
      stream = undefined;
    } else if (step.kind === "search") {
      const to = step.before ? Number(step.before) : log.length;
      const matches = scan("match", 0, to);
      start ??= matches.at(-last) ?? 0;
      const from = Math.max(to - 1 - random(6), matches.at(-step.count) ?? 0);
      state.acceptOlder(step, read(from, to), from > 0 ? String(from) : undefined);
    } else {
      const from = stream ?? Number(step.cursor);
      stream = Math.min(from + random(6), log.length);
      state.accept(read(from, stream));
    }
  }

  const want = read(start ?? 0, log.length);
  const sorted = (offsets: number[]) => [...offsets].sort((a, b) => a - b);
  assert.equal(new Set([...records, ...gaps]).size, records.length + gaps.length, "a record or a gap is repeated");
  assert.deepEqual(sorted(records), want.records, "records are missing or too old");
  assert.deepEqual(records, want.records, "records are out of order");
  assert.deepEqual(gaps, want.gaps, "the gaps differ");
  assert.equal(state.cursor, want.cursor, "the cursor lags");
}

simulate("src/feedstate.ts", run, {
  "the stream starts at an older response": [
    "const count =",
    "this.#pending.cursor = page.cursor; const count =",
    /repeated/,
  ],
  "older records come last": ["records.unshift", "records.push", /out of order/],
  "a short response ends the search": ["before !== undefined && count > 0", "false", /missing/],
  "the search forgets its matches": ["step.count - page.records.length", "step.count", /too old|gaps differ/],
  "last overrides a cursor": ['cursor === "" && last > 0', "last > 0", /repeated/],
  "the cursor moves with a page's first record": ["this.#pending?.records.length === 0", "this.#pending", /missing/],
  "a stream resumes at the start": ['"follow", cursor: this.#cursor', '"follow", cursor: ""', /repeated/],
  "a heartbeat's cursor is ignored": [" || cursor !== this.#cursor", "", /cursor lags/],
  "the search drops gaps": ["this.#pending.gaps.unshift(...page.gaps);", "", /gaps differ/],
  "each record repeats its page's gaps": ["this.#pending.gaps = [];", ";", /repeated/],
});

const heartbeat = { records: [], gaps: [], cursor: "c" };

test("a feed's delays are random, and grow until a stream outlives its first page", () => {
  const state = new feeds.FeedState("c", 0);
  for (const want of [500, 1000, 2000, 4000, 5000, 5000]) {
    state.accept(heartbeat);
    assert.equal(state.interrupt("error", 0.5), want);
  }
  state.accept(heartbeat);
  state.accept(heartbeat);
  assert.equal(state.interrupt("error", 0.25), 250);
});

test("a feed renews its token immediately, unless the new token fails immediately too", () => {
  const state = new feeds.FeedState("c", 0);
  assert.equal(state.interrupt("expiry", 1), 0);
  state.accept(heartbeat);
  assert.equal(state.interrupt("expiry", 1), 2000);
});

test("a feed waits longer after each silence, until it has caught up", () => {
  const state = new feeds.FeedState("c", 0);
  for (const want of [2, 4, 8, 8]) {
    state.interrupt("silence", 0);
    assert.equal(state.timeoutFactor, want);
  }
  state.accept(heartbeat);
  assert.equal(state.timeoutFactor, 1);
});
