/**
 * Decides which tasks of a concurrent member run. It does no I/O and reads no clock.
 *
 * A revoked range is handed over in three stages, while the member's other ranges continue:
 *
 *     held     its tasks up to the last started one finish, and the later ones are parked
 *     offered  the member has sent a release, so the parked tasks must never start
 *     gone     the range has another owner, so its parked tasks and fetched records are dropped
 *
 * A parked task is unfinished, so no commit passes it. If the broker cannot release single ranges,
 * or an offer has failed, the member drains instead: it holds the whole keyspace, and then returns
 * to its commit.
 *
 * The backoffs of a bad record free their handler. In an outage of the handler's database, that
 * would let the whole window use its attempts at once. So a failed task is a suspect until
 * successful first attempts have made up the lead of the failed ones. A suspect needs a turn to
 * retry, and there are only as many turns as tasks could run if each backoff kept its handler. Once
 * the lead reaches eight, each suspect also keeps a handler, which bounds their number.
 *
 * This is a port of Go's internal/core/group/member, and runs sdk/testdata/members.txt.
 */

/** How far a member may get ahead of its oldest unfinished task. */
export const maxWindow = 10_000;
/** It counts finished tasks too, because an unfinished one can keep their page in memory. */
const maxWindowBytes = 64 << 20;
/** Bounds the tasks that wait for their key. */
const backlogPerHandler = 4;
/** An outage begins when failed first attempts lead successful ones by so many. */
const outageLead = 8;
/** The most releases that a broker takes in one call. */
const maxOffers = 16;

/** A slice is named by its prefix and its depth. */
export const keyspace = "0/0";

export function parseSlice(name: string): { prefix: number; depth: number } {
  const [prefix = 0, depth = 0] = name.split("/").map(Number);
  return { prefix, depth };
}

export function overlaps(first: string, second: string): boolean {
  const [a, b] = [parseSlice(first), parseSlice(second)];
  const [wide, narrow] = a.depth < b.depth ? [a, b] : [b, a];
  return Math.floor(narrow.prefix / 2 ** (narrow.depth - wide.depth)) === wide.prefix;
}

export function overlapsAny(slice: string, others: Iterable<string>): boolean {
  for (const other of others) if (overlaps(slice, other)) return true;
  return false;
}

/** Returns the items of a page with those of each range spread evenly, and kept in order. */
export function interleave<T extends { readonly slice: string }>(items: readonly T[]): T[] {
  const counts = new Map<string, number>();
  const placed = items.map((item) => {
    const place = counts.get(item.slice) ?? 0;
    counts.set(item.slice, place + 1);
    return { item, place };
  });
  for (const entry of placed) entry.place /= counts.get(entry.item.slice) ?? 1;
  return placed.sort((a, b) => a.place - b.place).map(({ item }) => item);
}

/** What the driver knows about a task. */
export interface Work {
  /** A task without a key has no order. */
  key: string | undefined;
  readonly bytes: number;
  job?: unknown;
}

/** A delivery that the application handles while it receives later ones. */
export interface Task<M> extends Work {
  /** The position after it. */
  end: M;
  readonly slice: string;
  started?: boolean;
  /** An attempt has failed. */
  failed?: boolean;
  finished?: boolean;
  parked?: boolean;
  /** When it starts, the driver makes no attempt, and backs off for `turnaroundMs`. */
  repeatsBackoff?: boolean;
  /** Of the last attempt and its backoff. It belongs to the driver. */
  turnaroundMs?: number;
}

export interface Ownership {
  readonly generation: bigint;
  readonly owned: readonly string[];
  /** The revoked slices, if the broker can release each by itself. */
  readonly releasable: readonly string[];
}

/** At most `limit` tasks run at a time, and those of a key run in order. */
export class Scheduler<M> {
  readonly limit: number;
  /** In the order of delivery, from the oldest unfinished task. */
  readonly window: Task<M>[] = [];
  /** Including the deferred tasks. */
  backingOff = 0;
  #bytes = 0;
  #unfinished = 0;
  #running = 0;
  /** The unfinished tasks of each key, except the parked ones. */
  readonly #queues = new Map<string | undefined, Task<M>[]>();
  /** They wait only for a handler. */
  #ready: Task<M>[] = [];
  /** They wait for their key, and its first task has not failed. */
  readonly #waiting = new Set<Task<M>>();

  /** Of failed over successful first attempts, from 0 to outageLead. */
  #lead = 0;
  #isOutage = false;
  /** The unfinished tasks that have failed since the lead was 0. */
  readonly #suspects = new Set<Task<M>>();
  /** The number of suspects that are not running. */
  #resting = 0;
  /** The suspects that may retry. */
  readonly #turns = new Set<Task<M>>();
  /** The suspects that have ended a backoff without a turn. */
  readonly #deferred: Task<M>[] = [];
  /** The outage's failures cannot be those of one bad key. */
  #isConfirmed = false;

  draining = false;
  #generation = 0n;
  /** Each with the number of its unfinished tasks that are not parked. */
  #held = new Map<string, number>();
  readonly #offered = new Set<string>();
  /** The generation of the last offer. A release starts another. */
  #offeredIn = 0n;
  /** Each with the first generation in which the member did not own it. */
  readonly #gone = new Map<string, bigint>();

  constructor(limit: number) {
    this.limit = limit;
  }

  /** Whether the member should take another record. */
  get hasRoom(): boolean {
    const backlog = backlogPerHandler * this.limit;
    const hasIdleHandler = this.#countTaken() + this.#ready.length < this.limit;
    const tooLarge = this.#bytes >= maxWindowBytes && this.#unfinished >= this.limit + backlog;
    // In an outage, reading past a frequent key would only find more records that fail.
    return hasIdleHandler && !this.#isBacklogFull(this.#isConfirmed) && this.window.length < maxWindow && !tooLarge;
  }

  /** Returns the number of handlers that run a task, or are kept for one. */
  #countTaken(): number {
    return this.#running + (this.#isOutage ? this.#resting : 0);
  }

  /** A full backlog allows one turn: the member has found other keys only by reading on. */
  #hasFreeTurn(): boolean {
    return this.#turns.size === 0 || (this.#turns.size < this.limit && !this.#isBacklogFull(true));
  }

  #isBacklogFull(withSuspects: boolean): boolean {
    let backlog = this.#waiting.size;
    if (withSuspects) for (const { key } of this.#suspects) backlog += (this.#queues.get(key)?.length ?? 1) - 1;
    return backlog >= backlogPerHandler * this.limit;
  }

  /** Whether a drain has ended, and has left records that must be fetched again. */
  get mustRewind(): boolean {
    const idle = this.#running + this.#ready.length + this.backingOff === 0;
    return this.draining && idle && this.window.length + this.#offered.size > 0;
  }

  canRunAlone(slice: string, generation: bigint): boolean {
    return this.window.length === 0 && !overlapsAny(slice, this.#held.keys()) && !this.#isGone(slice, generation);
  }

  /** A record of a released range stays void even if the range has returned. */
  #isGone(slice: string, generation: bigint): boolean {
    for (const [gone, since] of this.#gone) if (generation < since && overlaps(slice, gone)) return true;
    return false;
  }

  /** Takes a task from a page of this generation, unless its range has been released since. */
  add(task: Task<M>, generation: bigint): boolean {
    if (this.#isGone(task.slice, generation)) return false;
    this.window.push(task);
    this.#bytes += task.bytes;
    this.#unfinished++;
    task.parked = overlapsAny(task.slice, this.#held.keys());
    if (!task.parked) this.#enqueue(task);
    return true;
  }

  #enqueue(task: Task<M>): void {
    const queue = this.#queues.get(task.key) ?? [];
    queue.push(task);
    if (task.key !== undefined) this.#queues.set(task.key, queue);
    if (task.started) return;
    if (queue.length === 1) this.#ready.push(task);
    else if (!queue[0]?.failed) this.#waiting.add(task);
  }

  /** Returns the next task to attempt. The attempt ends with `finish` or `backOff`. */
  start(): Task<M> | undefined {
    const task = this.#ready[0];
    if (!task || this.#running >= this.limit) return undefined;
    // A task with a turn ignores the kept handlers, or the suspects would wait for each other.
    if (!this.#turns.has(task) && this.#countTaken() >= this.limit) return undefined;
    this.#ready.shift();
    this.#running++;
    if (this.#suspects.has(task)) this.#resting--;
    task.started = true;
    return task;
  }

  /** Ends a failed attempt until `retry`. The task stays first in its key's queue. */
  backOff(task: Task<M>): void {
    this.#running--;
    this.backingOff++;
    task.repeatsBackoff = false;
    // Otherwise the key's later tasks would soon stop all other keys.
    for (const later of this.#queues.get(task.key) ?? []) this.#waiting.delete(later);
    // The retries of scattered bad records can all fail at once, so only first attempts count.
    if (!task.failed) this.#noteFirstFailure(task);
    if (!this.#suspects.has(task)) return;
    this.#resting++;
    if (this.#hasFreeTurn()) this.#turns.add(task);
  }

  #noteFirstFailure(task: Task<M>): void {
    task.failed = true;
    // A suspect is first in its key's queue, so it has another key than this task.
    if (this.#lead === outageLead && this.#suspects.size > 0) this.#isConfirmed = true;
    this.#lead = Math.min(this.#lead + 1, outageLead);
    if (this.#lead === outageLead) this.#isOutage = true;
    this.#suspects.add(task);
  }

  #noteFinish(task: Task<M>): void {
    this.#suspects.delete(task);
    this.#turns.delete(task);
    if (!task.failed) this.#lead = Math.max(this.#lead - 1, 0);
    if (this.#lead === 0) {
      this.backingOff -= this.#deferred.length;
      this.#ready.push(...this.#deferred.splice(0));
      this.#suspects.clear();
      this.#turns.clear();
      this.#isOutage = this.#isConfirmed = false;
      this.#resting = 0;
    }
    this.#passTurns();
  }

  #passTurns(): void {
    for (let task = this.#deferred[0]; task && this.#hasFreeTurn(); task = this.#deferred[0]) {
      this.#deferred.shift();
      this.#turns.add(task);
      task.repeatsBackoff = true; // a turn that began with the retry would make a dead letter too soon
      this.retry(task);
    }
  }

  retry(task: Task<M>): void {
    if (this.#turns.has(task)) {
      // It goes first, because the other ready tasks may wait for the handler that it keeps.
      this.backingOff--;
      this.#ready.unshift(task);
    } else if (this.#suspects.has(task)) {
      this.#deferred.push(task);
      this.#passTurns();
    } else {
      this.backingOff--;
      this.#ready.push(task);
    }
  }

  finish(task: Task<M>): void {
    const later = this.#queues.get(task.key) ?? [];
    later.shift();
    if (task.failed) for (const other of later) this.#waiting.add(other);
    if (later[0]) {
      this.#waiting.delete(later[0]);
      this.#ready.push(later[0]);
    } else {
      this.#queues.delete(task.key);
    }
    this.#running--;
    this.#countHeld(task, -1);
    this.#markFinished(task);
    this.#noteFinish(task);
  }

  #markFinished(task: Task<M>): void {
    this.#unfinished--;
    task.finished = true;
    task.key = task.job = undefined; // the window must not keep the record in memory
  }

  /** Removes and returns the tasks before the oldest unfinished one. */
  takeProcessed(): Task<M>[] {
    const oldest = this.window.findIndex((task) => !task.finished);
    const processed = this.window.splice(0, oldest < 0 ? Infinity : oldest);
    for (const { bytes } of processed) this.#bytes -= bytes;
    return processed;
  }

  /** Returns the slices that have over half of their share of the backlog. */
  listCrowded(ranges: number): string[] {
    const counts = new Map<string, number>();
    for (const { slice } of this.#waiting) counts.set(slice, (counts.get(slice) ?? 0) + 1);
    return [...counts].filter(([, n]) => 2 * n * ranges > backlogPerHandler * this.limit).map(([slice]) => slice);
  }

  /** Applies the latest assignment. It must not be called while an offer is in flight. */
  plan({ generation, owned, releasable }: Ownership, mustDrain: boolean): void {
    this.#generation = generation;
    this.draining = mustDrain;
    for (const slice of this.#offered) {
      if (!overlapsAny(slice, owned)) this.#dropRange(slice);
      // It may have been released and have returned. Only the group knows where to continue.
      else if (generation === this.#offeredIn || !releasable.includes(slice)) this.draining = true;
    }
    const wanted = this.draining ? [...new Set([keyspace, ...this.#offered])] : releasable;
    if (wanted.length !== this.#held.size || wanted.some((slice) => !this.#held.has(slice))) this.#hold(wanted);
  }

  /** Commits may pass its parked tasks: the group ignores the cursors of an earlier ownership. */
  #dropRange(slice: string): void {
    this.#offered.delete(slice);
    this.#gone.set(slice, this.#generation);
    for (const task of this.window) if (!task.finished && overlaps(slice, task.slice)) this.#markFinished(task);
  }

  /**
   * Parks the tasks after the last started task of each slice, and no others. A commit has one
   * offset for each range, so parking an earlier task would repeat the finished ones after it.
   */
  #hold(wanted: readonly string[]): void {
    this.#held = new Map(wanted.map((slice) => [slice, 0]));
    let unstarted = wanted;
    for (const task of [...this.window].reverse()) {
      if (task.started) unstarted = unstarted.filter((slice) => !overlaps(slice, task.slice));
      task.parked = overlapsAny(task.slice, unstarted);
    }
    // Rebuild the queues, in which a started task is always first.
    this.#queues.clear();
    this.#waiting.clear();
    this.#ready = this.#ready.filter(({ started }) => started);
    const active = this.window.filter(({ finished, parked }) => !finished && !parked);
    for (const task of active.sort((a, b) => Number(!a.started) - Number(!b.started))) {
      this.#enqueue(task);
      this.#countHeld(task, 1);
    }
  }

  #countHeld(task: Task<M>, change: number): void {
    for (const [slice, tasks] of this.#held) if (overlaps(slice, task.slice)) this.#held.set(slice, tasks + change);
  }

  /**
   * Returns the held slices that have only parked tasks left, and records that the member sends
   * their release. A member without tasks releases its ranges with a poll instead.
   */
  offer(): string[] {
    if (this.draining || this.window.length === 0) return [];
    const slices = [...this.#held.keys()].filter((slice) => this.#held.get(slice) === 0).slice(0, maxOffers);
    for (const slice of slices) {
      this.#offered.add(slice);
      this.#offeredIn = this.#generation;
    }
    return slices;
  }
}
