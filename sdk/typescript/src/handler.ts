import { checkName, checkOptions } from "./arguments.js";
import type { Client } from "./client.js";
import type { Connection } from "./connection.js";
import { RecordEncoder, type RecordInput } from "./encoder.js";
import { checkRange, invalid } from "./errors.js";
import { CountingLog, type Logger } from "./log.js";
import { Producer } from "./producer.js";
import type { ConsumerRecord } from "./types.js";
import { maxTimerMs, sleep, throwIfAborted } from "./wait.js";
import type { Job, Outcome } from "./workers.js";

const headerPrefix = "malachi-dead-letter-";
const maxErrorBytes = 1024;
const crashed = "the process ended while it handled this record, or sent no heartbeat within the session timeout";

/** Processes a record. It fails by throwing, or by returning a promise that rejects. */
export type Handler = (record: ConsumerRecord) => unknown;

export interface HandleOptions {
  /** Attempts per record, including the first. The default is 3; `Infinity` is allowed. */
  maxAttempts?: number;
  /** The delay before the first retry, which then doubles. The default is 100 ms. */
  minBackoffMs?: number;
  /** The longest delay. The default is 10 s. */
  maxBackoffMs?: number;
  /** An existing topic for the records that have used up their attempts. */
  deadLetterTopic?: string | undefined;
  /**
   * How many records are handled at a time: up to 1,024, default 1. Above 1, the records of a key
   * keep their order, and those without a key have none. It cannot be combined with `beforeCommit`.
   */
  concurrency?: number;
}

/** Runs a handler with retries, and sends the records that it keeps failing on to a topic. */
export class Retrier {
  readonly #connection: Connection;
  readonly #source: { topic: string; group: string };
  readonly #handler: Handler;
  readonly #signal: AbortSignal | undefined;
  readonly #maxAttempts: number;
  readonly #minBackoffMs: number;
  readonly #maxBackoffMs: number;
  readonly #deadLetters: { topic: string; producer: Producer; log: CountingLog } | undefined;

  constructor(
    client: Client,
    source: { topic: string; group: string },
    handler: Handler,
    options: HandleOptions,
    signal: AbortSignal | undefined,
  ) {
    if (typeof handler !== "function") throw invalid(`the handler is of type ${typeof handler}: use a function`);
    const { maxAttempts = 3, minBackoffMs = 100, deadLetterTopic: topic } = checkOptions(options);
    const { maxBackoffMs = Math.max(10_000, minBackoffMs) } = options;
    this.#connection = client.connection;
    this.#source = source;
    this.#handler = handler;
    this.#signal = signal;
    this.#maxAttempts = checkRange("maxAttempts", maxAttempts, 1, Infinity);
    this.#minBackoffMs = checkRange("minBackoffMs", minBackoffMs, 0, maxTimerMs);
    this.#maxBackoffMs = checkRange("maxBackoffMs", maxBackoffMs, 0, maxTimerMs);
    if (!topic) return;
    if (checkName("deadLetterTopic", topic) === source.topic) {
      throw invalid(`deadLetterTopic is ${topic}, which the group reads: use another topic`);
    }
    const summary = `records of group ${source.group} sent from topic ${source.topic} to dead-letter topic ${topic}`;
    const log = new CountingLog(this.#connection.logger, summary);
    this.#deadLetters = { topic, log, producer: new Producer(client, topic, { lanes: 1 }) };
  }

  /**
   * Returns the job that handles a record, or stores its dead letter. It abandons the record if the
   * member was evicted or `interrupt` has ended the retries. Earlier crashes count as attempts.
   */
  createJob(
    record: ConsumerRecord,
    crashes: number,
    confirmLease: () => Promise<boolean>,
    interrupt: AbortSignal,
  ): Job {
    const { tracer } = this.#connection;
    const handler = this.#handler;
    let attempts = crashes;
    let backoffMs = this.#minBackoffMs / 2;
    return async () => {
      let failure: unknown = crashed;
      if (attempts < this.#maxAttempts) {
        if (!(await confirmLease())) return "abandoned";
        try {
          await (tracer ? tracer.process(this.#source, record, () => handler(record)) : handler(record));
          return "handled";
        } catch (error) {
          failure = error;
        }
        throwIfAborted(this.#signal); // the abort may be why the handler failed
        backoffMs = Math.min(2 * backoffMs, this.#maxBackoffMs);
        if (++attempts < this.#maxAttempts) return interrupt.aborted ? "abandoned" : backoffMs;
      }
      if (!(await confirmLease())) return "abandoned";
      await this.#sendDeadLetter(record, attempts, failure);
      return "dead";
    };
  }

  /** Makes all attempts of a job, and waits for their backoffs. */
  async retryInPlace(job: Job, interrupt: AbortSignal): Promise<Outcome> {
    for (;;) {
      const result = await job();
      if (typeof result !== "number") return result;
      await sleep(result, interrupt);
      throwIfAborted(this.#signal);
      if (interrupt.aborted) return "abandoned";
    }
  }

  async close(): Promise<void> {
    this.#deadLetters?.log.flush();
    // Only an aborted dead letter can remain, and its record is not committed.
    await this.#deadLetters?.producer.close({ signal: this.#signal }).catch(() => undefined);
  }

  async #sendDeadLetter(record: ConsumerRecord, attempts: number, failure: unknown): Promise<void> {
    if (!this.#deadLetters) {
      // The error is the application's, so only the log can name the record.
      const { topic, group } = this.#source;
      const text = `record ${record.id} of topic ${topic} failed ${attempts} times in group ${group}`;
      this.#connection.logger.warn(`${text}, and stays uncommitted`);
      throw failure;
    }
    const letter = makeDeadLetter(this.#source, record, attempts, failure, this.#connection.logger);
    await this.#deadLetters.producer.send(letter, { signal: this.#signal });
    this.#deadLetters.log.add(`record ${record.id}, after ${attempts} attempts`);
  }
}

/** Adds the headers that describe a failure. If the record has no room for them, it logs them. */
export function makeDeadLetter(
  source: { topic: string; group: string },
  record: ConsumerRecord,
  attempts: number,
  failure: unknown,
  logger: Logger,
): RecordInput {
  const fields = { ...source, id: record.id, attempts: String(attempts), error: describeFailure(failure) };
  const added = Object.entries(fields).map(([name, value]) => ({ key: headerPrefix + name, value }));
  const letter = {
    ...record,
    headers: [...record.headers.filter(({ key }) => !key.startsWith(headerPrefix)), ...added],
  };
  if (new RecordEncoder().encodeIfFits(letter, record)) return letter;
  logger.warn(`a dead letter had no room for these headers: ${JSON.stringify(fields)}`);
  return record;
}

/** Returns what a handler threw as well-formed text of at most `maxErrorBytes`. */
function describeFailure(failure: unknown): string {
  let text: string;
  try {
    text = String(failure);
    if (text === "[object Object]") text = JSON.stringify(failure);
  } catch {
    text = "the handler threw a value that cannot be converted to text";
  }
  const bytes = new Uint8Array(maxErrorBytes);
  return new TextDecoder().decode(bytes.subarray(0, new TextEncoder().encodeInto(text, bytes).written));
}
