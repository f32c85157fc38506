import type { MessageInitShape } from "@bufbuild/protobuf";
import type { Connection } from "./connection.js";
import { withEncodedRecords } from "./decoder.js";
import { MalachiError } from "./errors.js";
import { Reason } from "./gen/malachi/v1/common_pb.js";
import type { DeliveredSchema } from "./gen/malachi/v1/fetch_pb.js";
import { type Assignment, GroupService, type PollRequestSchema } from "./gen/malachi/v1/group_pb.js";
import type { KeySlice } from "./gen/malachi/v1/produce_pb.js";
import { type Location, Member, type MemberConfig, type Position, type Request } from "./member.js";
import { openPage, type PageOptions } from "./records.js";
import { CrashSearch } from "./search.js";
import type { ConsumerRecord } from "./types.js";
import { leaseClock } from "./wait.js";

type PollFields = Omit<MessageInitShape<typeof PollRequestSchema>, "$typeName"> & { waitMs: number };

/** Makes the calls of one membership, and reports their results to its state machine. */
export class Membership {
  readonly state: Member<ConsumerRecord>;
  readonly search = new CrashSearch();
  readonly now = leaseClock();
  /** The group has evicted the member, and that has not been reported yet. */
  evicted = false;
  readonly #connection: Connection;
  readonly #group: { topic: string; group: string };
  readonly #sessionMs: number;
  /** Dead letters need them. */
  readonly #keepExactTimes: boolean;
  readonly #pollMethod = withEncodedRecords(GroupService.method.poll);

  constructor(
    connection: Connection,
    group: { topic: string; group: string },
    config: MemberConfig,
    keepExactTimes: boolean,
  ) {
    this.state = new Member(config);
    this.#connection = connection;
    this.#group = group;
    this.#sessionMs = config.sessionMs;
    this.#keepExactTimes = keepExactTimes;
  }

  /**
   * Polls, and returns a function that accepts the page and says whether it has advanced. Call that
   * between deliveries, because it reports the page's gaps to the application.
   */
  async poll(request: Request, fields: PollFields, signal?: AbortSignal): Promise<(options: PageOptions) => boolean> {
    const { cursor: worked, ...progress } = encodePosition(request.commit);
    const body = { ...this.#group, ...fields, ...progress, worked, member: request.member, cursor: request.cursor };
    const attemptMs = this.#connection.requestTimeoutMs + fields.waitMs;
    const response = await this.#call(() => this.#connection.unary(this.#pollMethod, body, { signal, attemptMs }));
    return (options) => {
      if (!response) return false;
      const { page, member, splitPending, assignment } = response;
      const cursor = page?.cursor ?? request.cursor;
      const spans = (page?.spans ?? []).map((s) => ({ slice: nameSlice(s), offset: s.offset, records: s.records }));
      const records = page ? openPage(page, options, this.#connection.logger, this.#keepExactTimes) : [];
      const flags = { splitPending, hasGaps: !!page?.gaps.length, last: !!page?.atTail && !assignment?.coming };
      this.state.acceptPage(request, member, { records, spans, cursor, ...flags }, this.now());
      return cursor !== request.cursor;
    };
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
  async commit(signal: AbortSignal | undefined, announced?: Location): Promise<number> {
    const request = this.state.buildRequest();
    if (!request.member) return 0;
    const attempt = announced && { attempt: encodeLocation(announced), fetched: request.cursor };
    const body = { ...this.#group, member: request.member, ...encodePosition(request.commit), ...attempt };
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
      await this.#connection.unary(GroupService.method.leave, body, { retryMs });
    } catch (error) {
      if (!isMemberGone(error)) throw error; // a retry gets that if the first attempt succeeded
    }
  }

  /** A hung broker must leave time to try another one within the session. */
  #limits(signal: AbortSignal | undefined): { signal: AbortSignal | undefined; attemptMs: number } {
    const attemptMs = Math.min(this.#connection.requestTimeoutMs, Math.max(Math.ceil(this.#sessionMs / 6), 500));
    return { signal, attemptMs };
  }

  /** Makes a call that renews the lease. After an eviction it returns nothing. */
  async #call<T extends { aliveMs: number; assignment?: Assignment | undefined }>(
    send: () => Promise<{ message: T }>,
  ): Promise<T | undefined> {
    const [sentAt, joined] = [this.now(), this.state.id !== ""];
    try {
      const { message } = await send();
      const { version = 0n, generation = 0n, commitWanted = false, ranges = [] } = message.assignment ?? {};
      const revoked = ranges.some(({ leaving }) => leaving);
      this.state.renew({ sentAt, aliveMs: message.aliveMs }, { version, generation, commitWanted, revoked });
      if (message.assignment) this.search.observe(message.assignment, ranges.map(nameSlice));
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

function nameSlice({ slice }: { slice?: KeySlice | undefined }): string {
  return `${slice?.prefix ?? 0}/${slice?.depth ?? 0}`;
}

function encodeLocation({ slice, offset }: Location): Delivered {
  const [prefix = 0, depth = 0] = slice.split("/").map(Number);
  return { slice: { prefix, depth }, offset };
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
