import { create, fromBinary } from "@bufbuild/protobuf";
import { EmptySchema, type Timestamp } from "@bufbuild/protobuf/wkt";
import { ErrorDetailSchema } from "../src/gen/malachi/v1/common_pb.js";
import { type Delivered, GetCursorResponseSchema } from "../src/gen/malachi/v1/fetch_pb.js";
import * as pb from "../src/gen/malachi/v1/group_pb.js";
import * as produce from "../src/gen/malachi/v1/produce_pb.js";
import { Client, type ClientOptions, Reason, text } from "../src/index.js";
import { type Call, fakeFetch, refuse, reply } from "./fake.js";

const payload = (value: string) => ({ form: { case: "data", value: Buffer.from(value) } }) as const;

/** A broker with one range of ten records in pages of four, and one member. IDs are offsets. */
export class FakeGroup {
  committed = 0;
  commitWanted = false;
  /** The crashes that it reports for record 1. */
  crashes = 0;
  /** The reason with which it refuses the next call of a method. */
  readonly failNext: Record<string, Reason | undefined> = {};
  /** Replaces the responses of a method. */
  readonly responders: Record<string, (call: Call) => Response> = {};
  /** The methods that were called, in order. */
  readonly methods: string[] = [];
  headers: Record<string, string> = {};
  readonly produced: Record<string, string>[] = [];
  /** The time of every fetched record, and those of the produced ones. */
  readonly time = { seconds: 1_700_000_000n, nanos: 999_654_321 };
  readonly producedTimes: (Timestamp | undefined)[] = [];
  readonly warnings: string[] = [];
  readonly client: Client;

  constructor(options: Partial<ClientOptions> = {}) {
    const logger = { warn: (line: string) => this.warnings.push(line) };
    const fetch = fakeFetch((call) => this.#respond(call));
    this.client = new Client({ servers: "https://a.test", fetch, logger, ...options });
  }

  #respond(call: Call): Response | Promise<Response> {
    this.methods.push(call.method);
    const responder = this.responders[call.method];
    if (responder) return responder(call);
    const reason = this.failNext[call.method];
    this.failNext[call.method] = undefined;
    if (reason) return refuse("not_found", create(ErrorDetailSchema, { reason }));
    const lease = {
      aliveMs: 600_000,
      assignment: { ranges: [{ interrupted: this.crashes > 0 }], commitWanted: this.commitWanted },
    };
    switch (call.method) {
      case "Poll":
        return this.#poll(call, lease);
      case "Commit": {
        const { cursor, delivered, attempt } = fromBinary(pb.CommitRequestSchema, call.body);
        this.#commit(cursor, delivered);
        return reply(pb.CommitResponseSchema, { ...lease, crashes: attempt?.offset === 1n ? this.crashes : 0 });
      }
      case "Leave": {
        const { cursor, delivered } = fromBinary(pb.LeaveRequestSchema, call.body);
        this.#commit(cursor, delivered);
        return reply(EmptySchema, {});
      }
      case "Heartbeat":
        return reply(pb.HeartbeatResponseSchema, lease);
      case "GetCursor":
        return reply(GetCursorResponseSchema, { cursor: "10" });
      case "Produce": {
        const { records } = call.produce();
        for (const { value, headers, time } of records) {
          this.producedTimes.push(time);
          const entries = [{ key: "value", value }, ...headers].map((h) => [
            h.key,
            text(h.value?.form.value as Uint8Array),
          ]);
          this.produced.push(Object.fromEntries(entries) as Record<string, string>);
        }
        return reply(produce.ProduceResponseSchema, { results: [{ recordCount: records.length }] });
      }
      default:
        if (fromBinary(produce.GetRoutesRequestSchema, call.body).topic === "missing") return refuse("not_found");
        return reply(produce.GetRoutesResponseSchema, { level: 23 });
    }
  }

  #poll({ body, signal }: Call, lease: object): Response | Promise<Response> {
    const { member, cursor, worked, delivered, wantAtTail } = fromBinary(pb.PollRequestSchema, body);
    this.#commit(worked || cursor, delivered);
    const from = cursor ? Number(cursor) : this.committed;
    const count = member ? Math.min(4, 10 - from) : 0;
    if (member && count === 0 && !wantAtTail) {
      return new Promise((_, reject) => {
        signal.addEventListener("abort", () => {
          reject(signal.reason as Error);
        });
      });
    }
    const headers = Object.entries(this.headers).map(([key, value]) => ({ key, value: payload(value) }));
    const records = Array.from({ length: count }, (_, i) => ({
      id: `${from + i}`,
      key: payload(`k${(from + i) % 5}`),
      value: payload(`v${from + i}`),
      headers,
      time: this.time,
    }));
    const spans = count > 0 ? [{ slice: {}, offset: BigInt(from), records: count }] : [];
    const page = { records, spans, cursor: String(from + count), atTail: wantAtTail && count === 0 };
    return reply(pb.PollResponseSchema, { ...lease, member: "m", page });
  }

  #commit(cursor: string, delivered: Delivered[]): void {
    this.committed = Math.max(this.committed, Number(delivered[0]?.offset ?? cursor));
  }
}
