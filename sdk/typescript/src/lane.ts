/**
 * The state machine of a producer lane. It decides what is sent, in which order, what is resent,
 * and what the application learns. It does no I/O and reads no clock.
 */

/** Why an attempt did not store a record. */
export interface Fault {
  readonly temporary: boolean;
  readonly outcomeUnknown: boolean;
  readonly retryDelayMs: number;
}

/** The final result of an item. Without a fault, it is stored. */
export interface Outcome<T, F> {
  readonly item: T;
  readonly fault: F | undefined;
  /** Some attempt may have stored the item, whatever the last fault says. */
  readonly unknown: boolean;
}

export type Step<T> =
  /** Send one request, and report its result to `finish`. */
  | { kind: "send"; sequence: number; items: T[] }
  /** These items ran out of time before their first attempt. */
  | { kind: "expire"; items: T[] }
  | { kind: "wait"; ms: number }
  | { kind: "idle" };

export interface LaneConfig {
  readonly maxBatchBytes: number;
  readonly maxBatchRecords: number;
  readonly timeoutMs: number;
  readonly backoffMs: (failures: number) => number;
}

interface Entry<T, F> {
  readonly item: T;
  fault: F | undefined;
  stored: boolean;
  unknown: boolean;
}

interface Batch<T, F> {
  entries: Entry<T, F>[];
  bytes: number;
  attempts: number;
  resendAt: number;
  readonly sequence: number;
  /** When it stops taking items, so that a slow trickle cannot extend the deadline forever. */
  readonly closeAt: number;
  /** It counts from the newest item, so each item gets its full timeout. */
  deadline: number;
}

export class Lane<T, F extends Fault> {
  readonly #config: LaneConfig;
  /** Only the first batch is ever sent. That keeps the order. */
  #batches: Batch<T, F>[] = [];
  #sequence = 0;

  constructor(config: LaneConfig) {
    this.#config = config;
  }

  add(item: T, bytes: number, now: number): void {
    const { maxBatchBytes, maxBatchRecords, timeoutMs } = this.#config;
    let batch = this.#batches.at(-1);
    // A batch that was sent is frozen: the broker would drop an addition as a duplicate.
    if (
      !batch ||
      batch.attempts > 0 ||
      now > batch.closeAt ||
      batch.bytes + bytes > maxBatchBytes ||
      batch.entries.length >= maxBatchRecords
    ) {
      batch = {
        entries: [],
        bytes: 0,
        attempts: 0,
        resendAt: now,
        sequence: ++this.#sequence,
        closeAt: now + timeoutMs / 16,
        deadline: 0,
      };
      this.#batches.push(batch);
    }
    batch.entries.push({ item, fault: undefined, stored: false, unknown: false });
    batch.bytes += bytes;
    batch.deadline = now + timeoutMs;
  }

  /** Returns the next step. It must not be called while a request is in flight. */
  next(now: number): Step<T> {
    const [batch] = this.#batches;
    if (!batch) return { kind: "idle" };
    if (now < batch.resendAt) return { kind: "wait", ms: batch.resendAt - now };
    const items = batch.entries.map((entry) => entry.item);
    if (batch.attempts === 0 && now >= batch.deadline) {
      this.#batches.shift();
      return { kind: "expire", items };
    }
    batch.attempts++;
    return { kind: "send", sequence: batch.sequence, items };
  }

  /**
   * Takes the fault of each item of the last request, and returns the outcomes that are now final.
   * `idempotent` says whether the broker deduplicates that request; once true, it must stay true.
   */
  finish(faults: readonly (F | undefined)[], idempotent: boolean, now: number): Outcome<T, F>[] {
    const [batch] = this.#batches;
    if (!batch) return [];
    let delay = 0;
    batch.entries.forEach((entry, i) => {
      const fault = faults[i];
      entry.stored ||= fault === undefined;
      entry.fault = entry.stored ? undefined : fault;
      entry.unknown = !entry.stored && (entry.unknown || fault?.outcomeUnknown === true);
      delay = Math.max(delay, entry.fault?.retryDelayMs ?? 0);
    });
    const mayResend = (entry: Entry<T, F>): boolean =>
      entry.fault?.temporary === true && (idempotent || !entry.unknown);
    batch.resendAt = Math.min(now + Math.max(delay, this.#config.backoffMs(batch.attempts)), batch.deadline);
    if (!batch.entries.some(mayResend) || batch.deadline <= now) {
      this.#batches.shift();
      return batch.entries;
    }
    // The broker recognizes a resend only if it is unchanged.
    if (idempotent) return [];
    const final = batch.entries.filter((entry) => !mayResend(entry));
    batch.entries = batch.entries.filter(mayResend);
    return final;
  }

  /** Fails all remaining items. It must not be called while a request is in flight. */
  abort(fault: F): Outcome<T, F>[] {
    const entries = this.#batches.flatMap((batch) => batch.entries);
    this.#batches = [];
    return entries.map(({ item, stored, unknown }) => ({ item, unknown, fault: stored ? undefined : fault }));
  }
}
