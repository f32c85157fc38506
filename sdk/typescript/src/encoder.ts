import { create, type Message, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { WireType } from "@bufbuild/protobuf/wire";
import { timestampFromMs, TimestampSchema } from "@bufbuild/protobuf/wkt";
import { Code } from "@connectrpc/connect";
import { describeType, toMilliseconds } from "./arguments.js";
import { findExactTime } from "./decoder.js";
import { checkRange, invalid, MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import { type ProduceRequest, ProduceRequestSchema } from "./gen/malachi/v1/produce_pb.js";
import type { Tracer } from "./tracer.js";
import type { Header } from "./types.js";

/** A record to write. Strings are stored as UTF-8. */
export interface ProducerRecord {
  /** Records with the same key keep their order. An empty key is a key. */
  key?: Uint8Array | string | undefined;
  value: Uint8Array | string;
  headers?: readonly Header[];
  /** The producer's timestamp. The default is the time of arrival at the broker. */
  time?: Date;
  /**
   * Marks the key as deleted. The value must be empty. Without a key, it is a null value that
   * deletes nothing.
   */
  tombstone?: boolean | undefined;
  /**
   * The Kafka partition to write to, instead of the one that the topic's partitioner chooses. A
   * tombstone then deletes its key only there. Records that name the same partition keep their
   * order, but have none relative to those that name no partition.
   */
  toPartition?: number | undefined;
}

type Data = ArrayBufferView | ArrayBuffer | string;

/** The forms in which a producer accepts a {@link ProducerRecord}. `null` counts as absent. */
export interface RecordInput {
  key?: Data | null | undefined;
  value: Data;
  /** A list of headers or of pairs, a `Map`, or an object, whose undefined values are left out. */
  headers?:
    | Iterable<{ key: string; value: Data; null?: boolean | undefined } | readonly [string, Data]>
    | Readonly<Record<string, Data | undefined>>
    | null
    | undefined;
  /** A number is in milliseconds since the epoch. */
  time?: Date | number | null | undefined;
  tombstone?: boolean | null | undefined;
  toPartition?: number | null | undefined;
}

/** A tombstone, whose empty value may be left out. */
export interface TombstoneInput extends Omit<RecordInput, "value"> {
  key: Data;
  value?: undefined;
  tombstone: true;
}

/** The size of a large record, and the first default limit that it exceeds. */
export interface Large {
  readonly content: number;
  readonly excess: string;
}

/** The limits of every topic whose own limit is not above `defaults.content`. */
const defaults = { content: 1 << 20, key: 64 << 10, headers: 64, headerKey: 256 } as const;
/** The most that a topic can allow. */
const highest = { content: 7936 << 10, key: 1 << 20, headers: 1 << 14 } as const;

interface Encoded {
  /** A `Record` message with its length prefix. */
  encoded: Uint8Array;
  key: Uint8Array | undefined;
  /** Set if the record exceeds a default limit, so that its topic must allow it. */
  large: Large | undefined;
  endSpan?: (error: unknown) => void;
}

/** Field numbers in proto/malachi/v1. The tests decode the result with the generated code. */
const field = {
  records: 2,
  key: 1,
  value: 2,
  headers: 3,
  time: 4,
  tombstone: 6,
  toPartition: 8,
  data: 1,
  null: 3,
} as const;
const slabBytes = 64 << 10;
const noHeaders: readonly Header[] = [];
const utf8 = new TextEncoder();

/**
 * Copies records into their protobuf encoding. It checks the limits that no topic can raise,
 * because one invalid record would fail its whole batch.
 *
 * This is the producer's hot path. A buffered record is one view of a shared slab: with generated
 * messages, the garbage collector took most of the time.
 */
export class RecordEncoder {
  #slab = new Uint8Array();
  #at = 0;

  /** Like `encode`. With a tracer, it starts the record's span, and adds its context if it fits. */
  encodeTraced(record: RecordInput | TombstoneInput, topic: string, tracer: Tracer | undefined): Encoded {
    if (!tracer) return this.encode(record);
    const headers = listHeaders(record);
    const span = tracer.startSend(topic, headers);
    try {
      const { key, value, time, tombstone, toPartition } = record as RecordInput;
      const plain = { key, value, time, tombstone, toPartition, headers };
      const traced = this.encodeIfFits({ ...plain, headers: [...headers, ...span.headers] }, plain);
      return { ...(traced ?? this.encode(plain)), endSpan: span.end };
    } catch (error) {
      span.end(error);
      throw error;
    }
  }

  /**
   * Like `encode`, for a record that has more headers than its original. It returns nothing if the
   * record exceeds a limit, or if only those headers make it large.
   */
  encodeIfFits(record: RecordInput, original: RecordInput): Encoded | undefined {
    try {
      const encoded = this.encode(record);
      return encoded.large && !this.encode(original).large ? undefined : encoded;
    } catch (error) {
      if (error instanceof MalachiError && error.reason === Reason.LIMIT_EXCEEDED) return undefined;
      throw error;
    }
  }

  encode(record: RecordInput | TombstoneInput): Encoded {
    const list = listHeaders(record);
    const key = record.key == null ? undefined : this.#toBytes("key", record.key, highest.key);
    const tombstone = record.tombstone ?? false;
    if (typeof tombstone !== "boolean") throw invalid("the record's tombstone is not a boolean: use true or false");
    const value = this.#toBytes("value", tombstone ? (record.value ?? "") : record.value, highest.content);
    if (tombstone && value.length > 0) throw invalid("a tombstone cannot have a value");
    const partition = record.toPartition == null ? undefined : checkRange("toPartition", record.toPartition, 0, 2047);
    const time = record.time == null ? undefined : (findExactTime(record.time) ?? encodeTime(record.time));
    let content = (key?.length ?? 0) + value.length;
    let length =
      (key ? payloadSize(key) : 0) + (tombstone ? 2 : payloadSize(value)) + (time ? fieldSize(time.length) : 0);
    if (partition !== undefined) length += partition < 0x80 ? 2 : 3;
    checkLimit("header list", list.length, highest.headers, "entries");
    let longestName = 0;
    const headers = list.map((header) => {
      const name = this.#toBytes("header key", header.key, highest.content);
      longestName = Math.max(longestName, name.length);
      const data = this.#toBytes("header value", header.value, highest.content);
      const isNull = header.null === true;
      if (isNull && data.length > 0) throw invalid("a null header cannot have a value");
      const size = fieldSize(name.length) + payloadSize(data) + (isNull ? 2 : 0);
      content += name.length + data.length;
      length += fieldSize(size);
      return { name, data, isNull, size };
    });
    checkLimit("content", content, highest.content, "bytes");
    const excess =
      describeExcess("key", key?.length ?? 0, defaults.key, "bytes") ??
      describeExcess("header list", list.length, defaults.headers, "entries") ??
      describeExcess("header key", longestName, defaults.headerKey, "bytes") ??
      describeExcess("content", content, defaults.content, "bytes");
    const large = excess === undefined ? undefined : { content, excess };

    const start = this.#reserve(fieldSize(length));
    this.#writeVarint(length);
    if (key) this.#writePayload(field.key, key);
    if (!tombstone) this.#writePayload(field.value, value);
    for (const { name, data, isNull, size } of headers) {
      this.#writeTag(field.headers, size);
      this.#writeBytes(field.key, name);
      this.#writePayload(field.value, data);
      if (isNull) this.#writeNumber(field.null, 1);
    }
    if (time) this.#writeBytes(field.time, time);
    if (tombstone) this.#writeNumber(field.tombstone, 1);
    if (partition !== undefined) this.#writeNumber(field.toPartition, partition);
    return { encoded: this.#slab.subarray(start, this.#at), key, large };
  }

  #toBytes(name: string, data: unknown, limit: number): Uint8Array {
    let bytes: Uint8Array;
    if (data instanceof Uint8Array) {
      bytes = data;
    } else if (ArrayBuffer.isView(data)) {
      bytes = new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
    } else if (typeof data !== "string") {
      bytes = viewBuffer(name, data);
    } else if (data.length > 64) {
      bytes = utf8.encode(data);
    } else {
      // Allocating costs more than encoding a short string.
      const start = this.#reserve(3 * data.length);
      this.#at += utf8.encodeInto(data, this.#slab.subarray(start)).written;
      bytes = this.#slab.subarray(start, this.#at);
    }
    checkLimit(name, bytes.length, limit, "bytes");
    return bytes;
  }

  /** Makes room for `length` bytes, and returns where they start. */
  #reserve(length: number): number {
    if (this.#at + length > this.#slab.length) {
      this.#slab = new Uint8Array(Math.max(length, slabBytes));
      this.#at = 0;
    }
    return this.#at;
  }

  #writePayload(number: number, data: Uint8Array): void {
    this.#writeTag(number, fieldSize(data.length));
    this.#writeBytes(field.data, data);
  }

  #writeBytes(number: number, data: Uint8Array): void {
    this.#writeTag(number, data.length);
    this.#slab.set(data, this.#at);
    this.#at += data.length;
  }

  #writeNumber(number: number, value: number): void {
    this.#writeVarint((number << 3) | WireType.Varint);
    this.#writeVarint(value);
  }

  #writeTag(number: number, length: number): void {
    this.#writeVarint((number << 3) | WireType.LengthDelimited);
    this.#writeVarint(length);
  }

  #writeVarint(n: number): void {
    for (; n >= 0x80; n >>>= 7) this.#slab[this.#at++] = n | 0x80;
    this.#slab[this.#at++] = n;
  }
}

function viewBuffer(name: string, data: unknown): Uint8Array {
  if (Object.prototype.toString.call(data) === "[object ArrayBuffer]") return new Uint8Array(data as ArrayBuffer);
  throw invalid(`the record's ${name} is ${describeType(data)}: use a string or a Uint8Array`);
}

/**
 * Returns a record's headers as a list. Their keys and values are checked when they are encoded.
 */
export function listHeaders(record: unknown): readonly Header[] {
  if (typeof record !== "object" || record === null) {
    throw invalid(`the record is ${describeType(record)}: use an object such as { key, value }`);
  }
  const { headers } = record as { headers?: unknown };
  if (headers == null) return noHeaders;
  if (typeof headers !== "object") {
    throw invalid(`the record's headers are ${describeType(headers)}: use an object, or a list of { key, value }`);
  }
  const entries = Symbol.iterator in headers ? headers : Object.entries(headers).filter(([, v]) => v !== undefined);
  return Array.from(entries as Iterable<unknown>, (entry) => {
    if (Array.isArray(entry)) return { key: entry[0] as string, value: entry[1] as string };
    if (typeof entry === "object" && entry !== null) return entry as Header;
    throw invalid(`a header of the record is ${describeType(entry)}: use { key, value }`);
  });
}

export function produceRequest(
  fields: MessageInitShape<typeof ProduceRequestSchema>,
  records: readonly Uint8Array[],
): ProduceRequest {
  return withRecords(create(ProduceRequestSchema, fields), records);
}

/** Adds encoded records to a request. Protobuf libraries copy unknown fields as they are. */
export function withRecords<T extends Message>(request: T, records: readonly Uint8Array[]): T {
  request.$unknown = records.map((data) => ({ no: field.records, wireType: WireType.LengthDelimited, data }));
  return request;
}

/** The size of a length-delimited field with a one-byte tag. */
function fieldSize(length: number): number {
  return 1 + Math.ceil((32 - Math.clz32(length | 1)) / 7) + length;
}

function payloadSize(data: Uint8Array): number {
  return fieldSize(fieldSize(data.length));
}

function encodeTime(time: Date | number): Uint8Array {
  const ms = toMilliseconds(time);
  // Brokers store 64 bits of nanoseconds.
  if (Math.abs(ms) < 2 ** 63 / 1e6) return toBinary(TimestampSchema, timestampFromMs(ms));
  throw invalid(`the record's time is ${String(time)}: use a Date from 1678 to 2261`);
}

/** Returns why a topic refuses a large record. A limit of 0 means that it is not known yet. */
export function findRefusal({ content, excess }: Large, topicLimit: number): MalachiError | undefined {
  const tooLong = describeExcess("content", content, topicLimit || defaults.content, "bytes");
  const cause = tooLong ?? (topicLimit > defaults.content ? undefined : excess);
  if (cause === undefined) return undefined;
  return tooLarge(`${cause}: raise the topic's max.message.bytes or, without one, its policy's record_max_bytes`);
}

function describeExcess(name: string, actual: number, limit: number, unit: string): string | undefined {
  return actual > limit ? `the record's ${name} has ${actual} ${unit}: the limit is ${limit}` : undefined;
}

function checkLimit(name: string, actual: number, limit: number, unit: string): void {
  const excess = describeExcess(name, actual, limit, unit);
  if (excess !== undefined) throw tooLarge(excess);
}

function tooLarge(message: string): MalachiError {
  return new MalachiError(Code.ResourceExhausted, message, { reason: Reason.LIMIT_EXCEEDED });
}
