import { create, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { Code } from "@connectrpc/connect";
import { checkName, checkOptions, describeType } from "./arguments.js";
import type { Client } from "./client.js";
import { type Connection, connectionOf } from "./connection.js";
import { RecordEncoder, type RecordInput, type TombstoneInput, withRecords } from "./encoder.js";
import { invalid, MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import {
  TopicWriteSchema,
  type TransactPositionSchema,
  type TransactRequest,
  TransactRequestSchema,
  TransactionService,
} from "./gen/malachi/v1/transaction_pb.js";
import { newProducerId, notify } from "./producer.js";
import type { Abortable } from "./wait.js";

/** Records of a transaction for one topic. */
export interface Write {
  topic: string;
  records: readonly (RecordInput | TombstoneInput)[];
}

type Position = MessageInitShape<typeof TransactPositionSchema>;

/** A producer, and the sequence of its last committed transaction. */
interface Stamp {
  readonly producer: string;
  sequence: bigint;
}

/** Well below the hour after which a producer is forgotten, and a retry would be stored again. */
const resendWindowMs = 1_800_000;

/** A private producer serves one call at a time. It is reused, because the cluster stores each. */
const idleProducers = new WeakMap<Connection, Stamp[]>();

/**
 * Stores records in several topics: all of them or none. It resolves when they are readable, and
 * does not wait for any `Producer`. Calls may be concurrent.
 *
 * Temporary failures are retried without duplicates. The records may be stored despite an error
 * only if it has `outcomeUnknown`.
 */
export async function transact(client: Client, writes: readonly Write[], options: Abortable = {}): Promise<void> {
  const { signal } = checkOptions(options);
  await new Draft(connectionOf(client)).write(writes, { signal });
}

/**
 * Numbers its transactions under a name, so that a program can resume after a restart. If two
 * instances use a name, the one that falls behind gets `STALE_SEQUENCE` from then on.
 */
export class NamedProducer {
  readonly #connection: Connection;
  readonly #stamp: Stamp;
  /** Why the next sequence is not known. */
  #refusal: string | undefined;

  private constructor(connection: Connection, stamp: Stamp) {
    this.#connection = connection;
    this.#stamp = stamp;
  }

  /** Reads the name's last sequence. A name needs the grant `transaction`, unless it starts with `~`. */
  static async open(client: Client, name: string, options: Abortable = {}): Promise<NamedProducer> {
    const connection = connectionOf(client);
    const { signal } = checkOptions(options);
    const { message } = await connection.unary(
      TransactionService.method.getTransaction,
      { id: checkName("name", name) },
      { signal },
    );
    return new NamedProducer(connection, { producer: name, sequence: message.transaction?.sequence ?? 0n });
  }

  /** The number of the last committed transaction. It is 0 for a new name, or one idle for 7 days. */
  get sequence(): bigint {
    return this.#stamp.sequence;
  }

  /**
   * Commits the next transaction, as {@link transact} does. Await each call before the next. After
   * an error with `outcomeUnknown`, open the producer again, and continue from its `sequence`.
   */
  async transact(writes: readonly Write[], options: Abortable = {}): Promise<void> {
    const { signal } = checkOptions(options);
    if (this.#refusal) throw new MalachiError(Code.FailedPrecondition, this.#refusal);
    this.#refusal = "another transaction of this producer is in progress: await each call before the next";
    try {
      await new Draft(this.#connection).write(writes, { signal, stamp: this.#stamp });
      this.#refusal = undefined;
    } catch (error) {
      const unknown = error instanceof MalachiError && error.outcomeUnknown;
      const text = "the outcome of the last transaction is unknown: open the producer again, and read its sequence";
      this.#refusal = unknown ? text : undefined;
      throw error;
    }
  }
}

interface CommitOptions extends Abortable {
  /** The default is a private producer. */
  stamp?: Stamp;
  position?: Position;
}

/** One transaction, from its first record to its result. */
export class Draft {
  readonly #connection: Connection;
  readonly #encoder = new RecordEncoder();
  readonly #topics = new Map<string, Uint8Array[]>();
  readonly #spans: ((error: unknown) => void)[] = [];
  #sealed = false;

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  add(topic: string, record: RecordInput | TombstoneInput): void {
    if (this.#sealed) {
      throw new MalachiError(Code.FailedPrecondition, "the handler has returned: add its output before it does");
    }
    const { encoded, endSpan } = this.#encoder.encodeTraced(record, checkName("topic", topic), this.#connection.tracer);
    const records = this.#topics.get(topic) ?? [];
    this.#topics.set(topic, records);
    records.push(encoded);
    if (endSpan) this.#spans.push(endSpan);
  }

  write(writes: readonly Write[], options: CommitOptions): Promise<void> {
    return this.run((): void => this.#addAll(writes), options);
  }

  #addAll(writes: readonly Write[]): void {
    const checkList = (name: string, value: unknown, example: string): void => {
      if (!Array.isArray(value)) throw invalid(`${name} are ${describeType(value)}: use a list of ${example}`);
    };
    checkList("the writes", writes, "{ topic, records }");
    for (const write of writes) {
      checkList("the records of a write", (write as Partial<Write> | null)?.records, "{ key, value }");
      for (const record of write.records) this.add(write.topic, record);
    }
    if (this.#topics.size === 0) throw invalid("the transaction is empty: pass at least one record");
  }

  /** Commits the records that `fill` adds, unless it throws. */
  async run(fill: (() => void) | (() => Promise<void>), options: CommitOptions): Promise<void> {
    let failure: MalachiError | undefined;
    try {
      await fill();
      this.#sealed = true;
      await this.#commit(options);
    } catch (error) {
      failure = error as MalachiError;
      throw error;
    } finally {
      this.#sealed = true;
      for (const endSpan of this.#spans) notify(endSpan, failure);
    }
  }

  async #commit({ stamp: named, position, signal }: CommitOptions): Promise<void> {
    const connection = this.#connection;
    const idle = idleProducers.get(connection) ?? [];
    idleProducers.set(connection, idle);
    const stamp = named ?? idle.pop() ?? { producer: `~${newProducerId()}`, sequence: 0n };
    const request = create(TransactRequestSchema, {
      producer: stamp.producer,
      sequence: stamp.sequence + 1n,
      writes: Array.from(this.#topics, ([topic, records]) => withRecords(create(TopicWriteSchema, { topic }), records)),
      ...(position && { position }),
    });
    const advice = position ? "lower the consumer's maxRecords or maxBytes" : "split it";
    const count = [...this.#topics.values()].reduce((sum, records) => sum + records.length, 0);
    checkLimit(this.#topics.size, 64, "topics", advice);
    checkLimit(count, 65_536, "records", advice);
    checkLimit(toBinary(TransactRequestSchema, request).length, 8 << 20, "bytes", advice);
    await send(connection, request, signal);
    stamp.sequence++;
    if (!named) idle.push(stamp); // not after a failure, when its sequence may be in use
  }
}

/** Resends a request unchanged until it has a final result. */
async function send(connection: Connection, request: TransactRequest, signal: AbortSignal | undefined): Promise<void> {
  const began = Date.now(); // it also counts while the machine is suspended
  let unknown = false;
  const onUnknown = (): void => void (unknown = true);
  const onRetry = (): void => {
    if (!unknown || Date.now() - began <= resendWindowMs) return;
    throw new MalachiError(Code.DeadlineExceeded, "it is too late to retry the transaction without duplicates");
  };
  const { message } = await connection
    .unary(TransactionService.method.transact, request, { signal, onUnknown, onRetry, topic: request.writes[0]?.topic })
    .catch((error: unknown) => {
      // A refusal settles nothing, because an earlier attempt can still be in progress.
      throw (error as MalachiError).withOutcome(unknown);
    });
  connection.reportWarning(message.warning);
}

function checkLimit(actual: number, limit: number, unit: string, advice: string): void {
  if (actual <= limit) return;
  const message = `the transaction has ${actual} ${unit}, and the limit is ${limit}: ${advice}`;
  throw new MalachiError(Code.ResourceExhausted, message, { reason: Reason.LIMIT_EXCEEDED });
}
