import type { FetchResponse, ReadLastResponse } from "./gen/malachi/v1/fetch_pb.js";

export interface Header {
  key: string;
  value: Uint8Array | string;
  /** Marks the value as null, which Kafka distinguishes from an empty one. The value must be empty. */
  null?: boolean | undefined;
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
}

/** A response of a method from `withEncodedRecords`. */
export type EncodedPage = FetchResponse | ReadLastResponse;
