/**
 * The state machine of a consumer group member. It decides what is delivered and committed. It does
 * no I/O and reads no clock.
 *
 * A poll commits the cursor that it carries, so the only cursor that ever leaves this machine is
 * that of a page whose records are all processed.
 */

export type Step<T> =
  /** Call Poll, and pass the response to `acceptPage`. An empty `member` joins. */
  | { kind: "poll"; member: string; cursor: string }
  /** The lease is running out. Call Heartbeat, and pass the response to `renew`. */
  | { kind: "heartbeat"; member: string }
  /** Hand the records to the application, and call `finish` only if it has processed them. */
  | { kind: "deliver"; records: readonly T[] }
  | { kind: "stop" };

/** The broker's promise that the member owns its ranges for `aliveMs` after it sent a request. */
export interface Lease {
  readonly member: string;
  readonly sentAt: number;
  readonly aliveMs: number;
}

export class Member<T> {
  #id = "";
  /** The cursor after the last completely processed page. */
  #processed = "";
  #page: { readonly records: readonly T[]; readonly cursor: string; done: number } | undefined;
  #deliverUntil = -Infinity;
  #renewAt = Infinity;
  #stopping = false;

  /** The member ID, empty if there is no membership, and the cursor that is safe to commit. */
  get position(): { member: string; cursor: string } {
    return { member: this.#id, cursor: this.#processed };
  }

  /** Returns the next step, with at most `maxRecords` to deliver. */
  next(now: number, maxRecords: number): Step<T> {
    const page = this.#page;
    if (!page) return this.#stopping ? { kind: "stop" } : { kind: "poll", ...this.position };
    // After the lease, another member may own the ranges and be past these records.
    if (now >= this.#deliverUntil) return { kind: "heartbeat", member: this.#id };
    return { kind: "deliver", records: page.records.slice(page.done, page.done + maxRecords) };
  }

  /** Takes the response to a poll by `polledAs`. */
  acceptPage(polledAs: string, lease: Lease, records: readonly T[], cursor: string): void {
    if (polledAs !== this.#id) return; // the membership ended during the poll
    this.#id = lease.member;
    this.renew(lease);
    this.#page = { records, cursor, done: 0 };
    this.finish(0);
  }

  /** Marks the next `count` records as processed. */
  finish(count: number): void {
    const page = this.#page;
    if (!page) return; // the membership ended during the delivery
    page.done += count;
    if (page.done < page.records.length) return;
    this.#processed = page.cursor;
    this.#page = undefined;
  }

  renew({ member, sentAt, aliveMs }: Lease): void {
    // The second half is left for the last handler: one that blocks stops background heartbeats.
    const deliverUntil = sentAt + aliveMs / 2;
    if (member !== this.#id || deliverUntil <= this.#deliverUntil) return;
    this.#deliverUntil = deliverUntil;
    this.#renewAt = sentAt + aliveMs / 3;
  }

  /** Whether a background heartbeat is due. */
  needsHeartbeat(now: number): boolean {
    return now >= this.#renewAt;
  }

  /** Ends a membership and drops its page. Returns false if it had already ended. */
  lose(member: string): boolean {
    if (member === "" || member !== this.#id) return false;
    this.#id = this.#processed = "";
    this.#page = undefined;
    this.#deliverUntil = -Infinity;
    this.#renewAt = Infinity;
    return true;
  }

  /** Makes the member stop after the current page. */
  stop(): void {
    this.#stopping = true;
  }
}
