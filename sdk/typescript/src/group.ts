import { Code } from "@connectrpc/connect";
import { checkFunctions, checkName, checkOptions } from "./arguments.js";
import { countClears, flushSince } from "./clears.js";
import type { Client } from "./client.js";
import { type Connection, connectionOf } from "./connection.js";
import { pollWaitMs, type Start, startPosition } from "./consumer.js";
import type { RecordInput, TombstoneInput } from "./encoder.js";
import { checkRange, invalid, MalachiError } from "./errors.js";
import { Encoding, Reason } from "./gen/malachi/v1/common_pb.js";
import { FetchService, type StartPosition } from "./gen/malachi/v1/fetch_pb.js";
import { GroupService } from "./gen/malachi/v1/group_pb.js";
import { ProduceService } from "./gen/malachi/v1/produce_pb.js";
import { type Handler, type HandleOptions, makeDeadLetter, Retrier } from "./handler.js";
import type { Location, Mark, MemberConfig, Request } from "./member.js";
import { defaultPageRecords, Membership } from "./membership.js";
import { awaitMerge } from "./merge.js";
import { checkPageOptions, type PageOptions } from "./records.js";
import { Draft } from "./transaction.js";
import type { ConsumerRecord } from "./types.js";
import {
  type Abortable,
  abortable,
  backoffMs,
  follow,
  maxTimerMs,
  nextTurn,
  onAbort,
  sleep,
  throwIfAborted,
} from "./wait.js";
import { type Job, Workers } from "./workers.js";

export interface GroupOptions extends PageOptions, Abortable {
  /** The start position of a new group. The default is `earliest`. */
  from?: Start;
  /** A static identity. A restart under the same name gets its ranges back immediately. */
  name?: string;
  /** An unreachable member loses its ranges after this time. The default is 30 s. */
  sessionMs?: number;
  /**
   * Called when uncommitted records will be redelivered, because the member was evicted or did not
   * commit for a rebalance. The loop continues. By default, this causes a warning.
   */
  onLost?: () => void;
  /** With `manual`, the application calls `commit`. The default is `auto`. */
  commit?: "auto" | "manual";
  /** The interval of automatic commits. The default is 1 s. */
  commitEveryMs?: number;
  /**
   * Makes the output of the processed records durable. It runs between records, before they are
   * committed. If it fails, they are not committed, and the loop ends with its error. With
   * automatic commits it must not await `commit`, which would wait for it in turn. After `stop` or
   * an abort, it fails if it takes another 30 s, or `sessionMs` if that is longer.
   */
  beforeCommit?: () => unknown;
  /** End the loop after the records that were acknowledged before it began. */
  exitAtEnd?: boolean;
}

export interface BatchOptions {
  /** The size of a full batch. The default is 500. */
  maxRecords?: number;
  /** How long a batch may take to fill after its first record has arrived. The default is 1 s. */
  maxWaitMs?: number;
}

/** Collects the records that are committed with a batch. It is valid until the handler ends. */
export interface Output {
  /** Copies a record into the transaction. It throws if the record is invalid. */
  add(topic: string, record: RecordInput | TombstoneInput): void;
  /** Adds a record of the batch that could not be processed, with the headers of a dead letter. */
  addDeadLetter(topic: string, record: ConsumerRecord, cause: unknown): void;
}

/** Transforms a batch. It fails by throwing, or by returning a promise that rejects. */
export type ProcessHandler = (batch: readonly ConsumerRecord[], out: Output) => unknown;

type Delivery = Pick<MemberConfig, "maxRecords" | "maxWaitMs" | "commitEach" | "concurrency">;

const singly: Delivery = { maxRecords: 1, maxWaitMs: 0, commitEach: false, concurrency: 1 };

/** The least time that `beforeCommit` gets after `stop` or an abort. */
const minFlushLimitMs = 30_000;

/** The size of a page while a loop over single records waits for a backlog. */
const backlogPageRecords = 4000;

const evicted = "was evicted (likely cause: a blocked event loop, or no connection, for longer than the session)";

/** The state of one running loop. */
interface Loop {
  membership: Membership;
  /** Aborted by `stop`, and by the application's signal. */
  readonly shutdown: AbortController;
  /** Aborted with `shutdown`, and when the loop ends. */
  readonly interrupt: AbortController;
  readonly deadLetterTopic: string | undefined;
  readonly delivery: Delivery;
  readonly workers: Workers | undefined;
  /** The cursor at which reading ends, with `exitAtEnd`. */
  end: string;
  /** The poll in flight. Once it has ended, `accept` applies its page or throws its error. */
  poll?: { readonly abort: AbortController; accept?: (options: PageOptions) => boolean } | undefined;
  /** Consecutive polls that did not advance. */
  idlePolls: number;
  /** Rebalances that the application has ignored since its last commit. */
  stalls: number;
  /** The result of `countClears` when the member last held no unflushed record. */
  clears: number;
  /** Ends the current wait. */
  wake?: () => void;
  /** The explicit commits in progress. */
  committing?: Promise<unknown> | undefined;
  /** Resolves when the flushes so far have ended. */
  flushing: Promise<unknown>;
  /** Only transactions may commit the delivered records. */
  readonly transactional: boolean;
  /** The failure of `beforeCommit`. */
  failure?: { readonly error: unknown };
}

/**
 * Reads a topic as a member of a consumer group: at least once, and in order per key.
 *
 * A loop joins the group, and leaves it when it ends. A record is processed once the loop's body
 * has finished with it. After `break`, an exception or an abort, only the current one is
 * redelivered. If the loop ends with records that need a manual commit, the member leaves only with
 * `commit` or `leave`.
 */
export class GroupConsumer implements AsyncIterable<ConsumerRecord> {
  readonly #client: Client;
  readonly #connection: Connection;
  readonly #group: { topic: string; group: string };
  readonly #options: GroupOptions;
  readonly #join: { start: StartPosition; name: string; sessionMs: number };
  readonly #config: Omit<MemberConfig, keyof Delivery>;
  #loop: Loop | undefined;
  /** The last membership of the latest loop that has ended. */
  #previous: Membership | undefined;
  #stopping = false;

  constructor(client: Client, topic: string, group: string, options: GroupOptions = {}) {
    this.#client = client;
    this.#connection = connectionOf(client);
    this.#group = { topic: checkName("topic", topic), group: checkName("group", group) };
    this.#options = checkPageOptions(options);
    checkFunctions(options, "onLost", "beforeCommit");
    if ("filter" in options && options.filter) throw invalid("a group cannot have a filter: use a Consumer");
    const { commit = "auto" } = options;
    if (!["auto", "manual"].includes(commit)) throw invalid(`commit is ${commit}: use "auto" or "manual"`);
    const sessionMs = checkRange("sessionMs", options.sessionMs ?? 30_000, 1000, 600_000);
    // With a name, a retried join replaces the member whose response was lost.
    const name = options.name || `js-${crypto.getRandomValues(new Uint32Array(2)).join("")}`;
    this.#join = { start: startPosition(options.from), name: checkName("name", name), sessionMs };
    const commitEveryMs = checkRange("commitEveryMs", options.commitEveryMs ?? 1000, 1, maxTimerMs);
    this.#config = { sessionMs, commitEveryMs, manual: commit === "manual", canFlush: !!options.beforeCommit };
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<ConsumerRecord, void> {
    for await (const records of this.#run(singly)) yield records[0] as ConsumerRecord;
  }

  /** Yields the records page by page, for handlers that write them in bulk. */
  pages(): AsyncGenerator<readonly ConsumerRecord[], void> {
    return this.#run({ ...singly, maxRecords: Infinity });
  }

  /**
   * Yields a batch when it is full, when its time is up, or when a rebalance needs a commit. A
   * batch is never empty. With automatic commits, it is committed when the loop's body has
   * finished.
   */
  batches(options: BatchOptions = {}): AsyncGenerator<readonly ConsumerRecord[], void> {
    const { maxRecords = 500, maxWaitMs = 1000 } = checkOptions(options);
    checkRange("maxRecords", maxRecords, 1, Infinity);
    checkRange("maxWaitMs", maxWaitMs, 0, Infinity);
    return this.#run({ maxRecords, maxWaitMs, commitEach: true, concurrency: 1 });
  }

  /**
   * Calls the handler for each record until `stop`, and retries it in place when it throws. After
   * the last attempt, the record goes to `deadLetterTopic`. Without one, this throws the handler's
   * error.
   */
  async handle(handler: Handler, options: HandleOptions = {}): Promise<void> {
    if (this.#config.manual) throw invalid('handle commits by itself: remove commit: "manual", or use a loop');
    const retrier = new Retrier(this.#client, this.#group, handler, options, this.#options.signal);
    if (options.deadLetterTopic) this.#checkDeadLetters();
    const concurrency = checkRange("concurrency", options.concurrency ?? 1, 1, 1024);
    if (concurrency > 1 && this.#config.canFlush) {
      throw invalid("concurrent handlers must wait for their own output: remove beforeCommit");
    }
    const workers = concurrency > 1 ? new Workers(() => this.#loop?.wake?.()) : undefined;
    // Per range, the ID of the last announced record for which the handler succeeded.
    const succeeded = new Map<string, string>();
    try {
      for await (const records of this.#run({ ...singly, concurrency }, options.deadLetterTopic, false, workers)) {
        const record = records[0] as ConsumerRecord;
        const loop = this.#loop as Loop;
        const { state, search, now } = loop.membership;
        const location = options.deadLetterTopic ? state.locateDelivered() : undefined;
        const precaution = location ? search.next(location.slice, record.appendTime.getTime(), now()) : "proceed";
        // A precaution commits the earlier records, and traces only a record that runs alone.
        if (workers && precaution !== "proceed" && !(await drain(workers))) return;
        const announced =
          precaution === "announce" && location && state.canRunAlone(location.slice) ? location : undefined;
        const crashes = precaution === "proceed" ? 0 : await this.#takePrecaution(loop, announced);
        const slice = announced?.slice;
        if (crashes === undefined) return;
        // The group counts an eviction as a crash. Buffered output may have been discarded with it.
        if (crashes > 0 && slice && succeeded.get(slice) === record.id && !this.#config.canFlush) continue;
        const job = retrier.createJob(record, crashes, () => this.#confirmLease(loop), loop.interrupt.signal);
        if (workers && !announced) {
          this.#addTask(loop, workers, record, job);
          continue;
        }
        const outcome = await retrier.retryInPlace(job, loop.interrupt.signal);
        if (outcome === "handled" && slice) succeeded.set(slice, record.id);
        if (outcome === "abandoned" && this.#stopping) return; // an evicted member rejoins instead
      }
      if (workers?.failure) throw workers.failure.error; // of an attempt that outlasted the loop
    } finally {
      await retrier.close();
    }
  }

  /**
   * Calls the handler for each page until `stop`, and commits its output and the page's position in
   * one transaction. The output of each record is thus stored exactly once, although the handler
   * can get a record again. If the handler throws, the page is not committed, and this throws its
   * error.
   */
  async process(handler: ProcessHandler): Promise<void> {
    if (typeof handler !== "function") throw invalid(`the handler is of type ${typeof handler}: use a function`);
    if (this.#config.manual || this.#config.canFlush) {
      throw invalid('process commits with its output: remove commit: "manual" and beforeCommit');
    }
    let failures = 0;
    // The member passes a page's cursor to the group only after this body has finished with it. By
    // then the page's transaction has succeeded, or the membership has ended.
    for await (const batch of this.#run({ ...singly, maxRecords: Infinity }, undefined, true)) {
      const loop = this.#loop as Loop;
      if (await this.#transactPage(loop.membership, (out) => handler(batch, out))) failures = 0;
      else await sleep(backoffMs(++failures), loop.interrupt.signal);
    }
  }

  #checkDeadLetters(): void {
    if (this.#options.decode) throw invalid("a dead letter needs the stored bytes: remove decode, or the dead letters");
  }

  /** Returns false if it has ended the membership, because only the group knows where to continue. */
  async #transactPage(membership: Membership, fill: (out: Output) => unknown): Promise<boolean> {
    const { state } = membership;
    const position = { ...this.#group, member: state.id, cursor: state.yielded.page.cursor };
    const handler = { returned: false };
    const draft = new Draft(this.#connection);
    const run = async (): Promise<void> => {
      await fill({
        add: (topic, record) => draft.add(topic, record),
        addDeadLetter: (topic, record, cause) => {
          this.#checkDeadLetters();
          draft.add(topic, makeDeadLetter(this.#group, record, 1, cause, this.#connection.logger));
        },
      });
      handler.returned = true;
    };
    try {
      await draft.run(run, { position, signal: this.#options.signal });
      return true;
    } catch (error) {
      if (!handler.returned || !(error instanceof MalachiError) || this.#options.signal?.aborted) throw error;
      const gone = error.reason === Reason.MEMBER_GONE;
      if (!gone && error.reason !== Reason.STALE_SEQUENCE && !error.outcomeUnknown) throw error;
      // If this fails, the next join replaces the member.
      const [leaving] = await Promise.allSettled([membership.leave(this.#connection.requestTimeoutMs)]);
      membership.evicted ||= gone && leaving.status === "fulfilled";
      if (!membership.evicted) this.#reportLoss(`could not confirm a transaction (${error.message})`);
      return false;
    }
  }

  /**
   * Commits everything that the running loop has yielded, including the current record or batch.
   * With automatic commits, it calls `beforeCommit` first. After an eviction it throws
   * `MEMBER_GONE`.
   *
   * After the loop, it commits the records that the loop's body has finished, and leaves the group.
   */
  async commit(): Promise<void> {
    const loop = this.#loop;
    if (!loop) return this.#commitAfterLoop();
    if (loop.workers) throw invalid("a concurrent handle commits by itself: do not call commit");
    if (loop.transactional) throw invalid("process commits each batch with its output: do not call commit");
    const { membership } = loop;
    const { state } = membership;
    const commit = async (): Promise<void> => {
      if (this.#config.manual) state.markFlushed(state.yielded);
      else await this.#flush(loop, state.yielded, this.#options.signal);
      await membership.commit(this.#options.signal);
      if (state.lost) throw memberGone();
      loop.stalls = 0;
    };
    const result = commit();
    const committing = Promise.allSettled([loop.committing, result]).then(() => {
      if (loop.committing === committing) loop.committing = undefined;
      loop.wake?.();
    });
    loop.committing = committing;
    await result;
  }

  /**
   * Ends the loop after the current record, page or batch, and commits it unless commits are
   * manual.
   */
  stop(): void {
    this.#stopping = true;
    this.#loop?.membership.state.stop();
    this.#loop?.shutdown.abort();
  }

  /**
   * Leaves the group after a loop that has ended with records that need a manual commit. They are
   * redelivered. Otherwise it does nothing.
   */
  async leave(): Promise<void> {
    await this.#previous?.leave(this.#connection.requestTimeoutMs);
  }

  async #commitAfterLoop(): Promise<void> {
    const membership = this.#previous;
    if (!membership) return;
    const { state } = membership;
    if (state.id) {
      state.markFlushed(state.processed);
      await membership.commit(this.#options.signal);
      await membership.leave(this.#connection.requestTimeoutMs).catch(() => undefined); // or it expires
    }
    if (membership.evicted || state.needsFlush(state.processed)) throw memberGone();
  }

  async *#run(
    delivery: Delivery,
    deadLetterTopic?: string,
    transactional = false,
    workers?: Workers,
  ): AsyncGenerator<ConsumerRecord[], void> {
    if (this.#loop) throw new MalachiError(Code.FailedPrecondition, "another loop is using this consumer");
    const { signal } = this.#options;
    const config = { ...this.#config, ...delivery };
    const join = (): Membership =>
      new Membership(this.#connection, this.#group, config, !!deadLetterTopic || transactional, interrupt.signal);
    const [shutdown, unlisten] = follow(signal);
    const [interrupt] = follow(shutdown.signal);
    const loop: Loop = (this.#loop = {
      membership: join(),
      shutdown,
      interrupt,
      deadLetterTopic,
      transactional,
      delivery,
      workers,
      end: "",
      idlePolls: 0,
      stalls: 0,
      clears: 0,
      flushing: Promise.resolve(),
    });
    onAbort(interrupt.signal, () => loop.wake?.());
    if (this.#stopping) this.stop();
    const running = new AbortController();
    const heartbeats = this.#keepAlive(loop, running.signal);
    let outcome: "left" | "stopped" | "failed" = "left";
    try {
      await this.leave().catch(() => undefined); // or the join replaces that member
      for (;;) {
        while (loop.committing) await loop.committing;
        if (loop.failure) throw loop.failure.error;
        throwIfAborted(signal);
        if (workers?.halted && !(await drain(workers))) break;
        const { membership } = loop;
        if (!membership.state.needsFlush(membership.state.processed)) loop.clears = countClears();
        const step = membership.state.next(membership.now());
        if (step.kind === "stop") break;
        workers?.startTasks(membership.state); // a withdrawn revocation frees parked tasks
        switch (step.kind) {
          case "deliver":
            yield step.records;
            throwIfAborted(signal); // the abort may have interrupted the loop's body
            membership.state.finish();
            break;
          case "poll":
            await this.#startPoll(loop, step.request);
            break;
          case "wait":
            await this.#awaitPage(loop, step.ms);
            break;
          case "flush":
            await this.#flush(loop, step.mark, signal);
            break;
          case "commit":
            await membership.commit(this.#callSignal(loop)).catch(this.#unlessStopped);
            break;
          case "heartbeat":
            await membership.heartbeat(this.#callSignal(loop)).catch(this.#unlessStopped);
            break;
          case "abandon":
            await this.#abandon(loop);
            break;
          case "awaitTasks":
            await awaitWake(loop, step.ms);
            break;
          case "release":
            await membership.commit(this.#callSignal(loop), undefined, step.release).catch(this.#unlessStopped);
            break;
          case "rejoin":
            await workers?.abandon(); // or a redelivery could overlap its original
            await this.#reportEviction(loop).catch(this.#unlessStopped);
            if (!interrupt.signal.aborted) loop.membership = join();
        }
      }
      outcome = "stopped";
    } catch (error) {
      outcome = "failed";
      throw error;
    } finally {
      interrupt.abort();
      if (workers) {
        workers.halted = true;
        await workers.abandon();
      }
      await this.#endLoop(loop, outcome).finally(async () => {
        unlisten();
        running.abort();
        await heartbeats;
        this.#previous = loop.membership;
        this.#loop = undefined;
      });
    }
  }

  /** `stop` interrupts a call, but not those that the current delivery makes afterwards. */
  #callSignal(loop: Loop): AbortSignal | undefined {
    return this.#stopping ? this.#options.signal : loop.interrupt.signal;
  }

  /** Throws the error of a call, unless `stop` has interrupted it. */
  readonly #unlessStopped = (error: unknown): undefined => {
    if (!this.#stopping || !(error instanceof MalachiError) || error.code !== Code.Canceled) throw error;
  };

  async #startPoll(loop: Loop, request: Request): Promise<void> {
    const {
      maxRecords = loop.membership.starved && loop.delivery.maxRecords === 1 ? backlogPageRecords : defaultPageRecords,
      maxBytes = 0,
      failOnGap = false,
      decode = false,
      exitAtEnd = false,
      signal,
    } = this.#options;
    const { membership, interrupt } = loop;
    const page = { maxRecords, maxBytes, failOnGap, encoding: Encoding.DATA, waitMs: exitAtEnd ? 0 : pollWaitMs };
    const fields = { ...this.#join, ...page, decode, end: loop.end, wantAtTail: exitAtEnd };
    loop.poll?.abort.abort();
    loop.poll = undefined;
    if (!request.member) {
      await this.#prepareJoin(loop).catch(this.#unlessStopped);
      if (interrupt.signal.aborted) return;
      // An interrupted join would leave a member behind until its session expires.
      (await membership.poll(request, fields, signal))(this.#options);
      return;
    }
    const [abort, unlisten] = follow(interrupt.signal);
    const poll: Loop["poll"] = (loop.poll = { abort });
    const send = async (): Promise<(options: PageOptions) => boolean> => {
      // With an end, a poll is repeated only while the member waits for other members.
      if (exitAtEnd && loop.idlePolls > 0) await sleep(Math.min(100 * loop.idlePolls, 1000), abort.signal);
      return membership.poll(request, fields, abort.signal);
    };
    void send()
      .catch((error: unknown) => (): boolean => {
        throw error;
      })
      .then((accept) => {
        unlisten();
        poll.accept = accept;
        loop.wake?.();
      });
  }

  async #awaitPage(loop: Loop, ms: number): Promise<void> {
    if (!loop.poll?.accept) await awaitWake(loop, ms);
    const accept = loop.poll?.accept;
    if (!accept || loop.interrupt.signal.aborted || loop.committing) return;
    loop.poll = undefined;
    loop.idlePolls = accept(this.#options) ? 0 : loop.idlePolls + 1;
    // This sends the request, even if the loop's body never waits for I/O.
    if (loop.membership.isReadingAhead) await nextTurn();
  }

  /** Discovers the other brokers, checks that the topics exist, and finds the end of the loop. */
  async #prepareJoin(loop: Loop): Promise<void> {
    const [{ topic }, { signal }] = [this.#group, loop.interrupt];
    for (const name of loop.deadLetterTopic ? [topic, loop.deadLetterTopic] : [topic]) {
      await this.#connection.unary(ProduceService.method.getRoutes, { topic: name }, { signal });
    }
    if (!this.#options.exitAtEnd || loop.end) return;
    const request = { topic, start: startPosition("latest") };
    loop.end = (await this.#connection.unary(FetchService.method.getCursor, request, { signal })).message.cursor;
  }

  /** Makes the output before the mark durable, unless the membership has ended. */
  #flush(loop: Loop, mark: Mark, signal: AbortSignal | undefined): Promise<void> {
    const { membership } = loop;
    const { beforeCommit } = this.#options;
    // A concurrent call of `beforeCommit` could succeed while an earlier one is still writing.
    const result = loop.flushing.then(async () => {
      if (loop.failure) throw loop.failure.error;
      if (beforeCommit && membership.state.needsFlush(mark)) {
        if (!(await membership.confirmLease(signal))) return;
        try {
          await flushSince(loop.clears, () => this.#limitFlush(loop, beforeCommit));
        } catch (error) {
          membership.state.rewind();
          loop.failure = { error };
          throw error;
        }
      }
      membership.state.markFlushed(mark);
    });
    loop.flushing = result.catch(() => undefined);
    return result;
  }

  /** Keeps a flush that hangs from blocking a shutdown. The flush itself cannot be canceled. */
  async #limitFlush({ shutdown }: Loop, flush: () => unknown): Promise<void> {
    const limitMs = Math.max(this.#join.sessionMs, minFlushLimitMs);
    let timer: ReturnType<typeof setTimeout> | undefined;
    let unlisten = (): void => undefined;
    const overdue = new Promise<never>((_, reject) => {
      const text = `beforeCommit took over ${limitMs} ms during a shutdown: its records will be redelivered`;
      unlisten = onAbort(shutdown.signal, () => {
        timer = setTimeout(() => reject(new MalachiError(Code.DeadlineExceeded, text)), limitMs);
      });
    });
    try {
      await Promise.race([flush(), overdue]);
    } finally {
      unlisten();
      clearTimeout(timer);
    }
  }

  /**
   * Lets the group trace a crash to the delivered record. Returns how many it has counted, unless
   * `stop` has interrupted the call.
   */
  async #takePrecaution(loop: Loop, announced: Location | undefined): Promise<number | undefined> {
    const { membership } = loop;
    await this.#flush(loop, membership.state.processed, this.#options.signal);
    return membership.commit(this.#callSignal(loop), announced).catch(this.#unlessStopped);
  }

  async #confirmLease(loop: Loop): Promise<boolean> {
    if (loop.failure) throw loop.failure.error; // the handler's commit failed, not its record
    return (await loop.membership.confirmLease(this.#callSignal(loop)).catch(this.#unlessStopped)) ?? false;
  }

  /** Hands the delivered record to the workers. */
  #addTask({ membership: { state } }: Loop, workers: Workers, record: ConsumerRecord, attempt: Job): void {
    const job: Job = async () => {
      throwIfAborted(this.#options.signal);
      const result = await attempt();
      throwIfAborted(this.#options.signal); // the abort may have interrupted the handler
      return result;
    };
    const bytes = [record, ...record.headers].reduce(
      (sum, { key, value }) => sum + (key?.length ?? 0) + value.length,
      0,
    );
    state.detach({ key: record.key?.join(), bytes, job });
    workers.startTasks(state);
  }

  /**
   * Follows a rewind for other members. That is enough to reassign a range, but not after a merge:
   * two members that each wait for more records before they commit would deadlock. One of them then
   * leaves until the group has passed the merge.
   */
  async #abandon(loop: Loop): Promise<void> {
    this.#reportLoss("did not commit within a session of a rebalance");
    // At random, so that both members do not always leave together.
    if (++loop.stalls === 1 || Math.random() < 0.5) return;
    loop.stalls = 0;
    await loop.membership.leave(this.#connection.requestTimeoutMs).catch(() => undefined); // or it expires
    await awaitMerge(this.#client, this.#group, this.#join.sessionMs, loop.interrupt.signal);
  }

  async #reportEviction({ membership, interrupt: { signal } }: Loop): Promise<void> {
    if (!membership.evicted) return;
    membership.evicted = false;
    this.#reportLoss(evicted);
    if (!this.#options.name) return;
    // Two consumers with one name would evict each other forever.
    const { message } = await this.#connection.unary(GroupService.method.describeGroup, this.#group, { signal });
    if (message.members.some(({ name }) => name === this.#join.name)) {
      const text = `another consumer has joined under the name ${this.#join.name}: give each its own name`;
      throw new MalachiError(Code.FailedPrecondition, text, { reason: Reason.MEMBER_GONE });
    }
  }

  #reportLoss(cause: string): void {
    if (this.#options.onLost) this.#options.onLost();
    else this.#warn(`${cause}; its uncommitted records will be redelivered`);
  }

  #warn(text: string): void {
    this.#connection.logger.warn(`a member of group ${this.#group.group} of topic ${this.#group.topic} ${text}`);
  }

  async #keepAlive(loop: Loop, signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      const { membership } = loop;
      if (membership.state.needsHeartbeat(membership.now())) {
        // If this keeps failing, the lease expires and the loop gets the error from its own call.
        await membership.heartbeat(signal).catch(() => undefined);
        loop.wake?.();
      }
      await sleep(Math.min(this.#join.sessionMs / 12, 250), signal);
    }
  }

  /**
   * Flushes and commits the processed records, and leaves. It never hides why a loop has failed.
   */
  async #endLoop(loop: Loop, outcome: "left" | "stopped" | "failed"): Promise<void> {
    const { membership } = loop;
    const { state } = membership;
    // The application may still commit.
    if (this.#config.manual && outcome !== "failed" && state.id && state.needsFlush(state.processed)) return;
    const stopped = outcome === "stopped" || (outcome === "left" && this.#stopping);
    const limitMs = stopped ? this.#join.sessionMs : this.#connection.requestTimeoutMs;
    const warn = (error: unknown): void => {
      const cause = error instanceof MalachiError ? error.message : "beforeCommit failed";
      this.#warn(`could not commit before it left: ${cause}`);
    };
    try {
      const limit = AbortSignal.timeout(limitMs);
      if (loop.committing) await abortable(loop.committing, limit);
      const mark = state.finalMark;
      if (mark) await this.#flush(loop, mark, limit);
    } catch (error) {
      if (outcome !== "stopped") warn(error); // an exception in the loop's body would hide it
      if (outcome !== "failed") throw error;
    } finally {
      await membership.leave(limitMs).catch((error: unknown) => {
        if (stopped && !loop.failure) throw error;
        warn(error);
      });
    }
    if (membership.evicted && outcome !== "failed") this.#reportLoss(evicted);
  }
}

async function awaitWake(loop: Loop, ms: number): Promise<void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  await new Promise<void>((resolve) => (timer = setTimeout((loop.wake = resolve), ms)));
  clearTimeout(timer);
}

/** Waits for all attempts, and throws their first failure. Returns false if one has given up. */
async function drain(workers: Workers): Promise<boolean> {
  await workers.drain();
  if (workers.failure) throw workers.failure.error;
  return !workers.halted;
}

function memberGone(): MalachiError {
  const text = "the membership has ended: its uncommitted records will be redelivered";
  return new MalachiError(Code.FailedPrecondition, text, { reason: Reason.MEMBER_GONE });
}
