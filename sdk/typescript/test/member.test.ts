import assert from "node:assert/strict";
import { test } from "node:test";
import * as members from "../src/member.js";
import { type Random, simulate } from "./simulation.js";

const [total, aliveMs] = [30, 100];

/** A group with one range, whose records are their offsets. Its oldest member owns the range. */
class ModelGroup {
  committed = 0;
  readonly processed = new Set<number>();
  readonly #seenAt = new Map<string, number>();
  #joins = 0;

  owner(now: number): string | undefined {
    for (const [id, seenAt] of this.#seenAt) if (now >= seenAt + aliveMs) this.#seenAt.delete(id);
    return [...this.#seenAt.keys()][0];
  }

  /** Returns false for MEMBER_GONE. */
  heartbeat(member: string, now: number): boolean {
    this.owner(now);
    return this.#seenAt.has(member) && Boolean(this.#seenAt.set(member, now));
  }

  poll(member: string, cursor: string, now: number): { member: string; records: number[]; cursor: string } | undefined {
    if (!member) {
      assert.equal(cursor, "", "a join carries a cursor");
      this.#seenAt.set((member = `m${++this.#joins}`), now);
      return { member, records: [], cursor: "" };
    }
    if (!this.heartbeat(member, now)) return undefined;
    if (this.owner(now) !== member) return { member, records: [], cursor: "" };
    for (; this.committed < Number(cursor); this.committed++) {
      assert(this.processed.has(this.committed), "an unprocessed record is committed");
    }
    const records = Array.from({ length: Math.min(3, total - this.committed) }, (_, i) => this.committed + i);
    return { member, records, cursor: String(this.committed + records.length) };
  }

  leave(member: string, cursor: string, now: number): void {
    if (member) this.poll(member, cursor, now);
    this.#seenAt.delete(member);
  }
}

/** A consumer. Its loop and its heartbeats each wait for at most one event. */
interface Process {
  state: members.Member<number>;
  loop?: (() => void) | undefined;
  background?: (() => void) | undefined;
}

function run({ Member }: typeof members, random: Random): void {
  const group = new ModelGroup();
  const processes: Process[] = [{ state: new Member() }, { state: new Member() }];
  let now = 0;

  const heartbeat = ({ state }: Process, member: string): (() => void) => {
    const lease = { member, sentAt: now, aliveMs };
    return group.heartbeat(member, now) ? () => state.renew(lease) : () => state.lose(member);
  };

  const startStep = (process: Process, faulty: boolean): (() => void) | undefined => {
    const { state } = process;
    const step = state.next(now, 1 + random(3));
    if (step.kind === "heartbeat") return heartbeat(process, step.member);
    if (step.kind === "poll") {
      const [sentAt, page] = [now, group.poll(step.member, step.cursor, now)];
      if (faulty && random(8) === 0) return undefined; // the response is lost
      if (!page) return () => state.lose(step.member);
      return () => state.acceptPage(step.member, { member: page.member, sentAt, aliveMs }, page.records, page.cursor);
    }
    if (step.kind === "stop") {
      group.leave(state.position.member, state.position.cursor, now);
      process.state = new Member();
      return undefined;
    }
    assert.equal(group.owner(now), state.position.member, "a record is delivered without ownership");
    assert(
      step.records.every((r, i) => i > 0 || r === 0 || group.processed.has(r - 1)),
      "a record is skipped",
    );
    if (faulty && random(6) === 0) {
      // The handler throws. The application leaves, or starts another loop.
      const { member, cursor } = state.position;
      if (random(2) && state.lose(member)) group.leave(member, cursor, now);
      return undefined;
    }
    return () => {
      for (const record of step.records) group.processed.add(record);
      state.finish(step.records.length);
    };
  };

  for (let turn = 0; group.committed < total; turn++) {
    assert(turn < 5000, "the group makes no progress");
    const faulty = turn < 400;
    const process = processes[random(2)] as Process;
    now += faulty && random(12) === 0 ? random(2 * aliveMs) : 1;
    if (faulty && random(100) === 0) process.state.stop();
    const part = random(3) === 0 ? "background" : "loop";
    const event = process[part];
    process[part] = undefined;
    if (event) event();
    else if (part === "loop") process.loop = startStep(process, faulty);
    else if (process.state.needsHeartbeat(now)) process.background = heartbeat(process, process.state.position.member);
  }
}

test("handlers that block background heartbeats keep the lease", () => {
  const state = new members.Member<number>();
  let [now, sentAt] = [0, 0];
  state.acceptPage("", { member: "m", sentAt, aliveMs }, [0, 1, 2, 3, 4, 5, 6, 7], "8");
  for (let step; (step = state.next(now, 1)).kind !== "poll";) {
    if (step.kind === "heartbeat") {
      state.renew({ member: "m", sentAt: (sentAt = now), aliveMs });
    } else {
      now += 0.45 * aliveMs;
      state.finish(1);
      assert(now < sentAt + aliveMs, `the lease expired before ${now}`);
    }
  }
});

simulate("src/member.ts", run, {
  "a page is committed when it arrives": [
    "this.finish(0);",
    "this.finish(0); this.#processed = cursor;",
    /unprocessed/,
  ],
  "a page is committed one record early": ["page.done < page", "page.done + 1 < page", /unprocessed/],
  "a delivery counts as processed": ["page.done + maxRecords", "(page.done += maxRecords)", /unprocessed|skipped/],
  "the lease is ignored": ["now >= this.#deliverUntil", "false", /without ownership/],
  "the cursor survives an eviction": ["this.#id = this.#processed =", "this.#id =", /join carries/],
  "an eviction is ignored": ['member === "" ||', "true ||", /no progress/],
});
