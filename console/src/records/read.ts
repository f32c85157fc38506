// Reads that the record list, links to records and consumer groups share.
import { timestampDate, timestampFromMs } from "@bufbuild/protobuf/wkt";
import { Code, type ConsumerRecord, MalachiError, type RecordSchema } from "@malachilog/client";
import { Encoding, type Payload } from "@malachilog/client/v1/common_pb";
import type { FetchedRecord, FetchResponse, Filter, StartPosition } from "@malachilog/client/v1/fetch_pb";
import { fetcher } from "../api/client";
import { plural } from "../lib/format";
import { parsePosition } from "./position";

/** A record as it is displayed: a key or value that has a schema is JSON, not the stored bytes. */
export interface ShownRecord extends ConsumerRecord {
  /** The Kafka offset, unless the topic is elastic. */
  readonly offset?: bigint | undefined;
  /** It is the tombstone of an erasure. */
  readonly eraseMarker?: boolean;
}

/** A record with its stored bytes. Only these may be exported or written again. */
export interface StoredRecord extends ShownRecord {
  readonly isStored: true;
}

export function isDecoded(schema: RecordSchema | undefined): schema is RecordSchema & { error: "" } {
  return schema?.error === "";
}

/** Returns undefined if a part of the record was decoded. */
export function asStored(record: ShownRecord): StoredRecord | undefined {
  return isDecoded(record.keySchema) || isDecoded(record.valueSchema) ? undefined : { ...record, isStored: true };
}

/** Returns PARTITION@OFFSET, which is also the cursor from which to read the record. */
export function positionOf({ partition, offset }: ShownRecord): string | undefined {
  return partition === undefined || offset === undefined ? undefined : `${partition}@${offset}`;
}

export function sleep(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/** Returns the cursor of the first records whose own timestamp, in milliseconds, is not earlier. */
export async function findTimestamp(topic: string, time: number, signal: AbortSignal): Promise<string> {
  return (await fetcher.getCursor({ topic, timestamp: timestampFromMs(time) }, { signal })).cursor;
}

/** Returns the cursor of an end of the topic, or of an append time in milliseconds. */
export async function getCursor(
  topic: string,
  start: "earliest" | "latest" | number,
  signal: AbortSignal,
): Promise<string> {
  const at: StartPosition["at"] =
    typeof start === "number" ? { case: "time", value: timestampFromMs(start) } : { case: start, value: true };
  return (await fetcher.getCursor({ topic, start: { at } }, { signal })).cursor;
}

/**
 * Yields the pages between two cursors, decoded by default. It returns only once the broker has
 * confirmed the end.
 */
export async function* readBetween(
  request: {
    topic: string;
    cursor: string;
    end: string;
    maxRecords: number;
    filter?: Filter | undefined;
    decode?: boolean;
  },
  signal: AbortSignal,
): AsyncGenerator<FetchResponse, void> {
  for (let cursor = request.cursor, stalls = 0; stalls < 10;) {
    const page = await fetcher.fetch(
      { decode: true, ...request, cursor, wantAtTail: true, encoding: Encoding.DATA },
      { signal },
    );
    yield page;
    if (page.atTail) return;
    stalls = page.cursor === cursor ? stalls + 1 : 0;
    if (stalls > 0) await sleep(300);
    cursor = page.cursor;
  }
  throw new MalachiError(Code.Unavailable, "a range of the topic does not respond");
}

/** Returns the first record of a partition at or after PARTITION@OFFSET, if there is one. */
export async function readAt(topic: string, cursor: string, signal: AbortSignal): Promise<ShownRecord | undefined> {
  for await (const { records } of readBetween({ topic, cursor, end: "", maxRecords: 1 }, signal)) {
    if (records[0]) return convertRecord(records[0]);
  }
  return undefined;
}

/** Identifies a record in a URL. Brokers can seek to an append time, but not to an ID. */
export function referenceOf(record: ConsumerRecord): string {
  return `${record.appendTime.getTime()}.${record.id}`;
}

export function recordsPath(topic: string, params: Record<string, string>): string {
  return `/topics/${topic}/records?${new URLSearchParams(params).toString()}`;
}

/** Returns the record that `referenceOf` or `positionOf` has named, or null if the topic does not have it. */
export async function findRecord(topic: string, reference: string, signal: AbortSignal): Promise<ShownRecord | null> {
  if (parsePosition(reference) === reference) {
    const next = await readAt(topic, reference, signal);
    return next && positionOf(next) === reference ? next : null;
  }
  const [, ms, id] = /^(\d{1,13})\.(.+)$/.exec(reference) ?? [];
  if (!id) return null;
  for await (const page of readAppended(topic, [Number(ms)], true, signal)) {
    const found = page.records.find((r) => r.id === id);
    if (found) return convertRecord(found);
  }
  return null;
}

/** Yields the pages from the earliest to the latest of some append times. */
async function* readAppended(
  topic: string,
  times: number[],
  decode: boolean,
  signal: AbortSignal,
): AsyncGenerator<FetchResponse, void> {
  const cursor = await getCursor(topic, Math.min(...times) - 1, signal); // the times were rounded
  const end = await getCursor(topic, Math.max(...times) + 1, signal);
  yield* readBetween({ topic, cursor, end, maxRecords: 5000, decode }, signal);
}

/** Returns records with their stored bytes. It reads the decoded ones again, and fails if one is gone. */
export async function readStored(
  topic: string,
  records: readonly ShownRecord[],
  signal: AbortSignal,
): Promise<StoredRecord[]> {
  const missing = new Map(records.filter((r) => !asStored(r)).map((r) => [r.id, r.appendTime.getTime()]));
  const found = new Map<string, Pick<ShownRecord, "key" | "value">>();
  const collect = async (times: number[], isDone: (hits: number) => boolean): Promise<void> => {
    for await (const page of readAppended(topic, times, false, signal)) {
      const hits = page.records.filter((r) => missing.delete(r.id)).map(convertRecord);
      for (const { id, key, value } of hits) found.set(id, { key: key?.slice(), value: value.slice() });
      if (isDone(hits.length)) return;
    }
  };
  // One scan finds the records of a list. It stops early among the scattered matches of a search.
  if (missing.size > 1) await collect([...missing.values()], (hits) => hits === 0 || missing.size === 0);
  for (const [id, time] of missing) await collect([time], () => !missing.has(id));
  if (missing.size > 0) {
    throw new Error(`The topic no longer has ${plural(missing.size, "record")} of this page. Reload the list.`);
  }
  return records.map((r) => ({ ...r, ...found.get(r.id), isStored: true }));
}

export function convertRecord(r: FetchedRecord): ShownRecord {
  const bytes = (p: Payload | undefined): Uint8Array | undefined =>
    p?.form.case === "data" ? p.form.value : undefined;
  return {
    id: r.id,
    tombstone: r.tombstone,
    eraseMarker: r.eraseMarker,
    keySchema: r.keySchema,
    valueSchema: r.valueSchema,
    ...(r.partition !== undefined && { partition: r.partition, offset: r.offset }),
    key: bytes(r.key),
    value: bytes(r.value) ?? new Uint8Array(),
    headers: r.headers.map((h) => ({
      key: h.key,
      value: bytes(h.value) ?? new Uint8Array(),
      ...(h.null && { null: true }),
    })),
    time: r.time ? timestampDate(r.time) : new Date(0),
    appendTime: r.appendTime ? timestampDate(r.appendTime) : new Date(0),
  };
}
