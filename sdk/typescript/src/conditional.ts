import { create } from "@bufbuild/protobuf";
import { Code } from "@connectrpc/connect";
import { checkName, checkOptions } from "./arguments.js";
import type { Client } from "./client.js";
import { type Connection, connectionOf } from "./connection.js";
import { RecordEncoder, type RecordInput, type TombstoneInput, withRecords } from "./encoder.js";
import { invalid, MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import { ConditionalService, ProduceIfRequestSchema } from "./gen/malachi/v1/conditional_pb.js";
import { newProducerId, notify } from "./producer.js";
import type { Abortable } from "./wait.js";

export interface ProduceIfOptions extends Abortable {
  /**
   * The ID that the key's last record must have, which may be a tombstone. With `null` or
   * `undefined`, the key must have no record at all.
   */
  lastId: string | null | undefined;
}

/** {@link produceIf} stored nothing, because the key's last record is not the expected one. */
export class ConditionFailedError extends MalachiError {
  /** The ID of the key's last record, or `undefined` if there is none. */
  readonly lastId: string | undefined;
  /** True if the key is deleted. Passing `lastId` writes it again. */
  readonly lastIsTombstone: boolean;

  constructor(message: string, metadata: Readonly<Record<string, string>> = {}) {
    super(Code.FailedPrecondition, message, { reason: Reason.CONDITION_FAILED, metadata });
    this.lastId = metadata.last_id === "" ? undefined : metadata.last_id;
    this.lastIsTombstone = metadata.last_is_tombstone === "true";
  }

  /** @internal */
  static override [Symbol.hasInstance](value: unknown): boolean {
    return value instanceof MalachiError && "lastId" in value; // also for another copy of this module
  }
}

/**
 * Well below the hour after which a range may forget a producer. The retry of a stored request
 * would then be refused.
 */
const deduplicationWindowMs = 1_800_000;

/** A producer serves one call at a time. It is reused, because a range remembers only so many. */
const idleProducers = new WeakMap<Connection, { producer: string; sequence: bigint }[]>();

/**
 * Appends records of one key if its last record is the expected one, and returns their IDs once
 * they are durable. It stores all of them or none, and does not wait for any `Producer`.
 *
 * It throws {@link ConditionFailedError} if the condition is false. Temporary failures are retried
 * without duplicates. The records may be stored despite an error only if it has `outcomeUnknown`.
 */
export async function produceIf(
  client: Client,
  topic: string,
  records: RecordInput | TombstoneInput | readonly (RecordInput | TombstoneInput)[],
  options: ProduceIfOptions,
): Promise<string[]> {
  const connection = connectionOf(client);
  checkName("topic", topic);
  if (!("lastId" in checkOptions(options)))
    throw invalid("lastId is missing: use a record's ID, or null for a new key");
  checkName("lastId", options.lastId ?? "");
  const encoder = new RecordEncoder();
  const prepared = [];
  let failure: MalachiError | undefined;
  try {
    for (const record of [records].flat()) prepared.push(encoder.encodeTraced(record, topic, connection.tracer));
    const encoded = prepared.map((record) => record.encoded);
    return await send(connection, topic, encoded, options);
  } catch (error) {
    failure = error as MalachiError;
    throw error;
  } finally {
    for (const { endSpan } of prepared) notify(endSpan, failure);
  }
}

/** Numbers a request, and resends it until it has a final result. */
async function send(
  connection: Connection,
  topic: string,
  records: readonly Uint8Array[],
  { lastId, signal }: ProduceIfOptions,
): Promise<string[]> {
  const idle = idleProducers.get(connection) ?? [];
  idleProducers.set(connection, idle);
  const stamp = idle.pop() ?? { producer: newProducerId(), sequence: 0n };
  stamp.sequence++;
  const request = withRecords(create(ProduceIfRequestSchema, { topic, ...stamp }), records);
  request.condition = lastId ? { case: "ifLastId", value: lastId } : { case: "ifAbsent", value: true };
  const began = Date.now(); // it also counts while the machine is suspended
  const onUnknown = (): void => void (request.retry = true);
  const { message } = await connection
    .unary(ConditionalService.method.produceIf, request, { signal, onUnknown })
    .catch((error: unknown) => {
      throw explain(error as MalachiError, request.retry, Date.now() - began);
    })
    .finally(() => idle.push(stamp));
  connection.reportWarning(message.warning);
  if (message.ids.length === records.length) return message.ids;
  throw new MalachiError(Code.Internal, "the response does not cover every record", { outcomeUnknown: true });
}

/** Only a timely refusal proves that an attempt with an unknown outcome was not stored. */
function explain(error: MalachiError, unknown: boolean, tookMs: number): MalachiError {
  if (error.reason !== Reason.CONDITION_FAILED) return error.withOutcome(unknown);
  if (!unknown || tookMs <= deduplicationWindowMs) return new ConditionFailedError(error.message, error.metadata);
  const message = "the retry came too late to tell whether the records were stored: read the key";
  return new MalachiError(Code.DeadlineExceeded, message, { outcomeUnknown: true });
}
