// Stores the records of a form once, however often the form is submitted.
import { create, toJsonString } from "@bufbuild/protobuf";
import { MalachiError, ProduceService, type ProducerRecord } from "@malachilog/client";
import { type ProduceRequest, ProduceRequestSchema } from "@malachilog/client/v1/produce_pb";
import { client } from "../api/client";
import { sleep } from "./read";

const [patienceMs, retryMs] = [10_000, 500];

interface Submission {
  /** Brokers recognize a resend by this ID. */
  readonly producer: string;
  mayBeStored: boolean;
}

/** Belongs to one form. A form that is opened again stores equal records again. */
export class Submitter {
  /** By the content of the request, because an edited record is another record. */
  readonly #submissions = new Map<string, Submission>();

  /** Returns the broker's warning, or "". */
  async store(topic: string, records: ProducerRecord[]): Promise<string> {
    const request = toRequest(topic, records);
    const content = toJsonString(ProduceRequestSchema, request);
    const submission = this.#submissions.get(content) ?? { producer: newProducerId(), mayBeStored: false };
    this.#submissions.set(content, submission);
    const stamped = { ...request, producer: submission.producer, sequence: 1n };
    const deadline = performance.now() + patienceMs;
    for (;;) {
      try {
        const { results } = await client.service(ProduceService).produce(stamped, { timeoutMs: patienceMs });
        return results[0]?.warning ?? "";
      } catch (error) {
        if (!(error instanceof MalachiError)) throw error;
        submission.mayBeStored ||= error.outcomeUnknown;
        if (error.temporary && performance.now() < deadline) {
          await sleep(retryMs);
          continue;
        }
        if (!submission.mayBeStored) throw error;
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
    records: records.map(({ key, value, headers = [], tombstone, toPartition }) => ({
      key: key === undefined ? undefined : toPayload(key),
      value: tombstone ? undefined : toPayload(value),
      headers: headers.map((h) => ({ key: h.key, value: toPayload(h.value), null: h.null ?? false })),
      tombstone: tombstone ?? false,
      toPartition,
    })),
  });
}
