import { Code } from "@connectrpc/connect";
import { checkFunctions, checkName, checkOptions } from "./arguments.js";
import type { Connection } from "./connection.js";
import { type Page, startPosition } from "./consumer.js";
import { checkRange, invalid, MalachiError } from "./errors.js";
import { FeedState, type Interruption, type Search } from "./feedstate.js";
import { copyBytes, encodeFilter } from "./filter.js";
import { Encoding, type Gap, Gap_Kind, Reason } from "./gen/malachi/v1/common_pb.js";
import type { Filter as FilterMessage } from "./gen/malachi/v1/fetch_pb.js";
import { maxCount, readLast } from "./lookup.js";
import { Older, type OlderPage } from "./older.js";
import { openPage, type PageOptions } from "./records.js";
import { type StreamPage, type StreamRequest, subscribe } from "./subscription.js";
import type { ConsumerRecord, EncodedPage } from "./types.js";
import { type Abortable, sleep, throwIfAborted } from "./wait.js";

/** The interval at which a broker sends heartbeats by default. */
const heartbeatMs = 10_000;
const maxKeys = 64;
/** Spreads the feeds whose cursors are refused together. */
const restartDelayMs = 1000;
const cursorRefusals = [Reason.INVALID_CURSOR, Reason.UNKNOWN_RANGE, Reason.BEYOND_END];

export type FeedStatus = "connected" | "reconnecting";

export interface FeedOptions extends Pick<PageOptions, "decode">, Abortable {
  /** Follow the records with this key. Set one of this, `keys` and `keyPrefix`. */
  key?: Uint8Array | string | undefined;
  /** Follow up to 64 different keys on one stream. */
  keys?: readonly (Uint8Array | string)[] | undefined;
  /** Follow the records whose key starts with this prefix. */
  keyPrefix?: Uint8Array | string | undefined;
  /** Start with this many of the newest records of each key or of the prefix, from 0 to 1,000. The default is all records. */
  last?: number | undefined;
  /**
   * A saved cursor of a feed with the same key or prefix. If it is not empty, it overrides `last`.
   * With `keys`, it can be of other keys: `last` then applies to the keys that it lacks.
   */
  cursor?: string | null | undefined;
  /** Called for each gap, before the records after it. By default, a gap causes a warning. */
  onGap?: (gap: Gap) => void;
  /** Called when the feed connects, and with the cause when it starts to reconnect. */
  onStatus?: (status: FeedStatus, cause?: MalachiError) => void;
  /**
   * Called if the broker refuses the cursor, as after its topic was deleted and created again.
   * Discard what the earlier records have built: the feed then begins again as if it had no cursor.
   * Without this function, the loop throws.
   */
  onRefusedCursor?: (cause: MalachiError) => void;
}

/**
 * The records of some keys or of a key prefix, in order per key. It delivers each record once, also across
 * consecutive loops, and retries temporary errors until its signal is aborted.
 */
export class Feed implements AsyncIterable<ConsumerRecord> {
  readonly #connection: Connection;
  readonly #topic: string;
  readonly #options: FeedOptions;
  /** One for each key, or for the prefix. */
  readonly #filters: FilterMessage[];
  #state!: FeedState<ConsumerRecord, Gap>;
  /** By the index of a filter, once its records have begun. */
  readonly #older = new Map<number, Older>();
  #stream: ReturnType<typeof subscribe> | undefined;
  #isReading = false;
  #status: FeedStatus | undefined;
  #statusSince = 0;

  /** @internal */
  constructor(connection: Connection, topic: string, options: FeedOptions) {
    const { key, keys, keyPrefix, cursor, last = 0 } = checkOptions(options);
    checkFunctions(options, "onGap", "onStatus", "onRefusedCursor");
    if ([key, keys, keyPrefix].filter((each) => each !== undefined).length !== 1) {
      throw invalid("a feed needs one of key, keys and keyPrefix: set one, or read the whole topic with a Consumer");
    }
    if (keys !== undefined) {
      if (!Array.isArray(keys)) throw invalid("keys is not a list: use an array of strings or of Uint8Array");
      checkRange("the number of keys", keys.length, 1, maxKeys);
    }
    checkRange("last", last, 0, maxCount);
    this.#connection = connection;
    this.#topic = checkName("topic", topic);
    this.#options = { ...options };
    this.#filters = options.keys?.map((each) => encodeFilter({ key: copyBytes("keys", each) })) ?? [
      encodeFilter({ key, keyPrefix }),
    ];
    this.#begin(checkName("cursor", cursor ?? ""));
  }

  #begin(cursor: string): void {
    const { keys, last } = this.#options;
    // With keys, the broker searches for the last records, and says where each key begins.
    this.#state = new FeedState(cursor, keys ? 0 : (last ?? 0));
    this.#older.clear();
    if (!keys && (cursor !== "" || last === undefined)) this.#older.set(0, new Older(cursor));
  }

  /**
   * The position after the last page whose records have all been delivered. A new feed that starts
   * there repeats a partly delivered page. To avoid that, save the cursors of {@link pages}.
   */
  get cursor(): string {
    return this.#state.cursor;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<ConsumerRecord, void> {
    for await (const page of this.#read(1)) yield* page.records;
  }

  /**
   * Yields whole pages. The records of `last` are the first page, even if there are none. With `keys`,
   * they come in later pages if a key is added to a cursor, or its search is long or interrupted.
   */
  pages(): AsyncGenerator<Page, void> {
    return this.#read(Infinity);
  }

  /**
   * Returns up to `count` records from before the feed's first record, oldest first. Each further
   * call goes further back, and fewer records mean that there are no more. A feed with `keys` needs
   * one of them. Call it after the feed's first page.
   */
  async older(count: number, key?: Uint8Array | string): Promise<ConsumerRecord[]> {
    checkRange("count", count, 1, maxCount);
    const index = this.#findKey(key);
    const older = this.#older.get(index);
    if (!older) throw invalid("the feed has not begun yet: call older after its first page");
    return older.take(count, async (before, count): Promise<OlderPage> => {
      const request = { ...this.#select(index), before, count };
      const { message: page } = await this.#connection.unary(readLast, request, { signal: this.#options.signal });
      const { records, gaps } = this.#open(page);
      for (const gap of gaps) this.#reportGap(gap);
      return { records, before: page.hasOlder ? page.startCursor : "" };
    });
  }

  #findKey(key: Uint8Array | string | undefined): number {
    if (key === undefined && this.#filters.length === 1) return 0;
    const wanted = key === undefined ? key : copyBytes("key", key).join();
    const index = this.#filters.findIndex((filter) => {
      const form = filter.key?.form;
      return form?.case === "data" && form.value.join() === wanted;
    });
    if (index < 0) throw invalid("older needs one of the feed's keys: pass it as the second argument");
    return index;
  }

  async *#read(limit: number): AsyncGenerator<Page, void> {
    if (this.#isReading) throw invalid("another loop is reading this feed: end that loop, or create a second feed");
    this.#isReading = true;
    try {
      for (;;) {
        throwIfAborted(this.#options.signal);
        const step = this.#state.next();
        if (step.kind === "search") await this.#search(step);
        else if (step.kind === "follow") await this.#follow(step.cursor);
        else {
          // The gaps are reported first, so that no record is consumed if `onGap` throws.
          for (const gap of step.gaps) this.#reportGap(gap);
          yield this.#state.take(limit);
        }
      }
    } finally {
      await this.#stream?.return(undefined);
      this.#stream = undefined;
      this.#status = undefined;
      this.#isReading = false;
    }
  }

  async #search(step: Search): Promise<void> {
    const request = { ...this.#select(0), before: step.before, count: step.count };
    const options = { signal: this.#options.signal, attemptMs: this.#timeoutMs, retryMs: 0 };
    try {
      const { message: page } = await this.#connection.unary(readLast, request, options);
      if (page.hasOlder && page.startCursor === step.before) {
        throw new MalachiError(Code.Unavailable, "the search for the last records has made no progress");
      }
      this.#state.acceptOlder(step, this.#open(page), page.hasOlder ? page.startCursor : undefined);
      if (this.#state.next().kind !== "search") this.#older.set(0, new Older(page.hasOlder ? page.startCursor : ""));
    } catch (error) {
      await this.#recover(error, false);
    }
  }

  /** Waits for one page. It opens a stream at the cursor unless one is open. */
  async #follow(cursor: string): Promise<void> {
    const wasOpen = this.#stream !== undefined;
    this.#stream ??= subscribe(this.#connection, this.#describe(cursor), () => this.#timeoutMs, this.#options.signal);
    try {
      const { value } = await this.#stream.next();
      if (value) this.#accept(value);
    } catch (error) {
      await this.#stream.return(undefined);
      this.#stream = undefined;
      const { onRefusedCursor } = this.#options;
      if (onRefusedCursor && cursor !== "" && error instanceof MalachiError && cursorRefusals.includes(error.reason)) {
        onRefusedCursor(error);
        this.#begin("");
        return sleep(Math.random() * restartDelayMs, this.#options.signal);
      }
      return this.#recover(error, wasOpen);
    }
    this.#setStatus("connected");
  }

  #describe(cursor: string): StreamRequest {
    const { keys, last, decode = false } = this.#options;
    const start = startPosition(last === 0 ? "latest" : "earliest");
    if (!keys) return { ...this.#select(0), ...(cursor ? { cursor } : { start }) };
    const payloads = this.#filters.flatMap(({ key }) => key ?? []);
    const request = { topic: this.#topic, keys: payloads, cursor, decode, encoding: Encoding.DATA };
    return last ? { ...request, last } : { ...request, start };
  }

  #accept({ page, starts = [] }: StreamPage): void {
    const opened = this.#open(page);
    // After a reconnection, the starts are later than those of the first stream.
    for (const { index, before } of starts) {
      if (!this.#older.has(index)) this.#older.set(index, new Older(before));
    }
    if (!this.#options.keys && !this.#older.has(0)) this.#older.set(0, new Older(page.cursor, opened.records));
    // A key that is added later does not hold up those that continue.
    this.#state.accept(opened, this.cursor === "" && this.#older.size < this.#filters.length);
  }

  /** Waits until the next attempt is due, or throws the error if it is final. */
  async #recover(error: unknown, wasOpen: boolean): Promise<void> {
    if (!(error instanceof MalachiError)) throw error;
    let cause: Interruption = error.code === Code.DeadlineExceeded ? "silence" : "error";
    // The next call gets a new token. If that call is refused too, the error is final.
    if (wasOpen && error.code === Code.Unauthenticated) cause = "expiry";
    else if (!error.temporary) throw error;
    else {
      this.#setStatus("reconnecting", error);
      this.#connection.reportRetry("a feed", this.#statusSince, error);
    }
    await sleep(error.retryDelayMs + this.#state.interrupt(cause, Math.random()), this.#options.signal);
  }

  /** Returns the fields of a request for one filter. */
  #select(index: number) {
    const { keyPrefix, decode = false } = this.#options;
    const filter = this.#filters[index] ?? {};
    return { topic: this.#topic, filter, decode, encoding: Encoding.DATA, keyCursor: keyPrefix === undefined };
  }

  get #timeoutMs(): number {
    return (heartbeatMs + this.#connection.requestTimeoutMs) * this.#state.timeoutFactor;
  }

  #open(page: EncodedPage) {
    const gaps: Gap[] = [];
    const records = openPage(page, { onGap: (gap) => gaps.push(gap) }, this.#connection.logger);
    return { records, gaps, cursor: page.cursor };
  }

  #reportGap(gap: Gap): void {
    if (this.#options.onGap) this.#options.onGap(gap);
    else this.#connection.logger.warn(`a feed of ${this.#topic} may have missed records: ${Gap_Kind[gap.kind]}`);
  }

  #setStatus(status: FeedStatus, cause?: MalachiError): void {
    if (status === this.#status) return;
    this.#status = status;
    this.#statusSince = performance.now();
    this.#options.onStatus?.(status, cause);
  }
}
