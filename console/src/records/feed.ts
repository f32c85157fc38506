import { timestampDate, timestampFromDate } from "@bufbuild/protobuf/wkt";
import { Consumer, type ConsumerRecord, type Gap, MalachiError } from "@malachilog/client";
import { Encoding, type Payload } from "@malachilog/client/v1/common_pb";
import type { FetchedRecord } from "@malachilog/client/v1/fetch_pb";
import { fetcher, patientClient } from "../api/client";
import { lenient } from "./payload";

/** What the page keeps in memory. */
export const maxRows = 5000;
const maxBytes = 32 << 20;
/** One request for older records ends when it has found enough, or has searched this much. */
const [wantedRows, wantedBytes, searchRecords, searchBytes] = [100, 8 << 20, 20_000, 64 << 20];
const tailPage = { maxRecords: 2000, maxBytes: 2 << 20 };
/** The tail reads at most this often while it keeps up, which also limits rendering. */
const tailIntervalMs = 200;
/** After this long with only full pages, the tail skips to the end of the topic. */
const maxBehindMs = 5000;
const retryMs = 2000;

export interface Query {
  topic: string;
  /** Show records up to this append time instead of the newest. */
  until: Date | undefined;
  /** Case-insensitive parts of the key, and of the key, value or headers. */
  key: string;
  text: string;
}

export interface Row extends ConsumerRecord {
  /** Unique in a feed. IDs are not: some producers' retries can store a record twice. */
  serial: number;
  bytes: number;
}

export interface FeedState {
  /** Newest first. */
  rows: readonly Row[];
  loading: boolean;
  error?: unknown;
  hasOlder: boolean;
  searched: number;
  /** Rows that were discarded to bound the memory, at the older and the newer end. */
  droppedOlder: number;
  droppedNewer: number;
  /** The tail could not keep up, and left out an unknown number of records. */
  skippedAhead: boolean;
  /** Places where records no longer exist. */
  gaps: number;
}

/** A bounded window on a topic's records, which grows backwards on request and forwards while live. */
export class Feed {
  state: FeedState = {
    rows: [],
    loading: true,
    hasOlder: false,
    searched: 0,
    droppedOlder: 0,
    droppedNewer: 0,
    skippedAhead: false,
    gaps: 0,
  };
  readonly #query: Query;
  readonly #signal: AbortSignal;
  readonly #onChange: (state: FeedState) => void;
  #serial = 0;
  /** The cursors before the oldest and after the newest record that was read. */
  #start: string | undefined;
  #end: string | undefined;
  /** Reads are queued, so that a tail starts where the first page ends. */
  #reading = Promise.resolve();

  constructor(query: Query, signal: AbortSignal, onChange: (state: FeedState) => void) {
    this.#query = { ...query, key: query.key.toLowerCase(), text: query.text.toLowerCase() };
    this.#signal = signal;
    this.#onChange = onChange;
  }

  loadOlder(): void {
    this.#update({ loading: true, error: undefined });
    this.#enqueue(this.#signal, () => this.#retryOlder().finally(() => this.#update({ loading: false })));
  }

  /** Adds new records until the signal is aborted. A later call continues where this one stopped. */
  tail(signal: AbortSignal): void {
    this.#enqueue(signal, () => this.#follow(AbortSignal.any([signal, this.#signal])));
  }

  #enqueue(signal: AbortSignal, read: () => Promise<void>): void {
    this.#reading = this.#reading.then(read).catch((error: unknown) => {
      if (!signal.aborted) this.#update({ error });
    });
  }

  /** Shows a temporary failure, and reads on when it has passed. */
  async #retryOlder(): Promise<void> {
    for (;;) {
      try {
        await this.#readOlder();
        return;
      } catch (error) {
        if (!(error instanceof MalachiError && error.temporary)) throw error;
        this.#update({ error });
        await new Promise((resolve) => setTimeout(resolve, retryMs));
      }
    }
  }

  async #readOlder(): Promise<void> {
    const { topic, until, key, text } = this.#query;
    const options = { signal: this.#signal };
    if (until && this.#start === undefined) {
      const time = timestampFromDate(new Date(until.getTime() + 1000)); // includes that second
      this.#start = (await fetcher.getCursor({ topic, start: { at: { case: "time", value: time } } }, options)).cursor;
    }
    const found: Row[] = [];
    const read = { records: 0, bytes: 0, calls: 0 };
    const isEnough = (): boolean =>
      found.length >= wantedRows ||
      sizeOf(found) >= wantedBytes ||
      read.records >= searchRecords ||
      read.bytes >= searchBytes ||
      read.calls >= 100;
    do {
      const request = { topic, before: this.#start, count: key || text ? 1000 : wantedRows, encoding: Encoding.DATA };
      const page = await fetcher.readLast(request, options);
      [this.#start, this.#end] = [page.startCursor, this.#end ?? page.cursor];
      const records = page.records.map(decodeRecord);
      const matches = this.#select(records, page.gaps);
      found.push(...matches);
      read.records += records.length;
      read.bytes += records.reduce((sum, r) => sum + r.value.length, 0);
      read.calls++;
      const all = [...this.state.rows, ...matches];
      const rows = fit(all.toReversed()).reverse();
      const droppedNewer = this.state.droppedNewer + all.length - rows.length;
      this.#update({ rows, hasOlder: page.hasOlder, droppedNewer, error: undefined });
    } while (this.state.hasOlder && !isEnough());
  }

  async #follow(signal: AbortSignal): Promise<void> {
    if (this.#end === undefined && !this.state.skippedAhead) return; // the first page failed, and its error stays
    if (this.state.droppedNewer > 0) this.#update({ rows: [], droppedNewer: 0, hasOlder: false }); // no hole in the list
    for (;;) {
      const onGap = (): void => this.#update({ gaps: this.state.gaps + 1 });
      const consumer = new Consumer(patientClient, this.#query.topic, {
        ...tailPage,
        from: "latest",
        cursor: this.#end,
        signal,
        onGap,
      });
      let behindSince: number | undefined;
      for await (const { records, cursor } of consumer.pages()) {
        this.#end = cursor;
        // A page has no order between keys. The sort is stable, so it keeps the order of each key.
        const inOrder = records.toSorted((a, b) => a.appendTime.getTime() - b.appendTime.getTime());
        const all = [...this.#select(inOrder, []), ...this.state.rows];
        const rows = fit(all);
        const droppedOlder = this.state.droppedOlder + all.length - rows.length;
        this.#update({ rows, droppedOlder, hasOlder: this.state.hasOlder && droppedOlder === 0, error: undefined });
        const bytes = records.reduce((sum, r) => sum + r.value.length, 0);
        const isFull = records.length >= tailPage.maxRecords || bytes >= tailPage.maxBytes / 2;
        behindSince = isFull ? (behindSince ?? performance.now()) : undefined;
        if (
          behindSince !== undefined &&
          performance.now() - behindSince > maxBehindMs &&
          (await this.#isFarBehind(inOrder, signal))
        )
          break;
        await new Promise((resolve) => setTimeout(resolve, isFull ? 0 : tailIntervalMs));
      }
      this.#end = undefined;
      this.#update({ skippedAhead: true });
    }
  }

  /** Compares append times with each other, because the browser's clock may be wrong. */
  async #isFarBehind(page: readonly ConsumerRecord[], signal: AbortSignal): Promise<boolean> {
    const request = { topic: this.#query.topic, count: 1, maxValueBytes: 1 };
    const newest = (await fetcher.readLast(request, { signal }).catch(() => undefined))?.records[0]?.appendTime;
    return (
      newest !== undefined && timestampDate(newest).getTime() - (page.at(-1)?.appendTime.getTime() ?? 0) > maxBehindMs
    );
  }

  /** Filters records, and returns them newest first. */
  #select(records: readonly ConsumerRecord[], gaps: readonly Gap[]): Row[] {
    const { key, text } = this.#query;
    const has = (bytes: Uint8Array | undefined, part: string): boolean =>
      lenient.decode(bytes).toLowerCase().includes(part);
    const hasText = (r: ConsumerRecord): boolean =>
      has(r.value, text) ||
      has(r.key, text) ||
      r.headers.some((h) => h.key.toLowerCase().includes(text) || has(h.value, text));
    const matches = records.filter((r) => (!key || has(r.key, key)) && (!text || hasText(r)));
    this.state = { ...this.state, searched: this.state.searched + records.length, gaps: this.state.gaps + gaps.length };
    return matches.reverse().map((r) => toRow(r, this.#serial++, matches.length < records.length));
  }

  #update(change: Partial<FeedState>): void {
    this.state = { ...this.state, ...change };
    if (!this.#signal.aborted) this.#onChange(this.state);
  }
}

/** A record's arrays are views of its page, so a few matches would keep whole pages in memory. */
function toRow(record: ConsumerRecord, serial: number, copy: boolean): Row {
  const { key, value, headers } = record;
  const bytes = headers.reduce(
    (sum, h) => sum + h.key.length + h.value.length + 100,
    value.length + (key?.length ?? 0),
  );
  if (!copy) return { ...record, serial, bytes };
  const copied = headers.map((h) => ({ key: h.key, value: h.value.slice() }));
  return { ...record, key: key?.slice(), value: value.slice(), headers: copied, serial, bytes };
}

function sizeOf(rows: readonly Row[]): number {
  return rows.reduce((sum, row) => sum + row.bytes, 0);
}

/** Returns the first rows that fit in memory. */
function fit(rows: Row[]): Row[] {
  let bytes = 0;
  const over = rows.findIndex((row, i) => (bytes += row.bytes) > maxBytes || i === maxRows);
  return over < 0 ? rows : rows.slice(0, over);
}

function decodeRecord(r: FetchedRecord): ConsumerRecord {
  const bytes = (p: Payload | undefined): Uint8Array | undefined =>
    p?.form.case === "data" ? p.form.value : undefined;
  return {
    id: r.id,
    key: bytes(r.key),
    value: bytes(r.value) ?? new Uint8Array(),
    headers: r.headers.map((h) => ({ key: h.key, value: bytes(h.value) ?? new Uint8Array() })),
    time: r.time ? timestampDate(r.time) : new Date(0),
    appendTime: r.appendTime ? timestampDate(r.appendTime) : new Date(0),
  };
}
