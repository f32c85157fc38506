/** Runs the cases that all SDKs share. Their file describes the steps. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import * as schedulers from "../src/scheduler.js";
import * as searches from "../src/search.js";
import { type Mutation, simulate } from "./simulation.js";

const slices: Record<string, string> = { L: "0/1", R: "1/1", X: "0/2" };
const parseSlices = (word: string): string[] => word.split("").flatMap((name) => slices[name] ?? []);
const nameSlice = (slice: string): string => (slice === "0/1" ? "L" : "R");

/** Returns the steps of a new member. Those that have a result return an array. */
function startCase(
  tasks: schedulers.Scheduler<string>,
  search: searches.CrashSearch,
): Record<string, (...args: string[]) => unknown> {
  const named = new Map<string, schedulers.Task<string>>();
  let generation = 1n;
  const find = (name: string): schedulers.Task<string> => {
    const key = name[1] === "-" ? undefined : name[1];
    const task = named.get(name) ?? { end: name, slice: slices[name.charAt(0)] ?? "", key, bytes: 0 };
    named.set(name, task);
    return task;
  };
  const forEachTask =
    (change: (task: schedulers.Task<string>) => void) =>
    (...names: string[]): void => {
      for (const name of names) change(find(name));
    };
  const succeed = (count: string): void => {
    for (let i = 0; i < Number(count); i++) {
      tasks.add({ end: "", slice: "0/1", key: undefined, bytes: 0 }, 1n);
      tasks.finish(tasks.start() ?? assert.fail("the task does not start"));
    }
  };
  return {
    succeed,
    add: forEachTask((task) => tasks.add(task, generation)),
    "add-old": forEachTask((task) => tasks.add(task, 1n)),
    finish: forEachTask((task) => tasks.finish(task)),
    "back-off": forEachTask((task) => tasks.backOff(task)),
    retry: forEachTask((task) => tasks.retry(task)),
    "fail-many"(count, bytes, gap) {
      for (let i = 0; i < Number(count); i++) {
        succeed(gap);
        tasks.add({ end: "", slice: "0/1", key: undefined, bytes: Number(bytes) }, 1n);
        tasks.backOff(tasks.start() ?? assert.fail("the task does not start"));
      }
    },
    start() {
      const started = [];
      for (let task = tasks.start(); task; task = tasks.start()) {
        started.push(task.repeatsBackoff ? `(${task.end})` : task.end);
      }
      return started;
    },
    processed: () => tasks.takeProcessed().map(({ end }) => end),
    room: () => [tasks.hasRoom],
    rewind: () => [tasks.mustRewind],
    crowded: () => tasks.listCrowded(2).map(nameSlice),
    offer: () => tasks.offer().map(nameSlice),
    interleave: (...names) => schedulers.interleave(names.map(find)).map(({ end }) => end),
    assign(next, owned, releasable) {
      generation = BigInt(next);
      tasks.plan({ generation, owned: parseSlices(owned), releasable: parseSlices(releasable) }, false);
    },
    drain() {
      tasks.plan({ generation, owned: [], releasable: [] }, true);
    },
    suspect(next, owned, suspects) {
      search.observe(BigInt(next), parseSlices(owned), new Map(parseSlices(suspects).map((slice) => [slice, 100])));
    },
    search(ranges, rounds, appended, now) {
      const records = parseSlices(ranges.repeat(Number(rounds)));
      const found = records.map((slice) => search.next(slice, Number(appended), 1000 * Number(now)));
      return ["announce", "checkpoint"].map((kind) => found.filter((other) => other === kind).length);
    },
  };
}

function runCases({ Scheduler }: typeof schedulers, { CrashSearch }: typeof searches): void {
  let steps: ReturnType<typeof startCase> = {};
  for (const [index, line] of readFileSync("../testdata/members.txt", "utf8").split("\n").entries()) {
    const [step = "", want = ""] = line.split(" -> ");
    const [op = "", ...args] = step.split(" ");
    if (op === "handlers") {
      steps = startCase(new Scheduler(Number(args[0])), new CrashSearch(1000, Number(args[0])));
    } else if (op !== "" && op !== "#") {
      const result = (steps[op] ?? assert.fail(`unknown step ${op}`))(...args);
      assert.equal(Array.isArray(result) ? result.join(" ") : "", want, `line ${index + 1}`);
    }
  }
}

const schedulerMutations: Record<string, Mutation> = {
  "a commit passes an unfinished task": ["oldest < 0", "true", /line/],
  "a key has no order": ["queue.length === 1", "true", /line/],
  "a range is offered with tasks": ["this.#held.get(slice) === 0", "true", /line/],
  "an offered range continues": [" || !releasable.includes(slice)", "", /line/],
  "an old page of a released range is handled": ["generation < since", "false", /line/],
  "backoffs take any memory": [" && !tooLarge", "", /line/],
  "an outage frees the handlers": ["this.#isOutage = true", "this.#isOutage = false", /line/],
  "all suspects have a turn": ["this.#turns.size === 0", "true", /line/],
  "a turn begins with the retry": ["repeatsBackoff = true", "repeatsBackoff = false", /line/],
  "an outage has no backlog": ["this.#isConfirmed = true", "this.#isConfirmed = false", /line/],
  "seven bad records are an outage": ["outageLead = 8", "outageLead = 7", /line/],
};
simulate("src/scheduler.ts", (module: typeof schedulers) => runCases(module, searches), schedulerMutations, 1);

const searchMutations: Record<string, Mutation> = {
  "an announcement is not withdrawn": ['this.#announced ? "checkpoint" : "proceed"', '"proceed"', /line/],
  "a healthy range is searched": [" && overlaps(slice, suspect)", "", /line/],
  "a rebalance resets every range": ["!overlapsAny(slice, owned)", "true", /line/],
  "a rebalance resets no range": ["!overlapsAny(slice, owned)", "false", /line/],
};
simulate("src/search.ts", (module: typeof searches) => runCases(schedulers, module), searchMutations, 1);
