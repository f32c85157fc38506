/**
 * Decodes the records of a page with the `DATA` encoding. This is the consumer's hot path: the
 * generated code would allocate twice as many objects, and do so before the next page is requested.
 */
import { type DescMessage, type DescMethod, fromBinary } from "@bufbuild/protobuf";
import { BinaryReader } from "@bufbuild/protobuf/wire";
import { FetchResponseSchema, ReadLastResponseSchema, SchemaUseSchema } from "./gen/malachi/v1/fetch_pb.js";
import type { ConsumerRecord, EncodedPage, RecordSchema } from "./types.js";

/** Field numbers in proto/malachi/v1. The tests encode the input with the generated code. */
const field = {
  records: 1,
  key: 1,
  value: 2,
  headers: 3,
  time: 4,
  appendTime: 5,
  id: 6,
  tombstone: 8,
  partition: 9,
  keySchema: 11,
  valueSchema: 12,
  data: 1,
  null: 3,
} as const;
const timestampField = { seconds: 1, nanos: 2 } as const;
const empty = new Uint8Array();

/** The `Timestamp` message from which a record's time was rounded, and the result of that. */
const exactTimes = new WeakMap<Date, { encoded: Uint8Array; ms: number }>();

/** Returns the `Timestamp` of a time that was decoded with `keepExactTimes`, and is unchanged. */
export function findExactTime(time: Date | number): Uint8Array | undefined {
  const exact = typeof time === "number" ? undefined : exactTimes.get(time);
  return exact?.ms === Number(time) ? exact.encoded : undefined;
}

/** Returns a method whose pages keep their records encoded, as unknown fields. */
export function withEncodedRecords<M extends DescMethod>(method: M): M {
  return { ...method, output: hideRecords(method.output) };
}

function hideRecords<T extends DescMessage>(schema: T): T {
  const page: DescMessage = FetchResponseSchema;
  if ([page, ReadLastResponseSchema].includes(schema)) {
    return { ...schema, fields: schema.fields.filter(({ number }) => number !== field.records) };
  }
  return {
    ...schema,
    fields: schema.fields.map((f) => (f.message === page ? { ...f, message: hideRecords(page) } : f)),
  };
}

export function hasRecords({ $unknown = [] }: EncodedPage): boolean {
  return $unknown.some(({ no }) => no === field.records);
}

/** Takes a page from a method of {@link withEncodedRecords}. `keepExactTimes` slows it down. */
export function decodeRecords({ $unknown = [] }: EncodedPage, keepExactTimes = false): ConsumerRecord[] {
  let reader: BinaryReader | undefined;
  return $unknown
    .filter(({ no }) => no === field.records)
    .map(({ data }) => {
      reader ??= new BinaryReader(new Uint8Array(data.buffer)); // all records are views of one response
      reader.pos = data.byteOffset;
      return readRecord(reader, keepExactTimes);
    });
}

function readRecord(reader: BinaryReader, keepExactTime: boolean): ConsumerRecord {
  const headers = [];
  let key: Uint8Array | undefined;
  let value: Uint8Array = empty;
  let [time, appendTime, id, tombstone] = [0, 0, "", false];
  let partition: number | undefined;
  let schemas: Pick<ConsumerRecord, "keySchema" | "valueSchema"> | undefined;
  let encodedTime: Uint8Array | undefined;
  for (const end = reader.uint32() + reader.pos; reader.pos < end;) {
    const tag = reader.uint32();
    if (tag >>> 3 === field.key) key = readPayload(reader);
    else if (tag >>> 3 === field.value) value = readPayload(reader);
    else if (tag >>> 3 === field.headers) headers.push(readHeader(reader));
    else if (tag >>> 3 === field.time) {
      const start = reader.pos;
      if (keepExactTime) encodedTime = reader.bytes();
      reader.pos = start;
      time = readMilliseconds(reader);
    } else if (tag >>> 3 === field.appendTime) appendTime = readMilliseconds(reader);
    else if (tag >>> 3 === field.id) id = reader.string();
    else if (tag >>> 3 === field.tombstone) tombstone = reader.bool();
    else if (tag >>> 3 === field.partition) partition = reader.int32();
    else if (tag >>> 3 === field.keySchema) schemas = { ...schemas, keySchema: readSchema(reader) };
    else if (tag >>> 3 === field.valueSchema) schemas = { ...schemas, valueSchema: readSchema(reader) };
    else skip(reader, tag);
  }
  let record: ConsumerRecord = { key, value, headers, time: new Date(time), appendTime: new Date(appendTime), id };
  if (encodedTime) exactTimes.set(record.time, { encoded: encodedTime, ms: time });
  if (partition !== undefined) record = { ...record, partition };
  if (schemas) record = { ...record, ...schemas };
  return tombstone ? { ...record, tombstone } : record;
}

function readSchema(reader: BinaryReader): RecordSchema {
  const { id, type, error, message } = fromBinary(SchemaUseSchema, reader.bytes());
  return { id, type, error, ...(message && { message }) };
}

function readHeader(reader: BinaryReader): ConsumerRecord["headers"][number] {
  const header: ConsumerRecord["headers"][number] = { key: "", value: empty };
  for (const end = reader.uint32() + reader.pos; reader.pos < end;) {
    const tag = reader.uint32();
    if (tag >>> 3 === field.key) header.key = reader.string();
    else if (tag >>> 3 === field.value) header.value = readPayload(reader);
    else if (tag >>> 3 === field.null) header.null = reader.bool();
    else skip(reader, tag);
  }
  return header;
}

function readPayload(reader: BinaryReader): Uint8Array {
  let data: Uint8Array = empty;
  for (const end = reader.uint32() + reader.pos; reader.pos < end;) {
    const tag = reader.uint32();
    if (tag >>> 3 === field.data) data = reader.bytes();
    else skip(reader, tag);
  }
  return data;
}

function readMilliseconds(reader: BinaryReader): number {
  let ms = 0;
  for (const end = reader.uint32() + reader.pos; reader.pos < end;) {
    const tag = reader.uint32();
    if (tag >>> 3 === timestampField.seconds) ms += Number(reader.int64()) * 1000;
    else if (tag >>> 3 === timestampField.nanos) ms += Math.round(reader.int32() / 1e6);
    else skip(reader, tag);
  }
  return ms;
}

function skip(reader: BinaryReader, tag: number): void {
  // eslint-disable-next-line @typescript-eslint/no-unsafe-enum-assignment -- skip checks the wire type
  reader.skip(tag & 7, tag >>> 3);
}
