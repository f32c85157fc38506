import { create, fromBinary } from "@bufbuild/protobuf";
import { timestampFromMs, TimestampSchema } from "@bufbuild/protobuf/wkt";
import { checkName, describeType, toMilliseconds } from "./arguments.js";
import { findExactTime } from "./decoder.js";
import { invalid } from "./errors.js";
import { type Filter as FilterMessage, FilterSchema } from "./gen/malachi/v1/fetch_pb.js";
import type { Logger } from "./log.js";
import { openPage, type PageOptions } from "./records.js";
import type { ConsumerRecord, EncodedPage } from "./types.js";

/** Selects records on the broker. All fields that are set must match. Strings mean their UTF-8. */
export interface Filter {
  /** The whole key. The broker reads only the ranges that can hold it. */
  key?: Uint8Array | string | undefined;
  /** The start of the key. Records without a key never match. */
  keyPrefix?: Uint8Array | string | undefined;
  /** Up to 16 headers that the record must have. One without a value matches any value. */
  headers?: readonly { key: string; value?: Uint8Array | string | undefined }[] | undefined;
  /** A substring of the value. */
  contains?: Uint8Array | string | undefined;
  /** The earliest producer timestamp, inclusive. */
  timeFrom?: Date | undefined;
  /** The latest producer timestamp, exclusive. */
  timeUntil?: Date | undefined;
}

const fields = ["key", "keyPrefix", "headers", "contains", "timeFrom", "timeUntil"];

/** A validated copy of a filter. It selects the same records as internal/core/filter does on brokers. */
export class Matcher {
  readonly message: FilterMessage;
  readonly #matches: (record: ConsumerRecord) => boolean;
  readonly #hasTimes: boolean;
  #hasWarned = false;

  constructor(filter: Filter) {
    checkShape(filter);
    const bytes = (name: string, data: unknown) => (data === undefined ? data : copyBytes(`filter.${name}`, data));
    const key = bytes("key", filter.key);
    const prefix = bytes("keyPrefix", filter.keyPrefix);
    const contains = bytes("contains", filter.contains);
    const headers = (filter.headers ?? []).map((header: { key: unknown; value?: unknown } | null) => ({
      key: checkName("filter.headers.key", header?.key),
      value: bytes("headers.value", header?.value),
    }));
    const from = checkTime("timeFrom", filter.timeFrom) ?? -Infinity;
    const until = checkTime("timeUntil", filter.timeUntil) ?? Infinity;
    if (from > until) throw invalid("filter.timeUntil is before filter.timeFrom: swap the two times");

    const payload = (value: Uint8Array | undefined) => value && ({ form: { case: "data", value } } as const);
    this.message = create(FilterSchema, {
      key: payload(key),
      keyPrefix: payload(prefix),
      headers: headers.map((header) => ({ key: header.key, value: payload(header.value) })),
      contains: payload(contains),
      timeFrom: isFinite(from) ? timestampFromMs(from) : undefined,
      timeUntil: isFinite(until) ? timestampFromMs(until) : undefined,
    });
    this.#hasTimes = isFinite(from) || isFinite(until);
    this.#matches = (record) =>
      (!key || equals(record.key, key)) &&
      (!prefix || equals(record.key?.subarray(0, prefix.length), prefix)) &&
      headers.every((want) =>
        record.headers.some((header) => header.key === want.key && (!want.value || equals(header.value, want.value))),
      ) &&
      (!contains || includes(record.value, contains)) &&
      isWithin(record.time, from, until);
  }

  /** Like {@link openPage}, but it applies the filter if the broker is too old to have done so. */
  openPage(page: EncodedPage, options: PageOptions, logger: Logger): ConsumerRecord[] {
    if (page.decoding?.failed && this.message.contains && !this.#hasWarned) {
      this.#hasWarned = true;
      logger.warn(`the search can miss records that cannot be decoded: ${page.decoding.reason}`);
    }
    if (page.scannedBytes !== undefined) return openPage(page, options, logger);
    return openPage(page, options, logger, this.#hasTimes).filter(this.#matches);
  }
}

/** Throws unless the data is a string or bytes. */
export function copyBytes(name: string, data: unknown): Uint8Array {
  if (typeof data === "string") return new TextEncoder().encode(data);
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer, data.byteOffset, data.byteLength).slice();
  throw invalid(`${name} is ${describeType(data)}: use a string or a Uint8Array`);
}

/** A condition that is ignored would match every record. */
function checkShape(filter: unknown): void {
  if (typeof filter !== "object" || filter === null) {
    throw invalid(`filter is ${describeType(filter)}: use an object such as { key }`);
  }
  const other = Object.keys(filter).find((name) => !fields.includes(name));
  if (other !== undefined) throw invalid(`filter has the unknown field ${other}: use ${fields.join(", ")}`);
  if (!Array.isArray((filter as Filter).headers ?? [])) {
    throw invalid("filter.headers is not a list: use [{ key, value }]");
  }
}

function checkTime(name: string, time: Date | undefined): number | undefined {
  const ms = time === undefined ? time : toMilliseconds(time);
  if (Number.isNaN(ms)) throw invalid(`filter.${name} is ${String(time)}: use a Date`);
  return ms;
}

/** A record's Date is rounded, possibly up to a bound, so this uses the exact time. */
function isWithin(time: Date, from: number, until: number): boolean {
  const encoded = findExactTime(time);
  const exact = encoded && fromBinary(TimestampSchema, encoded);
  const ms = exact ? Number(exact.seconds) * 1000 + Math.floor(exact.nanos / 1e6) : time.getTime();
  return ms >= from && ms < until;
}

function equals(data: Uint8Array | undefined, want: Uint8Array): boolean {
  return data?.length === want.length && includes(data, want);
}

function includes(data: Uint8Array, part: Uint8Array): boolean {
  for (let at = 0; at + part.length <= data.length; at++) {
    let n = 0;
    while (n < part.length && data[at + n] === part[n]) n++;
    if (n === part.length) return true;
  }
  return false;
}
