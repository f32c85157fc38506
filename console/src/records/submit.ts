// Stores the records of a form once, however often the form is submitted.
import { create } from "@bufbuild/protobuf";
import { MalachiError, ProduceService, type ProducerRecord } from "@malachilog/client";
import { type ProduceRequest, ProduceRequestSchema } from "@malachilog/client/v1/produce_pb";
import { client } from "../api/client";
import { sleep } from "./read";

const [patienceMs, retryMs] = [10_000, 500];

export type Build = () => ProducerRecord[] | Promise<ProducerRecord[]>;

/** Belongs to one form. A form that is opened again stores equal records again. */
export class Submitter {
  /**
   * The requests that may be stored, by what was typed. They are not built again, because the result
   * can differ: a stored tombstone changes the encodings that its key has, for example.
   */
  readonly #unsettled = new Map<string, ProduceRequest>();

  /** `typed` has all input of `build`, because an edited record is another record. */
  async store(topic: string, typed: unknown[], build: Build): Promise<{ count: number; warning: string }> {
    const input = JSON.stringify([topic, typed]);
    const request = this.#unsettled.get(input) ?? toRequest(topic, await build());
    const deadline = performance.now() + patienceMs;
    for (;;) {
      try {
        const { results } = await client.service(ProduceService).produce(request, { timeoutMs: patienceMs });
        return { count: request.records.length, warning: results[0]?.warning ?? "" };
      } catch (error) {
        if (!(error instanceof MalachiError)) throw error;
        if (error.outcomeUnknown) this.#unsettled.set(input, request);
        if (error.temporary && performance.now() < deadline) {
          await sleep(retryMs);
          continue;
        }
        if (!this.#unsettled.has(input)) throw error;
        const advice = "The record may have been stored. Submit this form again unchanged: that stores no duplicate.";
        throw new Error(`${error.message}. ${advice}`, { cause: error });
      }
    }
  }
}

/** `crypto.randomUUID` would need HTTPS. */
function newProducerId(): string {
  return `console-${crypto.getRandomValues(new Uint32Array(6)).join("-")}`;
}

function toRequest(topic: string, records: ProducerRecord[]): ProduceRequest {
  const toPayload = (data: Uint8Array | string) =>
    ({ form: { case: "data", value: typeof data === "string" ? new TextEncoder().encode(data) : data } }) as const;
  return create(ProduceRequestSchema, {
    topic,
    producer: newProducerId(), // brokers recognize a resend by it
    sequence: 1n,
    records: records.map(({ key, value, headers = [], tombstone, toPartition }) => ({
      key: key === undefined ? undefined : toPayload(key),
      value: tombstone ? undefined : toPayload(value),
      headers: headers.map((h) => ({ key: h.key, value: toPayload(h.value), null: h.null ?? false })),
      tombstone: tombstone ?? false,
      toPartition,
    })),
  });
}
