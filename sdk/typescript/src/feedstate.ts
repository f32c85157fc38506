/**
 * Decides what a feed requests and delivers next, and how long it waits after a failure. This is a
 * pure state machine.
 *
 * A feed that starts with its last records first searches backwards for them. It then follows the
 * topic. A page's records and its cursor are accepted in one step, and every stream starts at the
 * cursor of the last accepted page, so a broken stream neither skips nor repeats a record.
 */

/** The longest delay after a first failure. It doubles with each further one, up to the maximum. */
const firstDelayMs = 1000;
const maxDelayMs = 10_000;
const maxTimeoutFactor = 8;

export interface ReceivedPage<R, G> {
  readonly records: readonly R[];
  readonly gaps: readonly G[];
  /** The position after the records. */
  readonly cursor: string;
}

export interface Search {
  kind: "search";
  before: string;
  count: number;
}

export type Step<G> = Search | { kind: "follow"; cursor: string } | { kind: "deliver"; gaps: readonly G[] };

/** Why a call ended: its token expired, nothing arrived in time, or any other retryable error. */
export type Interruption = "expiry" | "silence" | "error";

export class FeedState<R, G> {
  #search: Search | undefined;
  /** What has been received, and not delivered yet. */
  #pending: { records: R[]; gaps: G[]; cursor: string } | undefined;
  /** The pending page still lacks the beginning of some keys. */
  #isPartial = false;
  #cursor: string;
  #failures = 0;
  #streamPages = 0;
  #timeoutFactor = 1;

  /** A cursor that is not empty overrides `last`. */
  constructor(cursor: string, last: number) {
    this.#cursor = cursor;
    if (cursor === "" && last > 0) this.#search = { kind: "search", before: "", count: last };
  }

  /** The position after the last page that has been delivered completely. */
  get cursor(): string {
    return this.#cursor;
  }

  /** Scales the time to wait for a page. It grows, so that a large page passes a slow link. */
  get timeoutFactor(): number {
    return this.#timeoutFactor;
  }

  next(): Step<G> {
    if (this.#search) return this.#search;
    if (this.#pending && this.#isPartial) return { kind: "follow", cursor: this.#pending.cursor };
    return this.#pending ? { kind: "deliver", gaps: this.#pending.gaps } : { kind: "follow", cursor: this.#cursor };
  }

  /** Accepts the response to a search step. `before` is absent if there are no older records. */
  acceptOlder(step: Search, page: ReceivedPage<R, G>, before: string | undefined): void {
    // Only the first response ends where the stream must begin.
    this.#pending ??= { records: [], gaps: [], cursor: page.cursor };
    this.#pending.records.unshift(...page.records);
    this.#pending.gaps.unshift(...page.gaps);
    const count = step.count - page.records.length;
    this.#search = before !== undefined && count > 0 ? { kind: "search", before, count } : undefined;
    this.#failures = 0;
  }

  /** Accepts the next page of the stream, in a follow step. A partial page is delivered with the next. */
  accept({ records, gaps, cursor }: ReceivedPage<R, G>, isPartial = false): void {
    const hasNews = records.length > 0 || gaps.length > 0 || cursor !== this.#cursor;
    if (hasNews || this.#pending) {
      const earlier = this.#pending ?? { records: [], gaps: [] };
      this.#pending = { records: [...earlier.records, ...records], gaps: [...earlier.gaps, ...gaps], cursor };
    }
    this.#isPartial = isPartial;
    // Every stream begins with a page, even if it fails immediately afterwards.
    if (++this.#streamPages > 1) this.#failures = 0;
    if (records.length === 0) this.#timeoutFactor = 1;
  }

  /** Ends a deliver step, whose gaps have been reported, and returns up to `limit` records. */
  take(limit: number): { records: R[]; cursor: string } {
    if (this.#pending) this.#pending.gaps = [];
    const records = this.#pending?.records.splice(0, limit) ?? [];
    // No cursor points into a page, so the cursor moves only with the page's last record.
    if (this.#pending?.records.length === 0) {
      this.#cursor = this.#pending.cursor;
      this.#pending = undefined;
    }
    return { records, cursor: this.#cursor };
  }

  /**
   * Notes that a call has failed, and returns the delay before the next one. `random`, from 0 to 1,
   * spreads the feeds of a failed broker over time.
   */
  interrupt(cause: Interruption, random: number): number {
    const earlier = this.#failures++;
    this.#streamPages = 0;
    this.#isPartial = false; // the missing keys may be unreadable for a long time
    if (cause === "silence") this.#timeoutFactor = Math.min(2 * this.#timeoutFactor, maxTimeoutFactor);
    if (cause === "expiry" && earlier === 0) return 0;
    return random * Math.min(firstDelayMs * 2 ** earlier, maxDelayMs);
  }
}
