// Reads that the record list, links to records and consumer groups share.
import { timestampDate, timestampFromMs } from "@bufbuild/protobuf/wkt";
import { Code, type ConsumerRecord, MalachiError } from "@malachilog/client";
import { Encoding, type Payload } from "@malachilog/client/v1/common_pb";
import type { FetchedRecord, FetchResponse, Filter, StartPosition } from "@malachilog/client/v1/fetch_pb";
import { fetcher } from "../api/client";
import { parsePosition } from "./position";

export interface StoredRecord extends ConsumerRecord {
  /** The Kafka offset, unless the topic is elastic. */
  readonly offset?: bigint | undefined;
}

/** Returns PARTITION@OFFSET, which is also the cursor from which to read the record. */
export function positionOf({ partition, offset }: StoredRecord): string | undefined {
  return partition === undefined || offset === undefined ? undefined : `${partition}@${offset}`;
}

export function sleep(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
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

/** Yields the pages between two cursors. It returns only once the broker has confirmed the end. */
export async function* readBetween(
  request: { topic: string; cursor: string; end: string; maxRecords: number; filter?: Filter | undefined },
  signal: AbortSignal,
): AsyncGenerator<FetchResponse, void> {
  for (let cursor = request.cursor, stalls = 0; stalls < 10;) {
    const page = await fetcher.fetch({ ...request, cursor, wantAtTail: true, encoding: Encoding.DATA }, { signal });
    yield page;
    if (page.atTail) return;
    stalls = page.cursor === cursor ? stalls + 1 : 0;
    if (stalls > 0) await sleep(300);
    cursor = page.cursor;
  }
  throw new MalachiError(Code.Unavailable, "a range of the topic does not respond");
}

/** Returns the first record of a partition at or after PARTITION@OFFSET, if there is one. */
export async function readAt(topic: string, cursor: string, signal: AbortSignal): Promise<StoredRecord | undefined> {
  for await (const { records } of readBetween({ topic, cursor, end: "", maxRecords: 1 }, signal)) {
    if (records[0]) return decodeRecord(records[0]);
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
export async function findRecord(topic: string, reference: string, signal: AbortSignal): Promise<StoredRecord | null> {
  if (parsePosition(reference) === reference) {
    const next = await readAt(topic, reference, signal);
    return next && positionOf(next) === reference ? next : null;
  }
  const [, ms, id] = /^(\d{1,13})\.(.+)$/.exec(reference) ?? [];
  if (!id) return null;
  const cursor = await getCursor(topic, Number(ms) - 1, signal); // the time was rounded
  const end = await getCursor(topic, Number(ms) + 1, signal);
  for await (const page of readBetween({ topic, cursor, end, maxRecords: 5000 }, signal)) {
    const found = page.records.find((r) => r.id === id);
    if (found) return decodeRecord(found);
  }
  return null;
}

export function decodeRecord(r: FetchedRecord): StoredRecord {
  const bytes = (p: Payload | undefined): Uint8Array | undefined =>
    p?.form.case === "data" ? p.form.value : undefined;
  return {
    id: r.id,
    tombstone: r.tombstone,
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
