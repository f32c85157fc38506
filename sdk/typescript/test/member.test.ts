import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import * as members from "../src/member.js";
import { type Random, simulate } from "./simulation.js";

const [total, aliveMs, slice] = [30, 100, "0/0"];
const defaults = { sessionMs: aliveMs, commitEveryMs: 10, manual: false, canFlush: false, concurrency: 1 };
const singly = { maxRecords: 1, maxWaitMs: 0, commitEach: false };
const settled = { version: 0n, generation: 0n, revoked: false, commitWanted: false, owned: [slice], releasable: [] };
const noRecords = { records: [], spans: [], generation: 0n, hasGaps: false, splitPending: false, last: false };

/**
 * A group with one range, whose records are their offsets. Its oldest member owns the range, until
 * a rebalance moves it to the back of the queue.
 */
class ModelGroup {
  committed = 0;
  /** The records whose output is durable. */
  readonly durable = new Set<number>();
  readonly #seenAt = new Map<string, number>();
  #joins = 0;
  #version = 0n;
  #revoked: string | undefined;

  owner(now: number): string | undefined {
    for (const [id, seenAt] of this.#seenAt) if (now >= seenAt + aliveMs) this.#seenAt.delete(id);
    return [...this.#seenAt.keys()][0];
  }

  rebalance(now: number): void {
    this.#revoked = this.owner(now);
    this.#version++;
  }

  /** Returns nothing for MEMBER_GONE. */
  heartbeat(member: string, now: number): members.Assignment | undefined {
    this.owner(now);
    if (!this.#seenAt.has(member)) return undefined;
    this.#seenAt.set(member, now);
    const revoked = this.#revoked === member;
    return { ...settled, version: this.#version, generation: this.#version, revoked, commitWanted: revoked };
  }

  commit({ member, commit }: members.Request, now: number): members.Assignment | undefined {
    const offset = Number(commit.offsets.get(slice) ?? commit.cursor);
    for (; this.owner(now) === member && this.committed < offset; this.committed++) {
      assert(this.durable.has(this.committed), "a record is committed before its output is durable");
    }
    return this.heartbeat(member, now);
  }

  poll(request: members.Request, now: number) {
    let { member } = request;
    assert(member || request.cursor + request.commit.cursor === "", "a join carries a cursor");
    if (!member) this.#seenAt.set((member = `m${++this.#joins}`), now);
    if (!this.commit(request.member ? request : { ...request, member }, now)) return undefined;
    const from = Math.max(Number(request.cursor), this.committed);
    if (this.#revoked === member && from === this.committed) {
      this.#seenAt.delete(member);
      this.#revoked = undefined;
      this.#seenAt.set(member, now);
      this.#version++;
    }
    const reads = request.member !== "" && this.owner(now) === member && this.#revoked !== member;
    const records = Array.from({ length: reads ? Math.min(4, total - from) : 0 }, (_, i) => from + i);
    const spans = records.length > 0 ? [{ slice, offset: BigInt(from), records: records.length }] : [];
    const page = { ...noRecords, records, spans, cursor: String(from + records.length) };
    return { member, page, assignment: this.heartbeat(member, now) ?? settled };
  }

  leave(request: members.Request, now: number): void {
    this.commit(request, now);
    this.#seenAt.delete(request.member);
  }
}

type Event = (() => void) | undefined;

/** A consumer. Its loop, its poll and its heartbeats each wait for at most one event. */
interface Process {
  readonly state: members.Member<number>;
  /** The records whose output is not durable yet. */
  buffered: number[];
  /** The end of the records that the application has finished, if it may commit them. */
  finished: number;
  stopping?: boolean;
  /** Each finishes a task. */
  readonly running: (() => void)[];
  loop?: Event;
  poll?: Event;
  background?: Event;
}

function run({ Member }: typeof members, random: Random): void {
  const group = new ModelGroup();
  const batches = { maxRecords: 1 + random(6), maxWaitMs: random(30), commitEach: true };
  const delivery = [singly, { ...singly, maxRecords: Infinity }, batches][random(3)] ?? singly;
  const config = { ...defaults, ...delivery, manual: random(3) === 0, canFlush: random(2) === 0 };
  const start = (): Process => ({ state: new Member(config), buffered: [], finished: 0, running: [] });
  const concurrent = !config.manual && !config.canFlush && delivery === singly && random(2) === 0;
  if (concurrent) config.concurrency = 4;
  const processes = [start(), start()];
  const handled = new Set<number>();
  let [now, faulty] = [0, true];

  const respond = ({ state }: Process, assignment: members.Assignment | undefined, then?: () => void) => {
    const lease = { sentAt: now, aliveMs };
    return (): void => {
      if (!assignment) return state.lose();
      state.renew(lease, assignment);
      then?.();
    };
  };
  const flush = (process: Process, mark: members.Mark): void => {
    const fails = faulty && config.canFlush && random(10) === 0;
    if (fails) [process.stopping, process.finished] = [true, 0];
    for (const record of process.buffered.splice(0)) if (!fails) group.durable.add(record);
    if (!fails) return process.state.markFlushed(mark);
    process.state.rewind();
    process.state.stop();
  };
  const commit = (process: Process): Event => {
    const request = process.state.buildRequest();
    return respond(process, group.commit(request, now), () => process.state.endCommit(request, now));
  };
  /** Ends the loop. Unless the handler has failed, a later member must repeat nothing. */
  const leave = (process: Process): void => {
    const { state } = process;
    if (state.finalMark) flush(process, state.finalMark);
    const exact = !config.manual && state.id === group.owner(now);
    group.leave(state.buildRequest(), now);
    if (exact) assert(group.committed >= process.finished, "a finished record is repeated");
    processes[processes.indexOf(process)] = start();
  };
  const deliver = (process: Process, records: number[]): Event => {
    const { state } = process;
    assert(!process.stopping, "a record is delivered after stop");
    assert(records.length > 0 && records.length <= config.maxRecords, "a delivery has the wrong size");
    assert.equal(group.owner(now), state.id, "a record is delivered without ownership");
    const [first = 0] = records;
    assert(first === 0 || handled.has(first - 1), "a record is skipped");
    if (concurrent) {
      state.detach({ key: undefined, bytes: 0 });
      const task = state.tasks.start();
      if (!task) return undefined; // it is parked
      handled.add(first);
      process.running.push(() => {
        if (state.holdsLease(now)) assert.equal(group.owner(now), state.id, "a task outlives its range");
        group.durable.add(first);
        state.finishTask(task);
      });
      return undefined;
    }
    if (faulty && random(12) === 0) return () => leave(process); // the handler throws
    return () => {
      for (const record of records) handled.add(record);
      if (config.manual || config.canFlush) process.buffered.push(...records);
      else for (const record of records) group.durable.add(record);
      process.finished = first + records.length;
      if ((config.manual && !faulty) || random(8) === 0) {
        flush(process, state.yielded);
        commit(process)?.();
      }
      state.finish();
    };
  };
  const startStep = (process: Process): Event => {
    const { state } = process;
    if (concurrent && random(4) === 0) process.running.splice(random(process.running.length + 1), 1)[0]?.();
    const step = state.next(now);
    if (step.kind === "deliver") return deliver(process, step.records);
    if (step.kind === "heartbeat") return respond(process, group.heartbeat(state.id, now));
    if (step.kind === "commit") return commit(process);
    if (step.kind === "flush") {
      assert(!config.manual || config.canFlush, "a manual member commits by itself");
      if (config.canFlush) assert.equal(group.owner(now), state.id, "output is flushed without ownership");
      return () => flush(process, step.mark);
    }
    if (step.kind === "stop") leave(process);
    if (step.kind === "rejoin") processes[processes.indexOf(process)] = start();
    if (step.kind === "poll") {
      const response = group.poll(step.request, now);
      const accept = (): void => {
        if (response) state.acceptPage(step.request, response.member, response.page, now);
      };
      process.poll = respond(process, response?.assignment, accept);
    }
    if (step.kind === "wait") {
      process.poll?.();
      process.poll = undefined;
    }
    return undefined;
  };

  for (let turn = 0; group.committed < total; turn++) {
    assert(turn < 5000, "the group makes no progress");
    faulty = turn < 400;
    const process = processes[random(2)] as Process;
    now += faulty && random(24) === 0 ? random(2 * aliveMs) : 1;
    if (faulty ? random(40) === 0 : turn % 1000 === 0) group.rebalance(now);
    if (faulty && random(200) === 0) processes[random(2)] = start(); // a crash
    if (faulty && random(60) === 0) {
      process.stopping = true;
      process.state.stop();
    }
    if (!processes.includes(process)) continue;
    const part = random(3) === 0 ? "background" : "loop";
    const event = process[part];
    process[part] = undefined;
    if (event) event();
    else if (part === "loop") process.loop = startStep(process);
    else if (process.state.needsHeartbeat(now)) {
      process.background = respond(process, group.heartbeat(process.state.id, now));
    }
  }
}

/** Returns a member that has just received a page of eight records. */
function withPage(config: Partial<members.MemberConfig> = {}): members.Member<number> {
  const state = new members.Member<number>({ ...defaults, ...singly, ...config });
  state.renew({ sentAt: 0, aliveMs }, settled);
  const full = { records: [0, 1, 2, 3, 4, 5, 6, 7], spans: [{ slice, offset: 0n, records: 8 }], cursor: "8" };
  for (const page of [{ cursor: "0" }, full]) {
    assert.equal(state.next(0).kind, "poll");
    state.acceptPage(state.buildRequest(), "m", { ...noRecords, ...page }, 0);
  }
  return state;
}

test("handlers that block background heartbeats keep the lease", () => {
  const state = withPage({ commitEveryMs: Infinity });
  let [now, sentAt] = [0, 0];
  for (let step; (step = state.next(now)).kind !== "poll";) {
    if (step.kind === "heartbeat") {
      state.renew({ sentAt: (sentAt = now), aliveMs }, settled);
    } else {
      now += 0.45 * aliveMs;
      state.finish();
      assert(now < sentAt + aliveMs, `the lease expired before ${now}`);
    }
  }
});

for (const [cause, now, revoked, then] of [
  ["the interval", 10, false, "deliver"],
  ["a rebalance", 1, true, "poll"],
] as const) {
  test(`${cause} causes a commit within a page`, () => {
    const state = withPage();
    assert.equal(state.next(0).kind, "deliver");
    state.renew({ sentAt: 0, aliveMs }, { ...settled, version: 1n, generation: 1n, revoked, commitWanted: revoked });
    state.finish();
    assert.equal(state.next(now).kind, "flush");
    state.markFlushed(state.processed);
    assert.equal(state.next(now).kind, "commit");
    assert.deepEqual(state.buildRequest().commit, { cursor: "0", offsets: new Map([[slice, 1n]]), fetched: "8" });
    state.endCommit(state.buildRequest(), now);
    assert.equal(state.next(now).kind, then);
  });
}

test("a batch is delivered when its time is up", () => {
  const state = withPage({ maxRecords: 9, maxWaitMs: 30 });
  assert.equal(state.next(0).kind, "poll");
  assert.deepEqual(state.next(5), { kind: "wait", ms: 25 });
  assert.deepEqual(state.next(30), { kind: "deliver", records: [0, 1, 2, 3, 4, 5, 6, 7] });
});

const early = /before its output is durable/;

simulate("src/member.ts", run, {
  "a page is committed when it arrives": [
    "this.#fetched = page.cursor;",
    "this.#fetched = page.cursor; this.#flushed = { ...this.#taken, done: page.records.length };",
    early,
  ],
  "a page is committed one record early": ["if (done === page", "if (done + 1 >= page", early],
  "an offset is committed one record early": ["Math.min(done, records)", "Math.min(done + 1, records)", early],
  "a delivery counts as processed": [
    "this.#delivered = this.#taken;",
    "this.#delivered = this.#taken; this.finish();",
    early,
  ],
  "a request carries unflushed records": ["const flushed = this.#flushed;", "const flushed = this.#processed;", early],
  "a poll commits buffered output": ["if (!manual && !canFlush)", "if (!manual)", early],
  "a poll commits for a manual member": ["if (!manual && !canFlush)", "if (!canFlush)", early],
  "an empty page commits a gathered batch": ["!this.#inPage && this.#batch.length === 0", "!this.#inPage", early],
  "an empty page commits buffered output": ["if (!this.#unflushed) this.mark", "this.mark", early],
  "a failed flush is forgotten": [
    "this.#taken = this.#processed = this.#flushed;",
    "this.#flushed = this.#processed;",
    early,
  ],
  "the lease is ignored": ["(batchDue || flushDue) &&", "flushDue &&", /delivered without ownership/],
  "a flush ignores the lease": ["(batchDue || flushDue) &&", "batchDue &&", /flushed without ownership/],
  "stop finishes the page": [
    'if (this.#stopping) return { kind: "stop" };',
    'if (this.#stopping && !this.#inPage) return { kind: "stop" };',
    /after stop|repeated/,
  ],
  "the cursor survives an eviction": [
    'if (this.#lost) return { kind: "rejoin" };',
    "if (this.#lost) return this.#startPoll();",
    /join carries/,
  ],
  "an empty page commits tasks": ["newest && !this.#inPage", "false", early],
  "a range is released with tasks": [" && !hasTasks) this.rewind();", ") this.rewind();", /outlives its range/],
  "an eviction is ignored": ["this.#lost = true;", "", /no progress/],
});

function poll<T>(state: members.Member<T>, page: Partial<members.Page<T>> & { cursor: string }): void {
  assert.equal(state.next(0).kind, "poll");
  state.acceptPage(state.buildRequest(), "m", { ...noRecords, ...page }, 0);
}

function startTask<T>(state: members.Member<T>, job?: unknown) {
  state.detach({ key: undefined, bytes: 0, job });
  return state.tasks.start() ?? assert.fail("the task does not start");
}

test("a release ends before the first parked record", () => {
  const state = new members.Member<number>({ ...defaults, ...singly, concurrency: 3 });
  const [stays, moves] = ["0/1", "1/1"];
  state.renew({ sentAt: 0, aliveMs }, settled);
  poll(state, { cursor: "start" });
  poll(state, { cursor: "a", records: [0], spans: [{ slice: stays, offset: 0n, records: 1 }] });
  state.next(0);
  startTask(state);
  poll(state, { cursor: "b", records: [0, 1, 2], spans: [{ slice: moves, offset: 0n, records: 3 }] });
  state.next(0);
  const task = startTask(state);
  const revocation = { generation: 7n, revoked: true, owned: [stays, moves], releasable: [moves] };
  state.renew({ sentAt: 0, aliveMs }, { ...settled, ...revocation });
  assert.equal(state.next(0).kind, "deliver");
  state.detach({ key: undefined, bytes: 0 });
  state.finishTask(task);
  const positions = new Map([[moves, { cursor: "a", offsets: new Map([[moves, 1n]]), fetched: "b" }]]);
  assert.deepEqual(state.next(0), { kind: "release", release: { generation: 7n, positions } });
  assert.equal(state.buildRequest().commit.cursor, "start");
});

test("a slow task does not keep the pages of finished ones in memory", async () => {
  const state = new members.Member<object>({ ...defaults, ...singly, concurrency: 2 });
  state.renew({ sentAt: 0, aliveMs }, settled);
  poll(state, { cursor: "0" });
  const records = Array.from({ length: 100 }, (_, i) => {
    const record = {};
    poll(state, { records: [record], cursor: String(i + 1) });
    assert.equal(state.next(0).kind, "deliver");
    const task = startTask(state, record);
    if (i > 0) state.finishTask(task);
    return new WeakRef(record);
  });
  await setImmediate();
  setFlagsFromString("--expose-gc");
  runInNewContext("gc()");
  assert(records.filter((record) => record.deref()).length < 10);
  assert.equal(state.processed.page.cursor, "0");
});

test("a member that has waited for its tasks at the end polls again", () => {
  const state = new members.Member<number>({ ...defaults, ...singly, concurrency: 2 });
  state.renew({ sentAt: 0, aliveMs }, settled);
  poll(state, { cursor: "0" });
  poll(state, { records: [0], cursor: "1" });
  assert.equal(state.next(0).kind, "deliver");
  const task = startTask(state);
  poll(state, { cursor: "1", last: true });
  assert.equal(state.next(0).kind, "awaitTasks");
  state.finishTask(task);
  assert.notEqual(state.next(0).kind, "stop");
});

test("the ranges of a page take turns", () => {
  const spans = [
    { slice: "0/1", offset: 0n, records: 2 },
    { slice: "1/1", offset: 2n, records: 1 },
  ];
  const state = new members.Member<number>({ ...defaults, ...singly, concurrency: 3 });
  state.renew({ sentAt: 0, aliveMs }, settled);
  poll(state, { cursor: "start" });
  poll(state, { cursor: "a", records: [0, 1, 2], spans });
  for (const record of [0, 2, 1]) {
    assert.deepEqual(state.next(0), { kind: "deliver", records: [record] });
    startTask(state);
  }
});
