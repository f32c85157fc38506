import { Code } from "@connectrpc/connect";
import type { Client } from "./client.js";
import type { Connection } from "./connection.js";
import { pollWaitMs, type Start, startPosition } from "./consumer.js";
import { withEncodedRecords } from "./decoder.js";
import { checkRange, MalachiError } from "./errors.js";
import { Encoding, Reason } from "./gen/malachi/v1/common_pb.js";
import type { StartPosition } from "./gen/malachi/v1/fetch_pb.js";
import { GroupService } from "./gen/malachi/v1/group_pb.js";
import { ProduceService } from "./gen/malachi/v1/produce_pb.js";
import { Member } from "./member.js";
import { type ConsumerRecord, openPage, type PageOptions } from "./records.js";
import { type Abortable, leaseClock, onAbort, sleep, throwIfAborted } from "./wait.js";

export interface GroupOptions extends PageOptions, Abortable {
  /** The start position of a new group. The default is `earliest`. */
  from?: Start;
  /** A static identity. A restart under the same name gets its ranges back immediately. */
  name?: string;
  /** An unreachable member loses its ranges after this time. The default is 30 s. */
  sessionMs?: number;
  /** Called when the member was evicted. It rejoins, and uncommitted records are redelivered. */
  onLost?: () => void;
}

/**
 * Reads a topic as a member of a consumer group: at least once, and in order per key.
 *
 * A loop joins the group, and leaves it when it ends. A page is committed once the loop's body has
 * finished for all of its records. After `break`, an exception or an abort, it is redelivered.
 */
export class GroupConsumer implements AsyncIterable<ConsumerRecord> {
  readonly #connection: Connection;
  readonly #group: { topic: string; group: string };
  readonly #options: GroupOptions;
  readonly #join: { start: StartPosition; name: string; sessionMs: number };
  readonly #pollMethod = withEncodedRecords(GroupService.method.poll);
  readonly #now = leaseClock();
  readonly #state = new Member<ConsumerRecord>();
  /** Ends the long poll of the running loop, if there is one. */
  #polling: AbortController | undefined;
  /** An eviction has not been reported yet. */
  #evicted = false;

  constructor(client: Client, topic: string, group: string, options: GroupOptions = {}) {
    this.#connection = client.connection;
    this.#group = { topic, group };
    this.#options = options;
    this.#join = {
      start: startPosition(options.from),
      // With a name, a retried join replaces the member whose response was lost.
      name: options.name || `js-${crypto.getRandomValues(new Uint32Array(2)).join("")}`,
      sessionMs: checkRange("sessionMs", options.sessionMs ?? 30_000, 1000, 600_000),
    };
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<ConsumerRecord, void> {
    for await (const records of this.#run(1)) yield* records;
  }

  /** Yields the records page by page, for handlers that write them in bulk. */
  pages(): AsyncGenerator<readonly ConsumerRecord[], void> {
    return this.#run(Infinity);
  }

  /** Ends the loop after committing the current page. A shutdown then repeats no record. */
  stop(): void {
    this.#state.stop();
    this.#polling?.abort();
  }

  async *#run(maxRecords: number): AsyncGenerator<readonly ConsumerRecord[], void> {
    if (this.#polling) throw new MalachiError(Code.FailedPrecondition, "another loop is using this consumer");
    const { signal } = this.#options;
    const [polling, running] = [new AbortController(), new AbortController()];
    const unlisten = onAbort(signal, () => polling.abort(signal?.reason));
    const heartbeats = this.#keepAlive(running.signal);
    this.#polling = polling;
    let stopped = false;
    try {
      while (!stopped) {
        throwIfAborted(signal);
        const step = this.#state.next(this.#now(), maxRecords);
        if (step.kind === "deliver") {
          const count = step.records.length; // the application may change the array
          yield step.records;
          throwIfAborted(signal); // the abort may have interrupted the loop's body
          this.#state.finish(count);
        } else if (step.kind === "stop") {
          stopped = true;
        } else if (step.kind === "heartbeat") {
          await this.#heartbeat(step.member, signal);
        } else {
          await this.#poll(step.member, step.cursor, polling.signal);
        }
      }
    } finally {
      unlisten();
      running.abort();
      await heartbeats;
      this.#polling = undefined;
      await this.#leave(stopped ? this.#join.sessionMs : this.#connection.requestTimeoutMs).catch((error: unknown) => {
        // Otherwise it would hide why the loop ended. The session expires in any case.
        if (stopped) throw error;
      });
    }
  }

  async #poll(member: string, cursor: string, signal: AbortSignal): Promise<void> {
    const { maxRecords = 500, maxBytes = 0, failOnGap = false } = this.#options;
    const page = { maxRecords, maxBytes, failOnGap, waitMs: pollWaitMs, encoding: Encoding.DATA };
    const request = { ...this.#group, ...this.#join, ...page, member, cursor };
    const sentAt = this.#now();
    try {
      if (!member) await this.#prepareJoin(signal);
      // An interrupted join would leave a member behind until its session expires.
      const limits = { attemptMs: this.#connection.requestTimeoutMs + pollWaitMs };
      const options = { ...limits, signal: member ? signal : this.#options.signal };
      const { message } = await this.#connection.unary(this.#pollMethod, request, options);
      const records = message.page ? openPage(message.page, this.#options) : [];
      const lease = { member: message.member, sentAt, aliveMs: message.aliveMs };
      this.#state.acceptPage(member, lease, records, message.page?.cursor ?? cursor);
    } catch (error) {
      if (!signal.aborted) this.#handleFailure(member, error);
    }
  }

  /** Reports an eviction, and discovers the other brokers. */
  async #prepareJoin(signal: AbortSignal | undefined): Promise<void> {
    if (this.#evicted) {
      this.#evicted = false;
      this.#options.onLost?.();
      if (this.#options.name) await this.#checkNameIsFree(signal);
    }
    await this.#connection.unary(ProduceService.method.getRoutes, { topic: this.#group.topic }, { signal });
  }

  /** Two consumers with one name would evict each other forever. */
  async #checkNameIsFree(signal: AbortSignal | undefined): Promise<void> {
    const { message } = await this.#connection.unary(GroupService.method.describeGroup, this.#group, { signal });
    if (message.members.some(({ name }) => name === this.#join.name)) {
      const text = `another consumer has joined under the name ${this.#join.name}: give each its own name`;
      throw new MalachiError(Code.FailedPrecondition, text, { reason: Reason.MEMBER_GONE });
    }
  }

  async #heartbeat(member: string, signal: AbortSignal | undefined): Promise<void> {
    // A hung broker must leave time to try another one within the session.
    const attemptMs = Math.min(this.#connection.requestTimeoutMs, Math.max(Math.ceil(this.#join.sessionMs / 6), 500));
    const request = { ...this.#group, member };
    const sentAt = this.#now();
    try {
      const { message } = await this.#connection.unary(GroupService.method.heartbeat, request, { signal, attemptMs });
      this.#state.renew({ member, sentAt, aliveMs: message.aliveMs });
    } catch (error) {
      this.#handleFailure(member, error);
    }
  }

  async #keepAlive(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      if (this.#state.needsHeartbeat(this.#now())) {
        // If this keeps failing, the lease expires and the loop gets the error from its own call.
        await this.#heartbeat(this.#state.position.member, signal).catch(() => undefined);
      }
      await sleep(this.#join.sessionMs / 12, signal);
    }
  }

  /** Ends the membership after an eviction, and throws any other error. */
  #handleFailure(member: string, error: unknown): void {
    if (!member || !isMemberGone(error)) throw error;
    if (this.#state.lose(member)) this.#evicted = true;
  }

  async #leave(limitMs: number): Promise<void> {
    const position = this.#state.position;
    if (!this.#state.lose(position.member)) return;
    const retryMs = Math.min(this.#connection.retryTimeoutMs, limitMs);
    try {
      await this.#connection.unary(GroupService.method.leave, { ...this.#group, ...position }, { retryMs });
    } catch (error) {
      if (!isMemberGone(error)) throw error; // a retry gets that if the first attempt succeeded
    }
  }
}

function isMemberGone(error: unknown): boolean {
  return error instanceof MalachiError && error.reason === Reason.MEMBER_GONE;
}
