import type { FetchResponse, ReadLastResponse } from "./gen/malachi/v1/fetch_pb.js";

export interface Header {
  key: string;
  value: Uint8Array | string;
  /** Marks the value as null, which Kafka distinguishes from an empty one. The value must be empty. */
  null?: boolean | undefined;
}

/** The schema that a key or value names. */
export interface RecordSchema {
  /** 0 if it is named by a GUID that is not known. */
  readonly id: number;
  /** AVRO, PROTOBUF or JSON; empty if the schema is not known. */
  readonly type: string;
  /** Why the record has the stored bytes instead of JSON; empty if they were decoded. */
  readonly error: string;
  /** The Protobuf message or the Avro record, if the schema has several at its top level. */
  readonly message?: string;
}

/** A stored record. Its arrays are views that keep their page in memory. */
export interface ConsumerRecord {
  readonly key: Uint8Array | undefined;
  readonly value: Uint8Array;
  /** `null` is true for a header whose value is null, as Kafka has it. That value is empty. */
  readonly headers: readonly { key: string; value: Uint8Array; null?: boolean }[];
  /** The producer's timestamp. */
  readonly time: Date;
  /** When the broker accepted the record. */
  readonly appendTime: Date;
  /** Identifies the record across redeliveries. */
  readonly id: string;
  /** True if the record marks its key as deleted. Its value is then empty. */
  readonly tombstone?: boolean;
  /** The Kafka partition that holds the record, unless the topic is elastic. Producers ignore it. */
  readonly partition?: number;
  /** With `decode`: set if the key names a schema. */
  readonly keySchema?: RecordSchema | undefined;
  /** With `decode`: set if the value names a schema. */
  readonly valueSchema?: RecordSchema | undefined;
}

/** A response of a method from `withEncodedRecords`. */
export type EncodedPage = FetchResponse | ReadLastResponse;
