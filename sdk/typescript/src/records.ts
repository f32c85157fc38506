import { create } from "@bufbuild/protobuf";
import { timestampDate, timestampFromDate } from "@bufbuild/protobuf/wkt";
import { Code } from "@connectrpc/connect";
import { invalid, MalachiError } from "./errors.js";
import {
  type Gap,
  Gap_Kind,
  type Payload,
  PayloadSchema,
  Reason,
  type Record as WireRecord,
  RecordSchema,
} from "./gen/malachi/v1/common_pb.js";
import type { FetchedRecord, FetchResponse } from "./gen/malachi/v1/fetch_pb.js";

/** A record to write. Strings are stored as UTF-8. */
export interface ProducerRecord {
  /** Records with the same key keep their order. An empty key is a key. */
  key?: Uint8Array | string | undefined;
  value: Uint8Array | string;
  headers?: readonly { key: string; value: Uint8Array | string }[];
  /** The producer's timestamp. The default is the time of arrival at the broker. */
  time?: Date;
}

/** A stored record. Its arrays are views that keep their page in memory. */
export interface ConsumerRecord {
  readonly key: Uint8Array | undefined;
  readonly value: Uint8Array;
  readonly headers: readonly { key: string; value: Uint8Array }[];
  /** The producer's timestamp. */
  readonly time: Date;
  /** When the broker accepted the record. */
  readonly appendTime: Date;
  /** Identifies the record across redeliveries. */
  readonly id: string;
}

/** The options that both kinds of consumer share. */
export interface PageOptions {
  /** Maximum records per page. The default is 1,000, and 500 in a group. */
  maxRecords?: number;
  /** Maximum payload bytes per page. The default is 1 MiB. */
  maxBytes?: number;
  /** Throw `DATA_TRIMMED` or `DATA_LOST` instead of skipping records that no longer exist. */
  failOnGap?: boolean;
  /** Called for each gap, before the records after it. By default, lost records cause a warning. */
  onGap?: (gap: Gap) => void;
}

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

/** Decodes a key or value as UTF-8. An absent key gives the empty string. */
export function text(bytes: Uint8Array | undefined): string {
  return decoder.decode(bytes);
}

/** An upper bound on the protobuf framing of a record, and of each of its headers. */
const framingBytes = 40;

/**
 * Copies a record into its wire form, and estimates its encoded size. It checks the broker's limits,
 * because one invalid record would fail its whole batch.
 */
export function encodeRecord({ key, value, headers = [], time }: ProducerRecord): [WireRecord, number] {
  let bytes = 0;
  const encode = (name: string, data: unknown, limit: number): Payload => {
    if (typeof data !== "string" && !ArrayBuffer.isView(data)) {
      throw invalid(`the record's ${name} is of type ${typeof data}: use a string or a Uint8Array`);
    }
    const copy =
      typeof data === "string"
        ? encoder.encode(data)
        : new Uint8Array(data.buffer, data.byteOffset, data.byteLength).slice();
    bytes += checkLimit(`${name} size`, copy.length, limit);
    return create(PayloadSchema, { form: { case: "data", value: copy } });
  };
  checkLimit("header count", headers.length, 64);
  const record = create(RecordSchema, {
    headers: headers.map((header) => {
      bytes += checkLimit("header key size", encoder.encode(header.key).length, 256);
      return { key: header.key.toWellFormed(), value: encode("header value", header.value, 1 << 20) };
    }),
  });
  if (key !== undefined) record.key = encode("key", key, 64 << 10);
  record.value = encode("value", value, 1 << 20);
  if (time !== undefined) {
    // Brokers store 64 bits of nanoseconds.
    if (!(Math.abs(time.getTime()) < 2 ** 63 / 1e6))
      throw invalid(`the record's time is ${String(time)}: use 1678 to 2261`);
    record.time = timestampFromDate(time);
  }
  return [record, checkLimit("size", bytes, 1 << 20) + framingBytes * (1 + headers.length)];
}

function checkLimit(name: string, actual: number, limit: number): number {
  if (actual <= limit) return actual;
  const message = `the record's ${name} is ${actual}: the limit is ${limit}`;
  throw new MalachiError(Code.ResourceExhausted, message, { reason: Reason.LIMIT_EXCEEDED });
}

/** Reports the gaps of a page with the `DATA` encoding, and returns its records. */
export function openPage(page: FetchResponse, { onGap }: PageOptions): ConsumerRecord[] {
  for (const gap of page.gaps) {
    if (onGap) onGap(gap);
    else if (gap.kind === Gap_Kind.LOST) console.warn(`malachi: skipping lost records in range ${gap.range}`);
  }
  return page.records.map(decodeRecord);
}

function decodeRecord({ key, value, headers, time, appendTime, id }: FetchedRecord): ConsumerRecord {
  return {
    key: bytesOf(key),
    value: bytesOf(value) ?? new Uint8Array(),
    headers: headers.map((header) => ({ key: header.key, value: bytesOf(header.value) ?? new Uint8Array() })),
    time: time ? timestampDate(time) : new Date(0),
    appendTime: appendTime ? timestampDate(appendTime) : new Date(0),
    id,
  };
}

function bytesOf(payload: Payload | undefined): Uint8Array | undefined {
  return payload?.form.case === "data" ? payload.form.value : undefined;
}
