import { create } from "@bufbuild/protobuf";
import { timestampFromMs } from "@bufbuild/protobuf/wkt";
import { Code } from "@connectrpc/connect";
import { checkName, toMilliseconds } from "./arguments.js";
import { type Affinity, type BaseClient, type CallOptions, type Connection, connectionOf } from "./connection.js";
import { hasRecords, withEncodedRecords } from "./decoder.js";
import { invalid, MalachiError } from "./errors.js";
import { encodeFilter, type Filter } from "./filter.js";
import { Encoding } from "./gen/malachi/v1/common_pb.js";
import {
  type FetchResponse,
  FetchService,
  type Filter as FilterMessage,
  type StartPosition,
  StartPositionSchema,
} from "./gen/malachi/v1/fetch_pb.js";
import { checkPageOptions, openPage, type PageOptions } from "./records.js";
import type { ConsumerRecord } from "./types.js";
import { type Abortable, backoffMs, follow, nextTurn, sleep, throwIfAborted } from "./wait.js";

/** The long poll is short because a hung broker is noticed only once a poll is overdue. */
export const pollWaitMs = 4000;

/** The oldest retained record, new records only, or an append time. */
export type Start = "earliest" | "latest" | Date;

export interface ConsumerOptions extends PageOptions, Abortable {
  /** The start position. The default is `earliest`. */
  from?: Start;
  /** A saved cursor. If it is not empty, it overrides `from`. */
  cursor?: string | undefined;
  /** End the iteration after the records that were acknowledged before it began. */
  exitAtEnd?: boolean;
  /** Read only the matching records. Resume from a cursor with the same filter. */
  filter?: Filter | undefined;
}

export type HistoryOptions = Omit<ConsumerOptions, "exitAtEnd" | "filter">;

export interface Page {
  /** With a filter, this is empty if the cursor has only passed other records. */
  readonly records: readonly ConsumerRecord[];
  /** The position after these records. */
  readonly cursor: string;
}

/** Reads a whole topic, in order per key. It resumes automatically after failures. */
export class Consumer implements AsyncIterable<ConsumerRecord> {
  readonly #connection: Connection;
  readonly #topic: string;
  readonly #options: ConsumerOptions;
  readonly #start: StartPosition;
  readonly #filter: FilterMessage | undefined;
  readonly #fetchMethod = withEncodedRecords(FetchService.method.fetch);
  readonly #affinity: Affinity = {};
  readonly #hintSeed = Math.floor(Math.random() * 2 ** 32);
  #cursor: string;
  #ready: Promise<void> | undefined;
  #hasWarnedOfUndecoded = false;

  constructor(client: BaseClient, topic: string, options: ConsumerOptions = {}) {
    this.#connection = connectionOf(client);
    this.#topic = checkName("topic", topic);
    this.#options = checkPageOptions(options);
    this.#start = startPosition(options.from);
    this.#filter = options.filter === undefined ? undefined : encodeFilter(options.filter);
    this.#cursor = checkName("cursor", options.cursor ?? "");
  }

  /**
   * The position after the last page that the loop has finished. A consumer that starts there, or
   * another loop over this one, skips nothing but repeats a partly read page.
   */
  get cursor(): string {
    return this.#cursor;
  }

  /** Resolves the start position now, so that `latest` includes every record that is sent later. */
  ready(): Promise<void> {
    this.#ready ??= this.#resolve(this.#cursor ? { cursor: this.#cursor } : { start: this.#start }).then(
      (cursor) => void (this.#cursor = cursor),
      (error: unknown) => {
        this.#ready = undefined;
        throw error;
      },
    );
    return this.#ready;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<ConsumerRecord, void> {
    for await (const page of this.pages()) {
      for (const record of page.records) {
        yield record;
        throwIfAborted(this.#options.signal);
      }
    }
  }

  /** Yields whole pages. Save a page's cursor with its results to process it exactly once. */
  async *pages(): AsyncGenerator<Page, void> {
    const { signal, exitAtEnd } = this.#options;
    await this.ready(); // a retry from `latest` would skip records
    const end = exitAtEnd ? await this.#resolve({ start: startPosition("latest") }) : "";
    const [fetching, unlisten] = follow(signal);
    try {
      for (let ahead: Promise<FetchResponse | undefined> | undefined; ;) {
        const page = await this.#fetch(this.#cursor, end, ahead);
        const last = exitAtEnd && page.atTail && !hasRecords(page);
        if (page.server) this.#connection.move(this.#affinity, page.server, fetching.signal);
        // The next page arrives while the loop works on this one. It gets a single attempt, so that
        // a slow loop does not use up the time for retries.
        if (!last)
          ahead = this.#request(page.cursor, end, { signal: fetching.signal, retryMs: 0 }).catch(() => undefined);
        await nextTurn(); // sends that request, even if the loop's body never waits for I/O
        throwIfAborted(signal);
        this.#warnOfUndecoded(page);
        const records = openPage(page, this.#options, this.#connection.logger);
        // If matches are rare, a saved cursor would otherwise fall behind the topic's retention.
        if (records.length > 0 || (this.#filter && page.cursor !== this.#cursor))
          yield { records, cursor: page.cursor };
        throwIfAborted(signal); // the abort may have interrupted the loop's body
        this.#cursor = page.cursor;
        if (last) return;
      }
    } finally {
      unlisten();
      fetching.abort();
    }
  }

  #warnOfUndecoded({ decoding }: FetchResponse): void {
    if (!decoding?.failed || !this.#filter?.contains || this.#hasWarnedOfUndecoded) return;
    this.#hasWarnedOfUndecoded = true;
    this.#connection.logger.warn(`the search can miss records that cannot be decoded: ${decoding.reason}`);
  }

  async #resolve(position: { cursor: string } | { start: StartPosition }): Promise<string> {
    const request = { topic: this.#topic, ...position };
    const options = { signal: this.#options.signal };
    return (await this.#connection.unary(FetchService.method.getCursor, request, options)).message.cursor;
  }

  /** Fetches a page. With an end, it repeats until there is progress or the end is confirmed. */
  async #fetch(cursor: string, end: string, ahead?: Promise<FetchResponse | undefined>): Promise<FetchResponse> {
    const { signal } = this.#options;
    const deadline = performance.now() + this.#connection.retryTimeoutMs;
    let page = (await ahead) ?? (await this.#request(cursor, end, { signal }));
    for (let failures = 1; end && !page.atTail && page.cursor === cursor; failures++) {
      if (performance.now() >= deadline) {
        throw new MalachiError(Code.Unavailable, "no broker could confirm the end of the topic");
      }
      await sleep(backoffMs(failures), signal);
      page = await this.#request(cursor, end, { signal });
    }
    return page;
  }

  async #request(cursor: string, end: string, options: CallOptions): Promise<FetchResponse> {
    const { maxRecords = 0, maxBytes = 0, failOnGap = false, decode = false } = this.#options;
    const waitMs = end ? 0 : pollWaitMs;
    const position = { topic: this.#topic, cursor, end, wantAtTail: end !== "", filter: this.#filter };
    const fields = { maxRecords, maxBytes, failOnGap, decode, waitMs, encoding: Encoding.DATA };
    const request = { ...position, ...fields, hintSeed: this.#hintSeed };
    const attemptMs = this.#connection.requestTimeoutMs + waitMs;
    const call = { ...options, attemptMs, affinity: this.#affinity };
    return (await this.#connection.unary(this.#fetchMethod, request, call)).message;
  }
}

export function startPosition(from: Start = "earliest"): StartPosition {
  if (from === "earliest" || from === "latest") return create(StartPositionSchema, { at: { case: from, value: true } });
  const ms = toMilliseconds(from);
  if (Number.isNaN(ms)) {
    throw invalid(`from is ${String(from)}: use "earliest", "latest" or a Date, or pass a cursor as cursor`);
  }
  return create(StartPositionSchema, { at: { case: "time", value: timestampFromMs(ms) } });
}
