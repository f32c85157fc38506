import assert from "node:assert/strict";
import { test } from "node:test";
import * as lanes from "../src/lane.js";
import { type Random, simulate } from "./simulation.js";

const ranges = 3;
const rangeOf = (item: number): number => item % ranges;
const refused: lanes.Fault = { temporary: true, outcomeUnknown: false, retryDelayMs: 0 };
const unknown = { ...refused, outcomeUnknown: true };
const permanent = { ...refused, temporary: false };
const [conflict, superseded, invalid] = [{ ...permanent }, { ...permanent }, { ...permanent }];
const invalidButStored = { ...permanent, outcomeUnknown: true };

type Faults = (lanes.Fault | undefined)[];

/** Each range remembers the producer's latest sequence, as a broker's does. */
class ModelBroker {
  readonly log: number[] = [];
  readonly #latest = Array<number>(ranges).fill(0);
  #stored = 0;
  /** The last sequence without faults. Successes let the lane send ahead. */
  calmUntil = 0;

  /** Appends only after all of the predecessor. */
  produceAfter({ sequence, items, after, broker }: lanes.Send<number>, random: Random): Faults {
    const misrouted = after !== undefined && broker > 0n && random(10) === 0;
    if (misrouted || (after ?? 0) > this.#stored) return items.map(() => conflict);
    const refusal = items.some((item) => this.log.includes(item)) ? invalidButStored : invalid;
    if (sequence > this.calmUntil && random(10) === 0) return items.map(() => refusal); // validation can change
    const faults = this.produce(sequence, items, random);
    if (!faults.some(Boolean)) this.#stored = Math.max(this.#stored, sequence);
    return faults;
  }

  /** Returns the fault of each item. */
  produce(sequence: number, items: number[], random: Random): (lanes.Fault | undefined)[] {
    const faults = this.#latest.map((latest, range) => {
      const fault = sequence <= this.calmUntil ? undefined : [refused, refused, unknown, permanent][random(12)];
      if (fault && (fault !== unknown || random(2))) return fault;
      if (sequence < latest) return superseded;
      if (sequence !== latest) this.log.push(...items.filter((item) => rangeOf(item) === range));
      this.#latest[range] = sequence;
      return fault;
    });
    return items.map((item) => faults[rangeOf(item)]);
  }
}

function run({ Lane }: typeof lanes, random: Random): void {
  const config = { maxBatchBytes: 10, maxBatchRecords: 4, timeoutMs: 400, backoffMs: () => 10 };
  const lane = new Lane<number, lanes.Fault>(config);
  const broker = new ModelBroker();
  broker.calmUntil = 3 * random(3);
  const outcomes: lanes.Outcome<number, lanes.Fault>[] = [];
  const delayed: (() => unknown)[] = []; // requests that arrive after their timeout
  const sent = new Map<number, string>();
  const pipelines = random(3) > 0;
  let [now, added] = [0, 0];
  const addedAt: number[] = [];
  const addSome = (): void => {
    for (let n = random(3); n > 0 && added < 40; n--) lane.add(added++, 1 + random(4), (addedAt[added - 1] = now));
  };
  const checkExpired = (item: number): void => {
    assert(now >= (addedAt[item] ?? 0) + config.timeoutMs, "an item expires early");
  };
  const ahead = new Map<number, () => Faults>();
  /** A request arrives at once, or only when its response is due. */
  const transmit = (step: lanes.Send<number>): (() => Faults) => {
    const deliver = () => broker.produceAfter(step, random);
    const network = step.sequence <= broker.calmUntil ? 4 : random(8);
    if (network === 1) deliver(); // the response is lost
    if (network === 2) delayed.push(deliver);
    if (network === 3) return deliver;
    const faults = network > 3 ? deliver() : step.items.map(() => (network === 0 ? refused : unknown));
    return () => faults;
  };
  for (let burst = 20 * random(2); burst > 0; burst--) addSome();
  while (outcomes.length < 40) {
    assert(now < 100_000, "an item never gets an outcome");
    now += random(100) === 0 ? config.timeoutMs : random(20);
    addSome();
    if (random(4) === 0) delayed.shift()?.();
    if (random(ahead.size > 0 ? 20 : 200) === 0) outcomes.push(...lane.abort(permanent));
    const step = lane.next(now, pipelines);
    if (step.kind === "expire") {
      step.items.forEach(checkExpired);
      outcomes.push(...step.items.map((item) => ({ item, fault: permanent, unknown: false })));
    }
    if (step.kind !== "send") continue;
    const [oldest = 0, newest = 0] = [step.items[0], step.items.at(-1)].map((item) => addedAt[item ?? 0]);
    assert(newest - oldest <= config.timeoutMs / 16, "a batch stays open too long");
    assert.equal(step.items.join(), sent.get(step.sequence) ?? step.items.join(), "a sequence has two contents");
    sent.set(step.sequence, step.items.join());
    const respond = (step.after ? ahead.get(step.sequence) : undefined) ?? transmit(step);
    ahead.delete(step.sequence);
    addSome();
    for (let next; (next = lane.sendAhead(now));) ahead.set(next.sequence, transmit(next));
    const faults = respond();
    const evidence = { conflict: faults[0] === conflict, superseded: faults.includes(superseded), broker: 1n };
    const listed = new Set(faults[0] === invalid || faults[0] === invalidButStored ? [0] : []);
    const finished = lane.finish(faults, now, { ...evidence, invalid: listed });
    if (faults[0] === invalid && now < newest + config.timeoutMs) {
      assert.equal(finished.length, 1, "a valid item fails with an invalid one");
    }
    const isUnused = !step.items.some((item) => broker.log.includes(item));
    if (listed.size > 0 && isUnused) sent.delete(step.sequence);
    for (const { item, fault } of finished) {
      assert(fault !== conflict && fault !== superseded, "an item fails because of another batch");
      if (fault?.temporary) checkExpired(item);
    }
    outcomes.push(...finished);
  }
  for (const deliver of delayed) deliver();
  check(outcomes, broker.log);
}

function check(outcomes: lanes.Outcome<number, lanes.Fault>[], log: number[]): void {
  assert.equal(new Set(outcomes.map(({ item }) => item)).size, outcomes.length, "an item has two outcomes");
  assert.equal(new Set(log).size, log.length, "an item is stored twice");
  for (const { item, fault, unknown } of outcomes) {
    if (!fault) assert(log.includes(item), "an acknowledged item is missing");
    else if (!unknown) assert(!log.includes(item), "a failed item is stored");
  }
  log.forEach((item, i) => {
    assert(
      !log.slice(0, i).some((other) => rangeOf(other) === rangeOf(item) && other > item),
      "items are out of order",
    );
  });
}

simulate("src/lane.ts", run, {
  "a sent batch grows": ["batch.attempts > 0", "false", /two contents|acknowledged item is missing/],
  "a sequence is reused": ["++this.#sequence", "1", /two contents/],
  "a resend gets a new sequence": ["sequence: batch.sequence,", "sequence: ++this.#sequence,", /stored twice/],
  "a resend drops an item": [
    "return []; // the broker",
    "return batch.entries.splice(0, 1); // the broker",
    /two contents|failed item is stored|expires early/,
  ],
  "an unknown outcome is forgotten": ["entry.unknown || fault", "fault", /failed item is stored/],
  "a partial success is forgotten": ["entry.stored ||=", "entry.stored =", /failed item is stored/],
  "a sent batch expires as unsent": ["batch.attempts === 0 && ", "", /failed item is stored/],
  "a batch overtakes another": ["this.#batches.at(-1)", "this.#batches.find((b) => !b.attempts)", /out of order/],
  "the deadline counts from the oldest item": ["batch.deadline = now", "batch.deadline ||= now", /expires early/],
  "the last backoff is not waited for": ["batch.deadline <= now", "batch.deadline <= batch.resendAt", /expires early/],
  "a batch ahead names no predecessor": ["after: next.after", "after: 0", /acknowledged item is missing/],
  "a batch ahead expires as unsent": ["!batch.after && ", "", /failed item is stored/],
  "a batch ahead is aborted as unsent": ["entry.unknown = true", "entry.unknown = false", /failed item is stored/],
  "a stored batch loses an item": ["e.stored || e.fault?.outcomeUnknown", "e.stored", /two contents/],
  "a lost response fails the valid items": ["e.fault?.outcomeUnknown", "e.unknown", /valid item fails/],
  "a refusal is final": ["evidence.conflict === true", "false", /because of another batch/],
  "a superseded batch fails": ["previous.followed = true;", "", /because of another batch/],
  "a batch never closes": ["now > batch.closeAt", "false", /open too long/],
});

test("a load balancer rarely gets a batch ahead", () => {
  const lane = new lanes.Lane({ maxBatchBytes: 1, maxBatchRecords: 1, timeoutMs: 1, backoffMs: () => 1 });
  for (let item = 0; item < 1000; item++) lane.add(item, 1, 0);
  let refusals = 0;
  for (let step = lane.next(0, true); step.kind === "send"; step = lane.next(0, true)) {
    lane.sendAhead(0);
    if (step.after) refusals++;
    lane.finish([step.after ? conflict : undefined], 0, { conflict: !!step.after });
  }
  assert.equal(refusals, 4);
});

test("behind a load balancer, the lane never awaits a batch whose predecessor went elsewhere", () => {
  for (let period = 2; period < 9; period++) {
    const lane = new lanes.Lane({ maxBatchBytes: 1, maxBatchRecords: 1, timeoutMs: 1, backoffMs: () => 1 });
    for (let item = 0; item < 200; item++) lane.add(item, 1, 0);
    const sent = new Map<number | undefined, { broker: bigint; conflict: boolean; stalls: boolean }>();
    let requests = 0;
    const route = (step: lanes.Send<unknown>): void => {
      const broker = ++requests % period ? 1n : 2n;
      const conflict = step.after !== undefined && step.broker > 0n && step.broker !== broker;
      const stalls = !conflict && !!step.after && sent.get(step.after)?.broker !== broker;
      sent.set(step.sequence, { broker, conflict, stalls });
    };
    for (let step = lane.next(0, true); step.kind === "send"; step = lane.next(0, true)) {
      if (!step.after) route(step);
      for (let next; (next = lane.sendAhead(0));) route(next);
      const result = sent.get(step.sequence);
      assert(result && !result.stalls);
      lane.finish([result.conflict ? conflict : undefined], 0, result.conflict ? { conflict: true } : result);
    }
  }
});
