import { timestampDate } from "@bufbuild/protobuf/wkt";
import { type ConsumerRecord, FetchService, MalachiError } from "@malachilog/client";
import { Encoding, Gap_Kind } from "@malachilog/client/v1/common_pb";
import type { FetchResponse, Filter, ReadLastResponse } from "@malachilog/client/v1/fetch_pb";
import { fetcher, patientClient } from "../api/client";
import { dropErased } from "./erasures";
import type { Search } from "./filter";
import { hasEncodedKeys } from "./keys";
import { convertRecord, findTimestamp, getCursor, readBetween, sleep, type ShownRecord } from "./read";

/** What the page keeps in memory. */
export const maxRows = 5000;
const maxBytes = 32 << 20;
/** A request for more records ends when it has found this much. */
const [wantedRows, wantedBytes] = [100, 8 << 20];
/** The page size of a download, and once the browser has had to discard records that do not match. */
const siftedRecords = 1000;
const tailPage = { maxRecords: 2000, maxBytes: 2 << 20, waitMs: 2000, encoding: Encoding.DATA, decode: true };
/** The tail reads at most this often while it keeps up, which also limits rendering. */
const tailIntervalMs = 200;
/** After this long with only full pages, the tail skips to the end of the topic. */
const maxBehindMs = 5000;
const retryMs = 2000;

export interface Query {
  topic: string;
  forwards: boolean;
  /** The append time at which to start, instead of an end of the topic. */
  time: Date | undefined;
  /** `time` refers to the records' own timestamps instead. */
  byTimestamp?: boolean;
  /** The PARTITION@OFFSET at which to start instead. It needs `forwards`, and selects that partition. */
  position: string | undefined;
  search: Search | undefined;
  /** The result of `useErasureStamp`. Rows that were read under another one may be erased. */
  erasureStamp: string;
}

export interface Row extends ShownRecord {
  /** Unique in a feed. IDs are not: some producers' retries can store a record twice. */
  serial: number;
  bytes: number;
}

export interface FeedState {
  /** In the direction of the query. */
  rows: readonly Row[];
  loading: boolean;
  error?: unknown;
  /** The broker has confirmed that there is nothing more in the direction of the query. */
  complete: boolean;
  scannedBytes: number;
  /** The append time that a backward search has reached. */
  scannedTo?: Date | undefined;
  /** Rows that were discarded to bound the memory, at the older and the newer end. */
  droppedOlder: number;
  droppedNewer: number;
  /** The tail could not keep up, and left out an unknown number of records. */
  skippedAhead: boolean;
  /** Places where records no longer exist. */
  gaps: number;
  /** One of those places had records that were declared lost. */
  hasLoss?: boolean;
  /** Records that a search had to decode but could not, and the reason for the first. */
  undecoded: number;
  undecodedReason?: string | undefined;
  /** The search compares decoded keys. */
  decodesKeys?: boolean;
  /** Why the search may miss records of its key. */
  keyWarning?: string;
}

export const initialState: FeedState = {
  rows: [],
  loading: true,
  complete: false,
  scannedBytes: 0,
  droppedOlder: 0,
  droppedNewer: 0,
  skippedAhead: false,
  gaps: 0,
  undecoded: 0,
};

/** A bounded window on a topic's records, which grows on request, and at the newer end while live. */
export class Feed {
  state = initialState;
  readonly #query: Query;
  readonly #signal: AbortSignal;
  readonly #onChange: (state: FeedState) => void;
  #filter: Filter | undefined;
  #serial = 0;
  #pageRecords = wantedRows;
  /** The cursors before the oldest and after the newest record that was read. */
  #start: string | undefined;
  #end: string | undefined;
  /** Reads are queued, so that a tail starts where the first page ends. */
  #reading = Promise.resolve();
  #loading = new AbortController();
  #tailing: AbortSignal | undefined;

  constructor(query: Query, signal: AbortSignal, onChange: (state: FeedState) => void) {
    this.#query = query;
    this.#signal = signal;
    this.#onChange = onChange;
  }

  /** Reads until it has enough rows, reaches an end of the topic, or is stopped. */
  loadMore(): void {
    this.#loading = new AbortController();
    const signal = AbortSignal.any([this.#loading.signal, this.#signal]);
    this.#update({ loading: true, error: undefined });
    this.#enqueue(signal, () => this.#load(signal).finally(() => this.#update({ loading: false })));
  }

  stop(): void {
    this.#loading.abort();
  }

  /** Adds new records until the signal is aborted. A later call continues where this one stopped. */
  tail(signal: AbortSignal): void {
    this.#tailing = signal;
    if (this.#end === undefined && this.#loading.signal.aborted) this.loadMore(); // stopped before its first page
    this.#enqueue(signal, () => this.#follow(AbortSignal.any([signal, this.#signal])));
  }

  /** Yields every page of rows in the direction of the query, and keeps none. */
  async *readAll(): AsyncGenerator<Row[], void> {
    this.#pageRecords = siftedRecords;
    this.#filter = await this.#prepareFilter();
    yield* this.#query.forwards ? this.#readNewer(this.#signal) : this.#readOlder(this.#signal);
  }

  #enqueue(signal: AbortSignal, read: () => Promise<void>): void {
    this.#reading = this.#reading.then(read).catch((error: unknown) => {
      if (!signal.aborted) this.#update({ error });
    });
  }

  /** Shows a temporary failure, and continues when it has passed. */
  async #load(signal: AbortSignal): Promise<void> {
    const { forwards, search } = this.#query;
    const dropped = forwards ? "droppedOlder" : "droppedNewer";
    const found: Row[] = [];
    this.#filter ??= await this.#prepareFilter();
    for (;;) {
      try {
        for await (const matches of forwards ? this.#readNewer(signal) : this.#readOlder(signal)) {
          found.push(...matches);
          const all = [...this.state.rows, ...matches];
          const rows = fit(all.toReversed()).reverse();
          this.#update({ rows, [dropped]: this.state[dropped] + all.length - rows.length, error: undefined });
          if (found.length >= wantedRows || sizeOf(found) >= wantedBytes) break;
          if (search && this.#tailing?.aborted === false) break; // a tail must not wait for a long search
        }
        return;
      } catch (error) {
        if (signal.aborted || !(error instanceof MalachiError && error.temporary)) throw error;
        this.#update({ error });
        await sleep(retryMs);
      }
    }
  }

  /** A key that has a schema can be stored in many ways, so the broker must compare it after decoding. */
  async #prepareFilter(): Promise<Filter | undefined> {
    const { topic, search } = this.#query;
    const warn = (keyWarning: string): void => this.#update({ keyWarning });
    if (search?.keyText === undefined || !(await hasEncodedKeys(topic, warn))) return search?.filter;
    this.#update({ decodesKeys: true });
    return { ...search.filter, key: undefined, decodedKey: search.filter.key };
  }

  async *#readOlder(signal: AbortSignal): AsyncGenerator<Row[], void> {
    const { topic, time, byTimestamp } = this.#query;
    const seek = byTimestamp ? findTimestamp : getCursor;
    if (time) this.#start ??= await seek(topic, time.getTime() + 1000, signal); // includes that second
    while (!this.state.complete) {
      const request = { topic, before: this.#start, count: this.#pageRecords, filter: this.#filter };
      const page = await fetcher.readLast({ ...request, encoding: Encoding.DATA, decode: true }, { signal });
      [this.#start, this.#end] = [page.startCursor, this.#end ?? page.cursor];
      const reached = page.scannedTo ?? page.records[0]?.appendTime;
      const scannedTo = reached ? timestampDate(reached) : this.state.scannedTo;
      this.state = { ...this.state, complete: !page.hasOlder, scannedTo };
      yield this.#select(page).reverse();
    }
  }

  async *#readNewer(signal: AbortSignal): AsyncGenerator<Row[], void> {
    const { topic, time, position, byTimestamp } = this.#query;
    if (time && byTimestamp) this.#end ??= await findTimestamp(topic, time.getTime(), signal);
    this.#end ??= position ?? (await getCursor(topic, time?.getTime() ?? "earliest", signal));
    const end = await getCursor(topic, "latest", signal);
    const request = { topic, cursor: this.#end, end, maxRecords: this.#pageRecords, filter: this.#filter };
    for await (const page of readBetween(request, signal)) {
      this.#end = page.cursor;
      this.state = { ...this.state, complete: page.atTail === true };
      yield position ? this.#select(page) : this.#select(page, sortByTime(page.records.map(convertRecord)));
    }
  }

  async #follow(signal: AbortSignal): Promise<void> {
    if (this.#end === undefined) return; // the first page failed, and its error stays
    if (this.state.droppedNewer > 0) {
      // The list must not have a hole.
      this.#update({ rows: [], droppedNewer: 0, droppedOlder: this.state.rows.length + this.state.droppedNewer });
    }
    const { topic } = this.#query;
    const patient = patientClient.service(FetchService);
    for (let behindSince: number | undefined; ;) {
      const page: FetchResponse = await patient.fetch(
        { ...tailPage, topic, cursor: this.#end, filter: this.#filter },
        { signal },
      );
      this.#end = page.cursor;
      const records = sortByTime(page.records.map(convertRecord));
      const all = dropErased([...this.#select(page, records).reverse(), ...this.state.rows]);
      const rows = fit(all);
      this.#update({ rows, droppedOlder: this.state.droppedOlder + all.length - rows.length, error: undefined });
      const isFull = records.length >= tailPage.maxRecords || valueBytesOf(records) >= tailPage.maxBytes / 2;
      behindSince = isFull ? (behindSince ?? performance.now()) : undefined;
      if (
        behindSince !== undefined &&
        performance.now() - behindSince > maxBehindMs &&
        (await this.#isFarBehind(records, signal))
      ) {
        this.#end = (
          await patient.getCursor({ topic, start: { at: { case: "latest", value: true } } }, { signal })
        ).cursor;
        this.#update({ skippedAhead: true });
      }
      await sleep(isFull ? 0 : tailIntervalMs);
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

  /** Accounts for a page, and returns its matches. */
  #select(page: FetchResponse | ReadLastResponse, records = page.records.map(convertRecord)): Row[] {
    const matches = records.filter((r) => this.#query.search?.matches(r) ?? true);
    const sifted = matches.length < records.length;
    if (sifted) this.#pageRecords = siftedRecords;
    const scannedBytes = this.state.scannedBytes + Number(page.scannedBytes ?? valueBytesOf(records));
    const decoding = (this.#filter?.contains ?? this.#filter?.decodedKey) && page.decoding;
    const undecoded = this.state.undecoded + (decoding?.failed ?? 0);
    const undecodedReason = this.state.undecodedReason || decoding?.reason;
    const gaps = this.state.gaps + page.gaps.length;
    const hasLoss = this.state.hasLoss === true || page.gaps.some((gap) => gap.kind === Gap_Kind.LOST);
    this.state = { ...this.state, scannedBytes, gaps, hasLoss, undecoded, undecodedReason };
    return matches.map((r) => toRow(r, this.#serial++, sifted));
  }

  #update(change: Partial<FeedState>): void {
    this.state = { ...this.state, ...change };
    if (!this.#signal.aborted) this.#onChange(this.state);
  }
}

/** A record's arrays are views of its page, so a few matches would keep whole pages in memory. */
function toRow(record: ShownRecord, serial: number, copy: boolean): Row {
  const { key, value, headers } = record;
  const bytes = headers.reduce(
    (sum, h) => sum + h.key.length + h.value.length + 100,
    value.length + (key?.length ?? 0),
  );
  if (!copy) return { ...record, serial, bytes };
  const copied = headers.map((h) => ({ ...h, value: h.value.slice() }));
  return { ...record, key: key?.slice(), value: value.slice(), headers: copied, serial, bytes };
}

/** A fetched page has no order between keys. The sort is stable, so it keeps the order of each key. */
function sortByTime(records: ShownRecord[]): ShownRecord[] {
  return records.sort((a, b) => a.appendTime.getTime() - b.appendTime.getTime());
}

function valueBytesOf(records: readonly ConsumerRecord[]): number {
  return records.reduce((sum, r) => sum + r.value.length, 0);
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
