import type { MessageInitShape } from "@bufbuild/protobuf";
import { timestampMs } from "@bufbuild/protobuf/wkt";
import type { Affinity, CallOptions, Connection } from "./connection.js";
import { hasRecords, withEncodedRecords } from "./decoder.js";
import { MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import type { DeliveredSchema } from "./gen/malachi/v1/fetch_pb.js";
import { type Assignment, GroupService, type PollRequestSchema, type PollResponse } from "./gen/malachi/v1/group_pb.js";
import type { KeySlice } from "./gen/malachi/v1/produce_pb.js";
import { type Location, Member, type MemberConfig, type Position, type Release, type Request } from "./member.js";
import { openPage, type PageOptions } from "./records.js";
import { parseSlice } from "./scheduler.js";
import { CrashSearch } from "./search.js";
import type { ConsumerRecord } from "./types.js";
import { follow, leaseClock } from "./wait.js";

export const defaultPageRecords = 500;

type PollFields = Omit<MessageInitShape<typeof PollRequestSchema>, "$typeName"> & {
  waitMs: number;
  maxRecords: number;
  maxBytes: number;
};

/** A poll for the page after the current one. */
interface Ahead {
  readonly request: Request;
  readonly abort: AbortController;
  readonly response: Promise<PollResponse | undefined>;
  arrived?: boolean;
}

/** Makes the calls of one membership, and reports their results to its state machine. */
export class Membership {
  readonly state: Member<ConsumerRecord>;
  readonly search: CrashSearch;
  readonly now = leaseClock();
  /** The group has evicted the member, and that has not been reported yet. */
  evicted = false;
  /** The application has finished a page before the next one arrived. */
  starved = false;
  readonly #connection: Connection;
  readonly #group: { topic: string; group: string };
  readonly #sessionMs: number;
  /** Dead letters need them. */
  readonly #keepExactTimes: boolean;
  readonly #pollMethod = withEncodedRecords(GroupService.method.poll);
  readonly #affinity: Affinity = {};
  /** Ends the calls that nobody waits for. */
  readonly #interrupt: AbortSignal;
  #ahead: Ahead | undefined;

  constructor(
    connection: Connection,
    group: { topic: string; group: string },
    config: MemberConfig,
    keepExactTimes: boolean,
    interrupt: AbortSignal,
  ) {
    this.#interrupt = interrupt;
    this.state = new Member(config);
    this.search = new CrashSearch(config.commitEveryMs, config.concurrency);
    this.#connection = connection;
    this.#group = group;
    this.#sessionMs = config.sessionMs;
    this.#keepExactTimes = keepExactTimes;
  }

  /**
   * Polls, and returns a function that accepts the page and says whether it has advanced. Call that
   * between deliveries, because it reports the page's gaps to the application.
   */
  async poll(wanted: Request, fields: PollFields, signal?: AbortSignal): Promise<(options: PageOptions) => boolean> {
    const [request, response] = (await this.#takeAhead()) ?? [wanted, await this.#sendPoll(wanted, fields, signal)];
    const server = request.member ? response?.page?.server : undefined;
    if (response && server !== "") this.#connection.move(this.#affinity, server, this.#interrupt);
    return (options) => {
      if (!response) return false;
      const { page, member, splitPending, assignment } = response;
      const cursor = page?.cursor ?? request.cursor;
      const spans = (page?.spans ?? []).map((s) => ({ slice: nameSlice(s), offset: s.offset, records: s.records }));
      const records = page ? openPage(page, options, this.#connection.logger, this.#keepExactTimes) : [];
      const flags = { splitPending, hasGaps: !!page?.gaps.length, last: !!page?.atTail && !assignment?.coming };
      const generation = assignment?.generation ?? 0n;
      const accepted = { records, spans, cursor, generation, ...flags };
      this.state.acceptPage(request, member, accepted, this.now());
      if (suggestsBacklog(records, fields)) this.#startAhead(fields);
      return cursor !== request.cursor;
    };
  }

  get isReadingAhead(): boolean {
    return this.#ahead !== undefined;
  }

  #sendPoll(request: Request, fields: PollFields, signal: AbortSignal | undefined): Promise<PollResponse | undefined> {
    const { cursor: worked, ...progress } = encodePosition(request.commit);
    const { member, cursor } = request;
    const shares = { shareRanges: this.state.tasks.limit > 1, crowded: this.state.listCrowded().map(parseSlice) };
    const body = { ...this.#group, ...fields, ...progress, ...shares, worked, member, cursor };
    const options = { signal, attemptMs: this.#connection.requestTimeoutMs + fields.waitMs, affinity: this.#affinity };
    return this.#call(() => this.#connection.unary(this.#pollMethod, body, options));
  }

  /** Like every request, this one commits only the flushed position. */
  #startAhead(fields: PollFields): void {
    const request = this.state.buildRequest();
    if (!this.state.mayReadAhead(request)) return;
    const [abort, unlisten] = follow(this.#interrupt);
    const response = this.#sendPoll(request, { ...fields, waitMs: 0 }, abort.signal)
      .catch(() => undefined) // the next poll gets the error
      .finally(() => {
        unlisten();
        ahead.arrived = true;
      });
    const ahead: Ahead = (this.#ahead = { request, abort, response });
  }

  /** Returns the poll that was sent ahead, if it can stand in for the next one. */
  async #takeAhead(): Promise<[Request, PollResponse] | undefined> {
    const ahead = this.#ahead;
    this.#ahead = undefined;
    this.starved = !!ahead && !ahead.arrived;
    if (!ahead || !this.state.mayReadAhead(ahead.request)) {
      ahead?.abort.abort();
      return undefined;
    }
    const response = await ahead.response;
    return response?.page && hasRecords(response.page) ? [ahead.request, response] : undefined;
  }

  async heartbeat(signal: AbortSignal | undefined): Promise<void> {
    const body = { ...this.#group, member: this.state.id };
    await this.#call(() => this.#connection.unary(GroupService.method.heartbeat, body, this.#limits(signal)));
  }

  /** Renews the lease if it is running out. Returns false if the membership has ended. */
  async confirmLease(signal: AbortSignal | undefined): Promise<boolean> {
    while (this.state.id && !this.state.holdsLease(this.now())) await this.heartbeat(signal);
    return !this.state.lost;
  }

  /**
   * Commits the flushed position. Returns how many members have crashed on the announced record.
   */
  async commit(signal: AbortSignal | undefined, announced?: Location, release?: Release): Promise<number> {
    const request = this.state.buildRequest();
    if (!request.member) return 0;
    const attempt = announced && { attempt: encodeLocation(announced), fetched: request.cursor };
    const releases = release && {
      generation: release.generation,
      releases: Array.from(release.positions, ([slice, at]) => ({ slice: parseSlice(slice), ...encodePosition(at) })),
    };
    const body = { ...this.#group, member: request.member, ...encodePosition(request.commit), ...attempt, ...releases };
    const response = await this.#call(() =>
      this.#connection.unary(GroupService.method.commit, body, this.#limits(signal)),
    );
    if (response) this.state.endCommit(request, this.now());
    return response?.crashes ?? 0;
  }

  /** Commits the flushed position, and ends the membership. */
  async leave(limitMs: number): Promise<void> {
    const { member, commit } = this.state.buildRequest();
    this.state.lose();
    if (!member) return;
    const body = { ...this.#group, member, ...encodePosition(commit) };
    const retryMs = Math.min(this.#connection.retryTimeoutMs, limitMs);
    try {
      await this.#connection.unary(GroupService.method.leave, body, { retryMs, affinity: this.#affinity });
    } catch (error) {
      if (!isMemberGone(error)) throw error; // a retry gets that if the first attempt succeeded
    }
  }

  /** A hung broker must leave time to try another one within the session. */
  #limits(signal: AbortSignal | undefined): CallOptions {
    const attemptMs = Math.min(this.#connection.requestTimeoutMs, Math.max(Math.ceil(this.#sessionMs / 6), 500));
    return { signal, attemptMs, affinity: this.#affinity };
  }

  /** Makes a call that renews the lease. After an eviction it returns nothing. */
  async #call<T extends { aliveMs: number; assignment?: Assignment | undefined }>(
    send: () => Promise<{ message: T }>,
  ): Promise<T | undefined> {
    const [sentAt, joined] = [this.now(), this.state.id !== ""];
    try {
      const { message } = await send();
      const { version = 0n, generation = 0n, commitWanted = false, ranges = [] } = message.assignment ?? {};
      const leaving = ranges.filter((range) => range.leaving).map(nameSlice);
      const owned = ranges.map(nameSlice);
      const releasable = message.assignment?.canRelease ? leaving : [];
      const assignment = { version, generation, commitWanted, revoked: leaving.length > 0, owned, releasable };
      this.state.renew({ sentAt, aliveMs: message.aliveMs }, assignment);
      if (message.assignment) this.search.observe(generation, owned, findSuspects(message.assignment));
      return message;
    } catch (error) {
      if (!joined || !isMemberGone(error)) throw error;
      this.evicted ||= !this.state.lost;
      this.state.lose();
      return undefined;
    }
  }
}

type Delivered = MessageInitShape<typeof DeliveredSchema>;

/** Whether a page is about as large as the default limits, or lower ones, allow. */
function suggestsBacklog(records: ConsumerRecord[], { maxRecords, maxBytes }: PollFields): boolean {
  if (records.length >= Math.min(maxRecords || Infinity, defaultPageRecords)) return true;
  return 2 * records.reduce((sum, { value }) => sum + value.length, 0) >= (maxBytes || 1 << 20);
}

function findSuspects({ ranges }: Assignment): Map<string, number> {
  const suspects = ranges.filter((range) => range.interrupted);
  return new Map(suspects.map((r) => [nameSlice(r), r.interruptTime ? timestampMs(r.interruptTime) : Infinity]));
}

function nameSlice({ slice }: { slice?: KeySlice | undefined }): string {
  return `${slice?.prefix ?? 0}/${slice?.depth ?? 0}`;
}

function encodeLocation({ slice, offset }: Location): Delivered {
  return { slice: parseSlice(slice), offset };
}

function encodePosition({ cursor, offsets, fetched }: Position): {
  cursor: string;
  delivered: Delivered[];
  fetched: string;
} {
  return { cursor, fetched, delivered: Array.from(offsets, ([slice, offset]) => encodeLocation({ slice, offset })) };
}

function isMemberGone(error: unknown): boolean {
  return error instanceof MalachiError && error.reason === Reason.MEMBER_GONE;
}
