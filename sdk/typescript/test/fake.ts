import { gunzipSync } from "node:zlib";
import { create, type DescMessage, fromBinary, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { type ErrorDetail, ErrorDetailSchema } from "../src/gen/malachi/v1/common_pb.js";
import {
  GetRoutesResponseSchema,
  type ProduceRequest,
  ProduceRequestSchema,
} from "../src/gen/malachi/v1/produce_pb.js";

/** A request, as a `fetch` that replaces the network sees it. */
export interface Call {
  host: string;
  method: string;
  headers: Headers;
  /** The size of the body on the wire. */
  bytes: number;
  body: Uint8Array;
  signal: AbortSignal;
  produce(): ProduceRequest;
}

/** Returns a `fetch` that records its calls and responds with `handle`. */
export function fakeFetch(handle: (call: Call) => Response | Promise<Response>): typeof fetch & { calls: Call[] } {
  const calls: Call[] = [];
  const fake = async (url: unknown, init?: RequestInit): Promise<Response> => {
    const { host, pathname } = new URL(url as string);
    const [headers, sent] = [new Headers(init?.headers), init?.body as Uint8Array];
    const body = headers.get("Content-Encoding") === "gzip" ? gunzipSync(sent) : sent;
    const call = {
      host,
      method: pathname.split("/").at(-1) ?? "",
      headers,
      body,
      bytes: sent.length,
      signal: init?.signal as AbortSignal,
      produce: () => fromBinary(ProduceRequestSchema, body),
    };
    calls.push(call);
    return handle(call);
  };
  return Object.assign(fake, { calls });
}

/** Like `fakeFetch`, but it responds to the check of the level by itself, and does not record it. */
export function fakeCluster(handle: (call: Call) => Response | Promise<Response>): ReturnType<typeof fakeFetch> {
  const others = fakeFetch(handle);
  const fake: typeof fetch = async (url, init) =>
    (url as string).endsWith("/GetRoutes") ? reply(GetRoutesResponseSchema, { level: 23 }) : others(url, init);
  return Object.assign(fake, { calls: others.calls });
}

export function reply<T extends DescMessage>(schema: T, message: MessageInitShape<T>, cluster = "ours"): Response {
  const headers = { "Content-Type": "application/proto", "Malachi-Cluster": cluster };
  return new Response(toBinary(schema, create(schema, message)), { headers });
}

export function refuse(code: string, detail?: ErrorDetail): Response {
  const value = detail && Buffer.from(toBinary(ErrorDetailSchema, detail)).toString("base64");
  const details = detail ? [{ type: ErrorDetailSchema.typeName, value }] : [];
  return Response.json({ code, message: "refused", details }, { status: 500 });
}
