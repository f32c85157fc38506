import { create } from "@bufbuild/protobuf";
import { timestampFromMs } from "@bufbuild/protobuf/wkt";
import { checkName, describeType, toMilliseconds } from "./arguments.js";
import { invalid } from "./errors.js";
import { type Filter as FilterMessage, FilterSchema } from "./gen/malachi/v1/fetch_pb.js";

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

/** Validates a filter, and returns a copy in the form of the API. */
export function encodeFilter(filter: Filter): FilterMessage {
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
  return create(FilterSchema, {
    key: payload(key),
    keyPrefix: payload(prefix),
    headers: headers.map((header) => ({ key: header.key, value: payload(header.value) })),
    contains: payload(contains),
    timeFrom: isFinite(from) ? timestampFromMs(from) : undefined,
    timeUntil: isFinite(until) ? timestampFromMs(until) : undefined,
  });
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
