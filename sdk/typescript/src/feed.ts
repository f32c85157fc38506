import { Code } from "@connectrpc/connect";
import { checkFunctions, checkName, checkOptions } from "./arguments.js";
import type { Connection } from "./connection.js";
import { type Page, startPosition } from "./consumer.js";
import { checkRange, invalid, MalachiError } from "./errors.js";
import { FeedState, type Interruption, type Search } from "./feedstate.js";
import { Matcher } from "./filter.js";
import { Encoding, type Gap, Gap_Kind } from "./gen/malachi/v1/common_pb.js";
import { maxCount, readLast } from "./lookup.js";
import type { PageOptions } from "./records.js";
import { subscribe } from "./subscription.js";
import type { ConsumerRecord, EncodedPage } from "./types.js";
import { type Abortable, sleep, throwIfAborted } from "./wait.js";

/** The interval at which a broker sends heartbeats by default. */
const heartbeatMs = 10_000;

export type FeedStatus = "connected" | "reconnecting";

export interface FeedOptions extends Pick<PageOptions, "decode">, Abortable {
  /** Follow the records with this key. Set either this or `keyPrefix`. */
  key?: Uint8Array | string | undefined;
  /** Follow the records whose key starts with this prefix. */
  keyPrefix?: Uint8Array | string | undefined;
  /** Start with this many of the newest records, from 0 to 1,000. The default is all records. */
  last?: number | undefined;
  /** A saved cursor of a feed with the same key or prefix. If it is not empty, it overrides `last`. */
  cursor?: string | null | undefined;
  /** Called for each gap, before the records after it. By default, a gap causes a warning. */
  onGap?: (gap: Gap) => void;
  /** Called when the feed connects, and with the cause when it starts to reconnect. */
  onStatus?: (status: FeedStatus, cause?: MalachiError) => void;
}

/**
 * The records of one key or key prefix, in order per key. It delivers each record once, also across
 * consecutive loops, and retries temporary errors until its signal is aborted.
 */
export class Feed implements AsyncIterable<ConsumerRecord> {
  readonly #connection: Connection;
  readonly #topic: string;
  readonly #options: FeedOptions;
  readonly #matcher: Matcher;
  readonly #state: FeedState<ConsumerRecord, Gap>;
  #stream: ReturnType<typeof subscribe> | undefined;
  #isReading = false;
  #status: FeedStatus | undefined;
  #statusSince = 0;

  /** @internal */
  constructor(connection: Connection, topic: string, options: FeedOptions) {
    const { key, keyPrefix, cursor, last = 0 } = checkOptions(options);
    checkFunctions(options, "onGap", "onStatus");
    if ((key === undefined) === (keyPrefix === undefined)) {
      throw invalid("a feed needs either key or keyPrefix: set one, or read the whole topic with a Consumer");
    }
    this.#connection = connection;
    this.#topic = checkName("topic", topic);
    this.#options = { ...options };
    this.#matcher = new Matcher({ key, keyPrefix });
    this.#state = new FeedState(checkName("cursor", cursor ?? ""), checkRange("last", last, 0, maxCount));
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

  /** Yields whole pages. The records of `last` are the first page, even if there are none. */
  pages(): AsyncGenerator<Page, void> {
    return this.#read(Infinity);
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
    const request = { ...this.#selection, before: step.before, count: step.count };
    const options = { signal: this.#options.signal, attemptMs: this.#timeoutMs, retryMs: 0 };
    try {
      const { message: page } = await this.#connection.unary(readLast, request, options);
      if (page.hasOlder && page.startCursor === step.before) {
        throw new MalachiError(Code.Unavailable, "the search for the last records has made no progress");
      }
      this.#state.acceptOlder(step, this.#open(page), page.hasOlder ? page.startCursor : undefined);
    } catch (error) {
      await this.#recover(error, false);
    }
  }

  /** Waits for one page. It opens a stream at the cursor unless one is open. */
  async #follow(cursor: string): Promise<void> {
    const { last, signal } = this.#options;
    const wasOpen = this.#stream !== undefined;
    if (!this.#stream) {
      const position = cursor ? { cursor } : { start: startPosition(last === 0 ? "latest" : "earliest") };
      this.#stream = subscribe(this.#connection, { ...this.#selection, ...position }, () => this.#timeoutMs, signal);
    }
    try {
      const { value: page } = await this.#stream.next();
      if (page) this.#state.accept(this.#open(page));
    } catch (error) {
      await this.#stream.return(undefined);
      this.#stream = undefined;
      return this.#recover(error, wasOpen);
    }
    this.#setStatus("connected");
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

  get #selection() {
    const { key, decode = false } = this.#options;
    const filter = this.#matcher.message;
    return { topic: this.#topic, filter, decode, encoding: Encoding.DATA, keyCursor: key !== undefined };
  }

  get #timeoutMs(): number {
    return (heartbeatMs + this.#connection.requestTimeoutMs) * this.#state.timeoutFactor;
  }

  #open(page: EncodedPage) {
    const gaps: Gap[] = [];
    const options = { decode: this.#options.decode ?? false, onGap: (gap: Gap) => gaps.push(gap) };
    return { records: this.#matcher.openPage(page, options, this.#connection.logger), gaps, cursor: page.cursor };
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
