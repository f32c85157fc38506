/**
 * The state machine of a producer lane. It decides what is sent, in which order, what is resent,
 * and what the application learns. It does no I/O and reads no clock.
 *
 * While it waits for a full batch, it sends the next full ones ahead. Each names its predecessor,
 * and cannot be stored without it. Results are still taken in order, and only the oldest batch is
 * ever resent.
 */

const maxInFlight = 8;
/** After a batch that was sent ahead has failed, this many are sent one at a time. */
const penalty = { min: 16, max: 16384 };
/** The number of successes after which earlier failures are forgotten. */
const fullCredit = 256;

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

export interface Send<T> {
  readonly kind: "send";
  readonly sequence: number;
  readonly items: T[];
  /** The request's `after_sequence`. */
  readonly after: number | undefined;
  /** The only broker that may take it, or 0. */
  readonly broker: bigint;
}

/** What else an attempt has shown. */
export interface Evidence {
  /** The broker has refused it with CONFLICT. */
  readonly conflict?: boolean;
  /** A range has a newer batch of the lane. */
  readonly superseded?: boolean;
  /** Several such requests on one link might time out. */
  readonly slow?: boolean;
  /** The ID of the broker that has responded. */
  readonly broker?: bigint | undefined;
  /** The indexes of the items that have caused a refusal. */
  readonly invalid?: ReadonlySet<number>;
}

export type Step<T> =
  /** Send one request, unless `sendAhead` has returned it, and report its result to `finish`. */
  | Send<T>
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
  /** The next item did not fit. */
  full?: boolean;
  /** The predecessor that its request in flight names. */
  after?: number | undefined;
  /** The next batch was sent ahead. */
  followed?: boolean;
}

export class Lane<T, F extends Fault> {
  readonly #config: LaneConfig;
  #batches: Batch<T, F>[] = [];
  #sequence = 0;
  /** How many batches may be sent ahead. Behind a load balancer, it stays negative ever longer. */
  #credit = 0;
  #penalty = 0;
  #broker = 0n;

  constructor(config: LaneConfig) {
    this.#config = config;
  }

  add(item: T, bytes: number, now: number): void {
    const { maxBatchBytes, maxBatchRecords, timeoutMs } = this.#config;
    let batch = this.#batches.at(-1);
    if (batch) batch.full = batch.bytes + bytes > maxBatchBytes || batch.entries.length >= maxBatchRecords;
    // A batch that was sent is frozen: the broker would drop an addition as a duplicate.
    if (!batch || batch.attempts > 0 || now > batch.closeAt || batch.full) {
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

  /** Returns the next step, once the last has finished. */
  next(now: number, pipelines = false): Step<T> {
    const [batch] = this.#batches;
    if (!batch) return { kind: "idle" };
    if (now < batch.resendAt) return { kind: "wait", ms: batch.resendAt - now };
    const items = batch.entries.map((entry) => entry.item);
    if (batch.attempts === 0 && !batch.after && now >= batch.deadline) {
      this.#batches.shift();
      return { kind: "expire", items };
    }
    if (++batch.attempts === 1 && batch.full && pipelines) batch.after ??= 0;
    // If others may follow, they must all reach one broker.
    const broker = this.#credit > 0 ? this.#broker : 0n;
    return { kind: "send", sequence: batch.sequence, items, after: batch.after, broker };
  }

  /** Returns a request to send while that of the last step is in flight, if there is one. */
  sendAhead(now: number): Send<T> | undefined {
    const index = this.#batches.findIndex(({ after }) => after === undefined);
    if (index < 1 || index > this.#credit || index >= maxInFlight) return undefined;
    const [previous, next] = [this.#batches[index - 1], this.#batches[index]];
    if (!previous || !next?.full || now >= next.deadline) return undefined;
    previous.followed = true;
    next.after = previous.sequence;
    const items = next.entries.map(({ item }) => item);
    return { kind: "send", sequence: next.sequence, items, after: next.after, broker: this.#broker };
  }

  /** Stops waiting for the batches that were sent ahead. They may be stored, and are resent. */
  #abandonFlights(): void {
    for (const batch of this.#batches.filter(({ after }) => after)) {
      batch.after = undefined;
      batch.attempts = 1;
      for (const entry of batch.entries) entry.unknown = true;
    }
  }

  #adjustCredit(wasAhead: boolean, storedQuickly: boolean): void {
    if (storedQuickly) {
      this.#credit = Math.min(this.#credit + 1, fullCredit);
      if (this.#credit === fullCredit) this.#penalty = 0;
    } else if (wasAhead && this.#credit >= 0) {
      this.#penalty = Math.min(Math.max(4 * this.#penalty, penalty.min), penalty.max);
      this.#credit = -this.#penalty;
    } else {
      this.#credit = Math.min(this.#credit, 0);
    }
  }

  /** Takes the fault of each item of the last request, and returns the outcomes that are now final. */
  finish(faults: readonly (F | undefined)[], now: number, evidence: Evidence = {}): Outcome<T, F>[] {
    const [batch] = this.#batches;
    if (!batch) return [];
    const { after } = batch;
    batch.after = undefined;
    const refused = after !== undefined && (after > 0 || this.#credit > 0) && evidence.conflict === true;
    // With credit, nothing has failed before, so it has reached another broker. Its successors
    // would wait for it in vain.
    if (refused && this.#credit > 0) this.#abandonFlights();
    if (after !== undefined) {
      const last = this.#broker;
      if (evidence.broker) this.#broker = evidence.broker;
      const moved = last !== 0n && last !== this.#broker;
      this.#adjustCredit(after > 0 || refused, !evidence.slow && !moved && !faults.some(Boolean));
    }
    if (refused) {
      batch.attempts = 0;
      return [];
    }
    // The newer batch is durable, and cannot be stored without all of this one.
    if (batch.followed && evidence.superseded) faults = [];
    let delay = 0;
    batch.entries.forEach((entry, i) => {
      const fault = faults[i];
      entry.stored ||= fault === undefined;
      entry.fault = entry.stored ? undefined : fault;
      entry.unknown = !entry.stored && (entry.unknown || fault?.outcomeUnknown === true);
      delay = Math.max(delay, entry.fault?.retryDelayMs ?? 0);
    });
    const dropped = evidence.invalid && now < batch.deadline ? this.#dropInvalid(batch, evidence.invalid) : [];
    if (dropped.length > 0) return dropped;
    batch.resendAt = Math.min(now + Math.max(delay, this.#config.backoffMs(batch.attempts)), batch.deadline);
    if (!batch.entries.some((entry) => entry.fault?.temporary) || batch.deadline <= now) {
      this.#batches.shift();
      return batch.entries;
    }
    return []; // the broker recognizes a resend only if it is unchanged
  }

  /**
   * Removes and returns the invalid entries, if there are others that can be resent. The rest keeps
   * its sequence, and so its place before later batches. A broker marks its refusal as unknown if
   * an earlier attempt may be stored. A delayed attempt can still arrive, but it has the same
   * sequence and all of the rest, so each range stores the rest once.
   */
  #dropInvalid(batch: Batch<T, F>, invalid: ReadonlySet<number>): Outcome<T, F>[] {
    const { entries } = batch;
    if (invalid.size >= entries.length || entries.some((e) => e.stored || e.fault?.outcomeUnknown)) return [];
    batch.entries = entries.filter((_, i) => !invalid.has(i));
    return entries.filter((_, i) => invalid.has(i));
  }

  /** Fails all remaining items, once the last step has finished. */
  abort(fault: F): Outcome<T, F>[] {
    this.#abandonFlights();
    const entries = this.#batches.flatMap((batch) => batch.entries);
    this.#batches = [];
    return entries.map(({ item, stored, unknown }) => ({ item, unknown, fault: stored ? undefined : fault }));
  }
}
