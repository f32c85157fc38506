import { Code } from "@connectrpc/connect";
import { checkFunctions, checkName, checkOptions } from "./arguments.js";
import { type Clear, recordClear, reportFlush } from "./clears.js";
import type { Client } from "./client.js";
import { Compressor } from "./compressor.js";
import { type Connection, connectionOf } from "./connection.js";
import {
  findRefusal,
  type Large,
  produceRequest,
  RecordEncoder,
  type RecordInput,
  type TombstoneInput,
} from "./encoder.js";
import { canceled, checkRange, fromProduceError, invalid, MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import { type ProduceResponse, ProduceService } from "./gen/malachi/v1/produce_pb.js";
import { type Evidence, Lane, type Send } from "./lane.js";
import { CountingLog } from "./log.js";
import { type Abortable, abortable, backoffMs, nextTurn, onAbort, sleep, throwIfAborted } from "./wait.js";

const routesMaxAgeMs = 60_000;
const maxBatchRecords = 8192;
/** Added to the size of each record, so that the buffer bounds the number of small ones too. */
const recordOverhead = 32;
/** How long a loop of `enqueue` calls may keep the event loop from sending requests. */
const maxBusyMs = 20;

export interface ProducerOptions {
  /** Independent streams. Each key stays in one lane, as do all keyless records. Default: 2. */
  lanes?: number;
  /** The size of a request. The default, 960 KiB, fits the body limit of a default nginx. */
  maxBatchBytes?: number;
  /** `send` and `enqueue` wait while this much is unacknowledged. The default is 32 MiB. */
  maxBufferedBytes?: number;
  /**
   * Compress requests with gzip, unless the protocol is gRPC-Web. It is on, except in browsers,
   * where a proxy on another origin must first allow the `Content-Encoding` header.
   */
  compression?: boolean;
}

export interface EnqueueOptions extends Abortable {
  /** Called once with the record's result: no error means that it is durable. */
  onResult?: (error: MalachiError | undefined) => void;
}

interface Pending {
  readonly encoded: Uint8Array;
  /** What the record counts towards the batch and the buffer. */
  readonly bytes: number;
  /** Set for a large record, until the topic's limit is known to allow it. */
  unchecked: Large | undefined;
  readonly sender: Sender;
  readonly onResult: EnqueueOptions["onResult"];
  readonly epoch: Epoch;
  readonly endSpan: ((error: unknown) => void) | undefined;
}

/** The records between two calls of `flush`. */
interface Epoch {
  pending: number;
  onDrained?: () => void;
}

interface Sender {
  readonly lane: Lane<Pending, MalachiError>;
  /** The broker's deduplication key. It is never reused, so neither is a sequence. */
  readonly producer: string;
  /** Added to the lane's sequences, to keep keyless records in the client's zone. */
  skipped?: number;
  running: boolean;
  /** The requests that were sent ahead, by sequence. */
  readonly ahead: Map<number, Promise<Attempt>>;
}

/** The error of each record, whether a resend is safe, and what else the response has shown. */
type Attempt = [faults: (MalachiError | undefined)[], evidence: Evidence];

/** Writes records to a topic in batches, in order per key, and without duplicates. */
export class Producer {
  readonly #connection: Connection;
  readonly #topic: string;
  readonly #maxBufferedBytes: number;
  readonly #senders: Sender[];
  readonly #encoder = new RecordEncoder();
  readonly #abort = new AbortController();
  /** Records that wait for room or for the topic's limit, in order, and how to wake each caller. */
  readonly #waiting = new Map<Pending, () => void>();
  #bufferedBytes = 0;
  #epoch: Epoch = { pending: 0 };
  #flushed = Promise.resolve();
  /** The first failure that no caller has observed, until `clearFailure`. */
  #failure: MalachiError | undefined;
  #lastClear: Clear | undefined;
  /** The waiting flushes. Each keeps its own copy of the failure, which cannot be cleared. */
  readonly #flushes = new Set<{ failure: MalachiError | undefined }>();
  readonly #failureLog: CountingLog;
  readonly #compressor: Compressor | undefined;
  /** The topic's size limit as last reported, or 0. */
  #recordLimit = 0;
  #routesExpireAt = 0;
  #closed = false;
  /** The next turn of the event loop, and since when it has been due. */
  #turn: { readonly since: number; readonly done: Promise<void> } | undefined;

  constructor(client: Client, topic: string, options: ProducerOptions = {}) {
    this.#connection = connectionOf(client);
    this.#topic = checkName("topic", topic);
    this.#failureLog = new CountingLog(this.#connection.logger, `failed records for topic ${topic}`);
    const compression = checkOptions(options).compression ?? !this.#connection.inBrowser;
    if (typeof compression !== "boolean") throw invalid("compression is not a boolean: use true for gzip, or false");
    this.#compressor = compression ? new Compressor() : undefined;
    this.#maxBufferedBytes = checkRange("maxBufferedBytes", options.maxBufferedBytes ?? 32 << 20, 1, Infinity);
    const maxBatchBytes = checkRange("maxBatchBytes", options.maxBatchBytes ?? 960 << 10, 1, 4 << 20);
    this.#senders = Array.from({ length: checkRange("lanes", options.lanes ?? 2, 1, 64) }, () => ({
      lane: new Lane({ maxBatchBytes, maxBatchRecords, backoffMs, timeoutMs: this.#connection.retryTimeoutMs }),
      producer: newProducerId(),
      running: false,
      ahead: new Map(),
    }));
  }

  /**
   * Writes a record, and resolves when it is durable. Concurrent calls are batched in call order.
   * An abort ends only the wait: a buffered record may still be stored, or else fails `flush`.
   */
  async send(record: RecordInput | TombstoneInput, options: Abortable = {}): Promise<void> {
    const { signal } = checkOptions(options);
    let failure: MalachiError | undefined;
    let onResult!: (error: MalachiError | undefined) => void;
    const settled = new Promise<void>((resolve) => {
      onResult = (error) => {
        if (!signal?.aborted) failure = error;
        else if (error) this.#recordUnobserved(error);
        resolve();
      };
    });
    await this.enqueue(record, { signal, onResult });
    await abortable(settled, signal, true).catch((error: unknown) => {
      throw failure ?? error;
    });
    if (failure) throw failure;
  }

  /**
   * Copies a record into the buffer. It waits only while that is full, or to confirm the topic's
   * size limit. If it throws, the record is not sent. A later failure goes to `onResult`. Without
   * it, `flush` and `close` throw the failure.
   */
  async enqueue(record: RecordInput | TombstoneInput, options?: EnqueueOptions): Promise<void> {
    if (options !== undefined) checkFunctions(checkOptions(options), "onResult");
    const signal = options?.signal;
    throwIfAborted(signal);
    if (this.#closed) throw new MalachiError(Code.FailedPrecondition, "the producer is closed: create another");
    const pending = this.#prepare(record, options?.onResult);
    pending.epoch.pending++;
    if (this.#waiting.size === 0 && this.#fits(pending)) {
      const now = performance.now();
      this.#admit(pending, now);
      this.#turn ??= { since: now, done: nextTurn().then(() => (this.#turn = undefined)) };
      if (now - this.#turn.since > maxBusyMs) await this.#turn.done;
      return;
    }
    await new Promise<void>((resolve, reject) => {
      let unlisten = (): void => undefined;
      this.#waiting.set(pending, () => {
        unlisten();
        resolve();
      });
      const refuse = (error: MalachiError): void => {
        if (!this.#waiting.delete(pending)) return;
        unlisten();
        this.#leaveEpoch(pending);
        this.#admitWaiting();
        notify(pending.endSpan, error);
        reject(error);
      };
      if (signal) unlisten = onAbort(signal, () => refuse(canceled(signal)));
      // The record keeps its place meanwhile, so that later ones cannot overtake it.
      if (pending.unchecked) this.#confirmLimit(pending, pending.unchecked).catch(refuse);
    });
  }

  /**
   * Waits for all earlier records. Once a record has failed without `onResult` or a waiting `send`,
   * every flush throws that failure, until `clearFailure`.
   */
  async flush(options: Abortable = {}): Promise<void> {
    const { signal } = checkOptions(options);
    if (this.#lastClear) reportFlush(this.#lastClear);
    const epoch = this.#epoch;
    this.#epoch = { pending: 0 };
    const drained = epoch.pending > 0 ? new Promise<void>((resolve) => (epoch.onDrained = resolve)) : undefined;
    this.#flushed = this.#flushed.then(() => drained);
    const flush = { failure: this.#failure };
    this.#flushes.add(flush);
    await abortable(this.#flushed, signal, true).finally(() => this.#flushes.delete(flush));
    if (flush.failure) throw flush.failure;
  }

  /**
   * Lets later flushes succeed again, and returns the failure that they would have thrown. A group
   * member that holds unflushed records still fails if its `beforeCommit` flushes this producer.
   */
  clearFailure(): MalachiError | undefined {
    const failure = this.#failure;
    this.#failure = undefined;
    if (failure) this.#lastClear = recordClear(failure);
    return failure;
  }

  /** Flushes, and refuses further records. An abort stops sending and fails the remaining ones. */
  async close(options: Abortable = {}): Promise<void> {
    const { signal } = checkOptions(options);
    this.#closed = true;
    const unlisten = onAbort(signal, () => this.#abort.abort(signal?.reason));
    await this.flush().finally(() => {
      unlisten();
      this.#failureLog.flush();
    });
  }

  #prepare(record: RecordInput | TombstoneInput, onResult: Pending["onResult"]): Pending {
    const { tracer } = this.#connection;
    const { encoded, key, large, endSpan } = this.#encoder.encodeTraced(record, this.#topic, tracer);
    const unchecked = large && findRefusal(large, this.#recordLimit) ? large : undefined;
    const bytes = encoded.length + recordOverhead;
    const sender = this.#pickSender(key, record.toPartition);
    return { encoded, bytes, unchecked, sender, onResult, epoch: this.#epoch, endSpan };
  }

  /** Lets a waiting large record continue, or throws. The limit may just have been raised. */
  async #confirmLimit(pending: Pending, large: Large): Promise<void> {
    const request = { topic: this.#topic, confirmLimit: true };
    const options = { signal: this.#abort.signal };
    const { message } = await this.#connection.unary(ProduceService.method.getRoutes, request, options);
    this.#recordLimit = message.recordMaxBytes;
    const refusal = findRefusal(large, message.recordMaxBytes);
    if (refusal) throw refusal;
    pending.unchecked = undefined;
    this.#admitWaiting();
  }

  /** A record larger than the whole buffer is admitted alone. */
  #fits({ bytes, unchecked }: Pending): boolean {
    if (unchecked) return false;
    return this.#bufferedBytes === 0 || this.#bufferedBytes + bytes <= this.#maxBufferedBytes;
  }

  #admit(pending: Pending, now: number): void {
    const { sender } = pending;
    this.#bufferedBytes += pending.bytes;
    sender.lane.add(pending, pending.bytes, now);
    if (sender.running) return this.#sendAhead(sender, now);
    sender.running = true;
    // A microtask later, so that the records of one synchronous loop share a request.
    queueMicrotask(() => void this.#run(sender));
  }

  #admitWaiting(): void {
    for (const [pending, wake] of this.#waiting) {
      if (!this.#fits(pending)) return;
      this.#waiting.delete(pending);
      this.#admit(pending, performance.now());
      wake();
    }
  }

  #pickSender(key: Uint8Array | undefined, partition: number | null | undefined): Sender {
    let hash = 0x811c9dc5; // FNV-1a
    for (const byte of key ?? []) hash = Math.imul(hash ^ byte, 0x01000193);
    return this.#senders[(partition ?? hash >>> 0) % this.#senders.length] as Sender;
  }

  /** Performs a lane's steps until it is idle. */
  async #run(sender: Sender): Promise<void> {
    const { lane } = sender;
    const { signal } = this.#abort;
    let batch = { sequence: 0, start: 0 };
    for (;;) {
      this.#admitWaiting();
      if (signal.aborted) {
        const outcomes = lane.abort(canceled(signal));
        for (const o of outcomes) this.#settle(o.item, o.fault, o.unknown);
        if (outcomes.length > 0) continue; // there is space for waiting records, which fail too
      }
      const step = lane.next(performance.now(), this.#pipelines);
      switch (step.kind) {
        case "idle":
          sender.running = false;
          return;
        case "wait":
          await sleep(step.ms, signal);
          break;
        case "expire": {
          const error = new MalachiError(Code.DeadlineExceeded, "not sent: retryTimeoutMs expired in the queue");
          for (const item of step.items) this.#settle(item, error, false);
          break;
        }
        case "send": {
          if (batch.sequence !== step.sequence) batch = { sequence: step.sequence, start: performance.now() };
          const attempt = (step.after ? sender.ahead.get(step.sequence) : undefined) ?? this.#attempt(sender, step);
          sender.ahead.delete(step.sequence);
          this.#sendAhead(sender, performance.now());
          const [faults, evidence] = await attempt;
          const outcomes = lane.finish(faults, performance.now(), evidence);
          for (const o of outcomes) this.#settle(o.item, o.fault, o.unknown);
          const retried = outcomes.length < step.items.length && faults.find((fault) => fault?.temporary);
          if (retried) this.#connection.reportRetry(`a batch for topic ${this.#topic}`, batch.start, retried);
        }
      }
    }
  }

  /** A browser has too few connections, and with a zone each response chooses the next sequence. */
  get #pipelines(): boolean {
    return !this.#connection.inBrowser && !this.#connection.zone;
  }

  #sendAhead(sender: Sender, now: number): void {
    for (let step; (step = sender.lane.sendAhead(now));) sender.ahead.set(step.sequence, this.#attempt(sender, step));
  }

  async #attempt(sender: Sender, step: Send<Pending>): Promise<Attempt> {
    const start = performance.now();
    const [faults, broker] = await this.#request(sender, step);
    const evidence = {
      broker,
      conflict: step.items.every((_, i) => faults[i]?.reason === Reason.CONFLICT && !faults[i].outcomeUnknown),
      superseded: faults.some((fault) => fault && "superseded" in fault.metadata),
      slow: performance.now() - start > this.#connection.requestTimeoutMs / 10,
      invalid: listInvalid(faults),
    };
    return [faults, evidence];
  }

  /** Sends a request once. Returns each record's error, and the broker. */
  async #request(
    sender: Sender,
    { sequence, items, after, broker }: Send<Pending>,
  ): Promise<[(MalachiError | undefined)[], (bigint | undefined)?]> {
    try {
      await this.#refreshRoutes();
      const { producer, skipped = 0 } = sender;
      const stamp = { producer, sequence: BigInt(sequence + skipped) };
      const order = after !== undefined && { afterSequence: BigInt(after && after + skipped), broker };
      const records = items.map((item) => item.encoded);
      const request = produceRequest({ topic: this.#topic, allowPartial: true, ...stamp, ...order }, records);
      const options = { signal: this.#abort.signal, retryMs: 0, atMostOnce: true, compressor: this.#compressor };
      const { message } = await this.#connection.unary(ProduceService.method.produce, request, options);
      this.#connection.reportWarning(message.results[0]?.warning);
      const errors = errorsByRecord(message, items.length);
      if (errors.some((error) => error?.code === Code.Unavailable)) this.#connection.failOver();
      // A resend must keep its sequence, so skip only after the whole batch is stored.
      if (!errors.some(Boolean) && !this.#pipelines) {
        sender.skipped = Math.max(skipped, Number(message.results[0]?.nextSequence ?? 0) - sequence - 1);
      }
      return [errors, message.results[0]?.broker];
    } catch (error) {
      return [items.map(() => error as MalachiError)];
    }
  }

  /** Discovers new brokers and the topic's limit, if they may have changed. */
  async #refreshRoutes(): Promise<void> {
    if (performance.now() < this.#routesExpireAt) return;
    this.#routesExpireAt = performance.now() + routesMaxAgeMs;
    const options = { signal: this.#abort.signal, retryMs: 0 };
    try {
      const routes = await this.#connection.unary(ProduceService.method.getRoutes, { topic: this.#topic }, options);
      this.#recordLimit = routes.message.recordMaxBytes;
    } catch {
      // The write reports the failure, if it matters.
    }
  }

  #settle(pending: Pending, fault: MalachiError | undefined, unknown: boolean): void {
    const error = fault?.withOutcome(unknown);
    this.#bufferedBytes -= pending.bytes;
    this.#leaveEpoch(pending);
    notify(pending.endSpan, error);
    if (pending.onResult) notify(pending.onResult, error);
    else if (error) this.#recordUnobserved(error);
  }

  #recordUnobserved(error: MalachiError): void {
    this.#failure ??= error;
    for (const flush of this.#flushes) flush.failure ??= error;
    this.#failureLog.add(error.message);
  }

  #leaveEpoch({ epoch }: Pending): void {
    if (--epoch.pending === 0) epoch.onDrained?.();
  }
}

export function newProducerId(): string {
  return crypto.getRandomValues(new Uint32Array(6)).join("-").padEnd(16, "-");
}

/** As in any other callback, an exception is uncaught. The producer continues. */
export function notify(callback: Pending["onResult"], error: MalachiError | undefined): void {
  try {
    callback?.(error);
  } catch (thrown) {
    queueMicrotask(() => {
      throw thrown;
    });
  }
}

/** Returns the indexes that the refusal of a request lists, as in "0-3,7-7". */
function listInvalid(faults: readonly (MalachiError | undefined)[]): Set<number> {
  const indexes = new Set<number>();
  for (const [, first, last] of (faults[0]?.metadata.invalid_records ?? "").matchAll(/(\d+)-(\d+)/g)) {
    for (let i = Number(first); i <= Number(last) && i < faults.length; i++) indexes.add(i);
  }
  return indexes;
}

/** A record counts as stored only if the response says so. */
function errorsByRecord({ results }: ProduceResponse, count: number): (MalachiError | undefined)[] {
  const errors: (MalachiError | undefined)[] = [];
  const covered = new Set<number>();
  for (const result of results) {
    if (!result.error && result.recordCount === count) return [];
    for (const { error, recordIndexes } of [result, ...result.parts]) {
      const converted = error && fromProduceError(error);
      // With a producer, the one result covers the whole request and lists no indexes.
      for (const i of recordIndexes.length > 0 ? recordIndexes : Array<undefined>(result.recordCount).keys()) {
        errors[i] = converted;
        covered.add(i);
      }
    }
  }
  if (covered.size === count) return errors;
  throw new MalachiError(Code.Internal, "the response does not cover every record", { outcomeUnknown: true });
}
