/**
 * The state machine of one membership in a consumer group, as in Go's internal/core/group/member.
 * It decides what is delivered and committed. It does no I/O and reads no clock.
 *
 * A record passes these stages, and requests only ever carry the flushed position:
 *
 *     fetched    it is in a page that a broker returned
 *     delivered  the application has received it
 *     processed  the application has finished with it
 *     flushed    the application's output is durable, so it may be committed
 *     committed  the group has recorded it
 */

import { interleave, keyspace, overlaps, type Ownership, Scheduler, type Task, type Work } from "./scheduler.js";

/** Without a poll in flight, only a heartbeat can announce a rebalance. */
const busyHeartbeatMs = 1000;

export interface MemberConfig {
  readonly sessionMs: number;
  readonly commitEveryMs: number;
  /** The application decides when to commit. */
  readonly manual: boolean;
  /** The application buffers output, and can be asked to flush it. */
  readonly canFlush: boolean;
  /** A delivery is due with this many records, or `maxWaitMs` after its first one arrived. */
  readonly maxRecords: number;
  readonly maxWaitMs: number;
  /** Commit after each delivery, because the next one may take long. */
  readonly commitEach: boolean;
  /** Above 1, the driver uses `detach`. */
  readonly concurrency: number;
}

export type Step<T> =
  /** Hand the records to the application, and call `finish` only if it has processed them. */
  | { kind: "deliver"; records: T[] }
  /** Drop any earlier poll, start one in the background, and pass its response to `acceptPage`. */
  | { kind: "poll"; request: Request }
  /** Wait for that poll, at most for `ms`. */
  | { kind: "wait"; ms: number }
  /** Flush the application's output, and call `markFlushed`. After a failure, call `rewind`. */
  | { kind: "flush"; mark: Mark }
  /** Call Commit with `buildRequest`, and then `endCommit`. */
  | { kind: "commit" }
  /** The lease is running out. Call Heartbeat, and pass the response to `renew`. */
  | { kind: "heartbeat" }
  /** Other members have waited a whole session for a manual commit. The member has rewound. */
  | { kind: "abandon" }
  /** Wait until a task ends an attempt, at most for `ms`. */
  | { kind: "awaitTasks"; ms: number }
  /** A commit that also releases ranges. */
  | { kind: "release"; release: Release }
  /** The membership is lost. Continue with a new `Member`. */
  | { kind: "rejoin" }
  /** Flush the mark of `finalMark`, if there is one, and leave. */
  | { kind: "stop" };

/** The broker's promise that the member owns its ranges for `aliveMs` after it sent a request. */
export interface Lease {
  readonly sentAt: number;
  readonly aliveMs: number;
}

export interface Assignment extends Ownership {
  readonly version: bigint;
  /** Another member is waiting for one of the ranges. */
  readonly revoked: boolean;
  /** Another member is waiting for a commit. */
  readonly commitWanted: boolean;
}

/** An offset in a slice of a range. */
export interface Location {
  readonly slice: string;
  readonly offset: bigint;
}

export interface Page<T> {
  readonly records: readonly T[];
  /** Where runs of `records` start. Each range has only one slice. */
  readonly spans: readonly (Location & { readonly records: number })[];
  readonly cursor: string;
  /** The generation of the assignment in the same response. */
  readonly generation: bigint;
  readonly hasGaps: boolean;
  /** A commit would let the group assign new ranges. */
  readonly splitPending: boolean;
  /** The member has read everything that it was asked to read. */
  readonly last: boolean;
}

/** A cursor, the next offset of each slice that has advanced since, and the end of their page. */
export interface Position {
  readonly cursor: string;
  readonly offsets: ReadonlyMap<string, bigint>;
  readonly fetched: string;
}

/** What a Poll, Commit or Leave call sends. */
export interface Request {
  /** Empty to join. */
  readonly member: string;
  /** Where a poll reads. If it is empty, that is the committed position. */
  readonly cursor: string;
  readonly commit: Position;
  readonly serial: number;
}

/** The point after `done` records of a page. A later mark has a higher serial. */
export interface Mark {
  readonly start: Position;
  readonly page: Pick<Page<unknown>, "spans" | "cursor" | "generation"> & { readonly length: number };
  readonly done: number;
  readonly serial: number;
}

/** The final position of each range to release. It is valid only within that slice. */
export interface Release {
  readonly generation: bigint;
  readonly positions: ReadonlyMap<string, Position>;
}

/** Returns a page whose ranges take turns, and that has a span for each record. */
function interleavePage<T>(page: Page<T>): Page<T> {
  let index = 0;
  const spans = page.spans.flatMap(({ slice, offset, records }) =>
    Array.from({ length: records }, (_, i) => ({ slice, offset: offset + BigInt(i), records: 1, index: index++ })),
  );
  if (spans.length !== page.records.length) return page; // no record may be dropped
  const mixed = interleave(spans);
  return { ...page, spans: mixed, records: mixed.map((span) => page.records[span.index] as T) };
}

function positionOf({ start, page, done }: Mark): Position {
  if (done === page.length) return { cursor: page.cursor, offsets: new Map(), fetched: "" };
  const offsets = new Map(start.offsets);
  for (const { slice, offset, records } of page.spans) {
    if (done > 0) offsets.set(slice, offset + BigInt(Math.min(done, records)));
    done -= records;
  }
  return { cursor: start.cursor, offsets, fetched: offsets.size > 0 ? page.cursor : "" };
}

export class Member<T> {
  readonly #config: MemberConfig;
  #id = "";
  #lost = false;
  #lease: Lease = { sentAt: -Infinity, aliveMs: 0 };
  #assignment: Assignment = {
    version: 0n,
    generation: 0n,
    revoked: false,
    commitWanted: false,
    owned: [],
    releasable: [],
  };

  #serial = 0;
  /** The cursor after the current page. */
  #fetched = "";
  /** The end of the records that were taken from pages. */
  #taken: Mark = {
    start: { cursor: "", offsets: new Map(), fetched: "" },
    page: { length: 0, spans: [], cursor: "", generation: 0n },
    done: 0,
    serial: 0,
  };
  #delivered: Mark | undefined;
  #processed = this.#taken;
  #flushed = this.#taken;
  #committedSerial = 0;
  /** The serial of the last mark before which the application has seen records or gaps. */
  #seenSerial = 0;
  /** Taken records that are not delivered yet. They can span pages. */
  #batch: T[] = [];
  #batchDueAt = 0;
  /** The records of the current page. Marks do not keep them in memory. */
  #records: readonly T[] = [];
  #tasks: Scheduler<Mark>;
  /** The latest page was the last, but tasks may have been unfinished. */
  #tasksAreLast = false;

  #inPage = false;
  #polling = false;
  #atEnd = false;
  #stopping = false;
  #commitAt = Infinity;
  /** Commit without waiting for `commitAt`. */
  #urgent = false;
  /** The member holds no record of a range that was revoked in this generation. */
  #released = 0n;
  /** Since when other members have been waiting for a flush. */
  #blockingSince = Infinity;

  constructor(config: MemberConfig) {
    this.#config = config;
    this.#tasks = new Scheduler(config.concurrency);
  }

  /** The member ID. It is empty before the join, and after the membership has ended. */
  get id(): string {
    return this.#lost ? "" : this.#id;
  }

  get lost(): boolean {
    return this.#lost;
  }

  /** The end of the records that the application has finished. */
  get processed(): Mark {
    return this.#processed;
  }

  /** What an explicit commit covers: it includes the current delivery. */
  get yielded(): Mark {
    return this.#delivered ?? this.#processed;
  }

  /** What to flush before leaving, if anything. */
  get finalMark(): Mark | undefined {
    return this.#unflushed && !this.#config.manual ? this.#processed : undefined;
  }

  get #unflushed(): boolean {
    return this.#seenSerial > this.#flushed.serial;
  }

  /** Returns the next step. It must not be called during a delivery. */
  next(now: number): Step<T> {
    const { manual, canFlush, sessionMs, maxRecords } = this.#config;
    const { revoked, commitWanted, generation } = this.#assignment;
    const gathered = this.#batch.length;
    const mustRelease = revoked && this.#released !== generation;
    const mustDrain = mustRelease && this.#assignment.releasable.length === 0;
    const taskStep = this.#tasks.limit > 1 && !this.#lost && this.#planTasks(mustDrain);
    if (taskStep) return taskStep;
    const hasTasks = this.#tasks.window.length > 0;
    this.#urgent ||= mustRelease && this.#tasks.limit > 1 && this.#unflushed && !hasTasks;
    if (this.#stopping) return { kind: "stop" };
    if (this.#lost) return { kind: "rejoin" };
    if (this.#atEnd && gathered === 0) return { kind: "stop" };

    const batchDue = gathered > 0 && (gathered >= maxRecords || now >= this.#batchDueAt || this.#urgent || this.#atEnd);
    const commitDue = this.#urgent || now >= this.#commitAt;
    const flushDue = this.#unflushed && commitDue && (!manual || (this.#urgent && canFlush));
    // After the lease, another member may own the ranges and be past these records.
    if ((batchDue || flushDue) && !this.holdsLease(now)) return { kind: "heartbeat" };
    if (batchDue) return this.#deliver();
    if (flushDue) return { kind: "flush", mark: this.#processed };
    if (commitDue && this.#committedSerial < this.#flushed.serial) return { kind: "commit" };

    this.#blockingSince = this.#unflushed && commitWanted ? Math.min(this.#blockingSince, now) : Infinity;
    // Before a merge, the others need the rest of the page processed anyway.
    if (manual && !canFlush && now - this.#blockingSince > sessionMs && (revoked || !this.#inPage)) {
      this.rewind();
      return { kind: "abandon" };
    }
    // Only undelivered records keep a revoked range here.
    if (mustRelease && !this.#unflushed && !hasTasks) this.rewind();
    this.#urgent = false;
    if (hasTasks && (this.#tasksAreLast || mustDrain || this.#tasks.draining || !this.#tasks.hasRoom)) {
      return { kind: "awaitTasks", ms: this.#waitLimit(now) };
    }
    if (this.#inPage) {
      this.#gather(now);
      return this.next(now);
    }
    if (!this.#polling) return this.#startPoll();
    return { kind: "wait", ms: this.#waitLimit(now) };
  }

  #waitLimit(now: number): number {
    const uncommitted = (this.#unflushed && !this.#config.manual) || this.#committedSerial < this.#flushed.serial;
    const commitAt = uncommitted ? this.#commitAt : Infinity;
    return Math.min(now + 1000, commitAt, this.#batch.length > 0 ? this.#batchDueAt : Infinity) - now;
  }

  /** Applies the latest assignment to the tasks, and returns the step that they need first. */
  #planTasks(mustDrain: boolean): Step<T> | undefined {
    this.#tasks.plan(this.#assignment, mustDrain || this.#stopping);
    this.#advancePastTasks();
    if (this.#tasks.mustRewind) {
      this.markFlushed(this.#processed); // a concurrent member buffers no output
      this.rewind();
    }
    const { window, backingOff } = this.#tasks;
    if (this.#stopping && window.length > 0)
      return backingOff > 0 ? { kind: "stop" } : { kind: "awaitTasks", ms: 1000 };
    const offered = this.#tasks.offer();
    if (offered.length === 0) return undefined;
    const positions = new Map(offered.map((slice) => [slice, this.#findFinalPosition(slice)]));
    return { kind: "release", release: { generation: this.#assignment.generation, positions } };
  }

  /** It can pass unfinished tasks of other slices, because the group ignores it there. */
  #findFinalPosition(slice: string): Position {
    let mark = this.#processed;
    for (const task of this.#tasks.window) {
      if (!task.finished && overlaps(slice, task.slice)) break;
      mark = task.end;
    }
    return positionOf(mark);
  }

  #gather(now: number): void {
    const { start, page, done } = this.#taken;
    const records = this.#records.slice(done, done + this.#config.maxRecords - this.#batch.length);
    if (this.#batch.length === 0) this.#batchDueAt = now + this.#config.maxWaitMs;
    for (const record of records) this.#batch.push(record);
    this.#taken = { start, page, done: done + records.length, serial: ++this.#serial };
    this.#inPage = this.#taken.done < page.length;
    if (!this.#inPage) this.#urgent ||= this.#assignment.commitWanted;
  }

  #deliver(): Step<T> {
    const records = this.#batch;
    this.#batch = [];
    this.#delivered = this.#taken;
    return { kind: "deliver", records };
  }

  #startPoll(): Step<T> {
    const { manual, canFlush } = this.#config;
    if (!manual && !canFlush) this.markFlushed(this.#processed);
    if (!this.#unflushed && this.#batch.length + this.#tasks.window.length === 0)
      this.#released = this.#assignment.generation;
    this.#polling = true;
    return { kind: "poll", request: this.buildRequest() };
  }

  buildRequest(): Request {
    const flushed = this.#flushed;
    return { member: this.id, cursor: this.#fetched, commit: positionOf(flushed), serial: flushed.serial };
  }

  /** Takes the response to the last poll, after `renew`. Its gaps must have been reported. */
  acceptPage(request: Request, member: string, page: Page<T>, now: number): void {
    if (!this.#polling) return; // the member has rewound since
    const joined = request.member === "";
    this.#id = member;
    this.#polling = false;
    this.#committedSerial = Math.max(this.#committedSerial, request.serial);
    this.#inPage = page.records.length > 0;
    this.#tasksAreLast = page.last && !this.#inPage && !joined;
    // After its tasks, the member polls again, because it may have got other ranges.
    this.#atEnd = this.#tasksAreLast && this.#tasks.window.length === 0;
    this.#urgent ||= (page.splitPending && !this.#config.manual) || (!this.#inPage && this.#assignment.commitWanted);
    if (this.#inPage || page.cursor !== this.#fetched) {
      const { records, spans, cursor, generation } = this.#tasks.limit > 1 ? interleavePage(page) : page;
      const outline = { length: records.length, spans, cursor, generation };
      this.#records = records;
      this.#taken = { start: positionOf(this.#taken), page: outline, done: 0, serial: ++this.#serial };
    }
    this.#fetched = page.cursor;
    const newest = this.#tasks.window.at(-1);
    if (newest && !this.#inPage) {
      newest.end = this.#taken;
    } else if (!this.#inPage && this.#batch.length === 0) {
      this.#processed = this.#taken;
      if (page.hasGaps) this.#seenSerial = this.#taken.serial;
      if (!this.#unflushed) this.markFlushed(this.#taken);
    }
    if (joined) this.endCommit(this.buildRequest(), now);
  }

  /** Marks the delivered records as processed. */
  finish(): void {
    if (!this.#delivered) return; // the member has rewound since
    this.#processed = this.#delivered;
    this.#seenSerial = this.#processed.serial;
    this.#delivered = undefined;
    this.#urgent ||= this.#config.commitEach && !this.#config.manual;
  }

  /**
   * Turns the delivery into a task, after which `finish` has no effect. While there are tasks,
   * every delivery must become one. It needs automatic commits without `canFlush`.
   */
  detach({ key, bytes, job }: Work): void {
    const end = this.yielded;
    const slice = this.locateDelivered()?.slice ?? keyspace;
    if (!this.#tasks.add({ key, bytes, job, slice, end }, end.page.generation)) {
      // Its range is released, so it is processed as soon as the earlier records are.
      const newest = this.#tasks.window.at(-1);
      if (newest) newest.end = end;
      else this.finish();
    }
    this.#delivered = undefined;
  }

  /** The driver starts their attempts, and reports their backoffs. */
  get tasks(): Pick<Scheduler<Mark>, "limit" | "start" | "backOff" | "retry"> {
    return this.#tasks;
  }

  /** Tasks finish in any order. The processed position stays below the oldest unfinished one. */
  finishTask(task: Task<Mark>): void {
    this.#tasks.finish(task);
    this.#advancePastTasks();
  }

  #advancePastTasks(): void {
    const newest = this.#tasks.takeProcessed().at(-1);
    if (!newest) return;
    this.#processed = newest.end;
    this.#seenSerial = newest.end.serial;
  }

  /** Whether the delivered record may be announced, which commits all earlier ones. */
  canRunAlone(slice: string): boolean {
    return this.#tasks.canRunAlone(slice, this.yielded.page.generation);
  }

  /** Returns the slices that the next page should leave out, if it can. */
  listCrowded(): string[] {
    return this.#tasks.listCrowded(this.#assignment.owned.length);
  }

  /** Whether a request reads the next page, and no rebalance waits for a newer request. */
  mayReadAhead({ member, cursor }: Request): boolean {
    const { revoked, commitWanted } = this.#assignment;
    return member !== "" && cursor !== "" && cursor === this.#fetched && !revoked && !commitWanted;
  }

  /** Whether the mark is after the flushed position. */
  needsFlush(mark: Mark): boolean {
    return mark.serial > this.#flushed.serial;
  }

  /** Records that the output of all records before the mark is durable. */
  markFlushed(mark: Mark): void {
    if (!this.needsFlush(mark)) return;
    this.#flushed = mark;
    this.#blockingSince = Infinity;
  }

  /** Records a successful Commit, after `renew`. */
  endCommit(request: Request, now: number): void {
    this.#committedSerial = Math.max(this.#committedSerial, request.serial);
    this.#commitAt = now + this.#config.commitEveryMs;
    this.#urgent &&= this.#unflushed; // the response may have announced a rebalance
  }

  /** Continues at the flushed position, and drops the page, the batch and the poll in flight. */
  rewind(): void {
    this.#taken = this.#processed = this.#flushed;
    this.#seenSerial = 0;
    this.#tasks = new Scheduler(this.#tasks.limit);
    this.#delivered = undefined;
    this.#batch = [];
    this.#fetched = "";
    this.#inPage = this.#polling = this.#atEnd = false;
    this.#blockingSince = Infinity;
  }

  /** Returns where the last delivered record is stored, if there is one. */
  locateDelivered(): Location | undefined {
    let index = (this.#delivered?.done ?? 0) - 1;
    const { spans = [], length = 0 } = this.#delivered?.page ?? {};
    if (spans.length === length) return spans[index];
    for (const { slice, offset, records } of spans) {
      if (index < records) return { slice, offset: offset + BigInt(index) };
      index -= records;
    }
    return undefined;
  }

  /** Records a successful call. Responses may arrive in any order. */
  renew(lease: Lease, assignment: Assignment): void {
    if (lease.sentAt >= this.#lease.sentAt) this.#lease = lease;
    if (assignment.version < this.#assignment.version) return;
    this.#assignment = assignment;
    this.#urgent ||= assignment.revoked || (assignment.commitWanted && !this.#inPage);
  }

  /** Whether the application may start more work on the member's ranges. */
  holdsLease(now: number): boolean {
    // The second half is left for the last handler: one that blocks stops background heartbeats.
    return !this.#lost && now < this.#lease.sentAt + this.#lease.aliveMs / 2;
  }

  /** Whether a background heartbeat is due. */
  needsHeartbeat(now: number): boolean {
    const interval = Math.min(this.#lease.aliveMs / 3, this.#polling ? Infinity : busyHeartbeatMs);
    return this.id !== "" && now >= this.#lease.sentAt + interval;
  }

  /** Ends the membership. */
  lose(): void {
    this.#lost = true;
  }

  /** Makes the member stop after the current delivery. */
  stop(): void {
    this.#stopping = true;
  }
}
