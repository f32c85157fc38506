import assert from "node:assert/strict";
import type * as lanes from "../src/lane.js";
import { type Random, simulate } from "./simulation.js";

const ranges = 3;
const rangeOf = (item: number): number => item % ranges;
const refused: lanes.Fault = { temporary: true, outcomeUnknown: false, retryDelayMs: 0 };
const unknown = { ...refused, outcomeUnknown: true };
const permanent = { ...refused, temporary: false };

/** Each range remembers the producer's latest sequence, as a broker's does. */
class ModelBroker {
  readonly log: number[] = [];
  readonly #latest = Array<number>(ranges).fill(0);

  /** Returns the fault of each item. Without a sequence, nothing is deduplicated. */
  produce(sequence: number | undefined, items: number[], random: Random): (lanes.Fault | undefined)[] {
    const faults = this.#latest.map((latest, range) => {
      const fault = [refused, refused, unknown, permanent][random(12)];
      if (fault && (fault !== unknown || random(2))) return fault;
      if (sequence !== undefined && sequence < latest) return permanent;
      if (sequence !== latest) this.log.push(...items.filter((item) => rangeOf(item) === range));
      this.#latest[range] = sequence ?? latest;
      return fault;
    });
    return items.map((item) => faults[rangeOf(item)]);
  }
}

function run({ Lane }: typeof lanes, random: Random): void {
  const config = { maxBatchBytes: 10, maxBatchRecords: 4, timeoutMs: 400, backoffMs: () => 10 };
  const lane = new Lane<number, lanes.Fault>(config);
  const broker = new ModelBroker();
  const outcomes: lanes.Outcome<number, lanes.Fault>[] = [];
  const delayed: (() => unknown)[] = []; // requests that arrive after their timeout
  const sent = new Map<number, string>();
  const upgradeAt = [0, 300, Infinity][random(3)] ?? 0;
  let [now, added] = [0, 0];
  const addedAt: number[] = [];
  const addSome = (): void => {
    for (let n = random(3); n > 0 && added < 40; n--) lane.add(added++, 1 + random(4), (addedAt[added - 1] = now));
  };
  const checkExpired = (item: number): void => {
    assert(now >= (addedAt[item] ?? 0) + config.timeoutMs, "an item expires early");
  };
  while (outcomes.length < 40) {
    assert(now < 100_000, "an item never gets an outcome");
    now += random(20);
    addSome();
    if (random(4) === 0) delayed.shift()?.();
    if (random(200) === 0) outcomes.push(...lane.abort(permanent));
    const step = lane.next(now);
    if (step.kind === "expire") {
      step.items.forEach(checkExpired);
      outcomes.push(...step.items.map((item) => ({ item, fault: permanent, unknown: false })));
    }
    if (step.kind !== "send") continue;
    const [oldest = 0, newest = 0] = [step.items[0], step.items.at(-1)].map((item) => addedAt[item ?? 0]);
    assert(newest - oldest <= config.timeoutMs / 16, "a batch stays open too long");
    const idempotent = now >= upgradeAt;
    if (idempotent) {
      assert.equal(step.items.join(), sent.get(step.sequence) ?? step.items.join(), "a sequence has two contents");
      sent.set(step.sequence, step.items.join());
    }
    const deliver = () => broker.produce(idempotent ? step.sequence : undefined, step.items, random);
    const network = random(8);
    let faults: (lanes.Fault | undefined)[] = step.items.map(() => (network === 0 ? refused : unknown));
    if (network === 1) deliver(); // the response is lost
    if (network === 2 && idempotent) delayed.push(deliver);
    if (network > 2) faults = deliver();
    addSome();
    const finished = lane.finish(faults, idempotent, now);
    for (const { item, fault, unknown } of finished) {
      if (fault?.temporary && (idempotent || !unknown)) checkExpired(item);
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
  "a resend drops the stored items": ["if (idempotent) return [];", "", /two contents/],
  "an unknown outcome is resent to an old cluster": ["(idempotent || !entry.unknown)", "true", /stored twice/],
  "an unknown outcome is forgotten": ["entry.unknown || fault", "fault", /failed item is stored/],
  "a partial success is forgotten": ["entry.stored ||=", "entry.stored =", /failed item is stored/],
  "a sent batch expires as unsent": ["batch.attempts === 0 && ", "", /failed item is stored/],
  "a batch overtakes another": ["this.#batches.at(-1)", "this.#batches.find((b) => !b.attempts)", /out of order/],
  "the deadline counts from the oldest item": ["batch.deadline = now", "batch.deadline ||= now", /expires early/],
  "the last backoff is not waited for": ["batch.deadline <= now", "batch.deadline <= batch.resendAt", /expires early/],
  "a batch never closes": ["now > batch.closeAt", "false", /open too long/],
});
