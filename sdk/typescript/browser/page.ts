// Runs in the browser. Each client uses its default settings, and lists the values that it receives.
import { create, type DescMessage, type DescMethod, fromBinary, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { ConnectError, createClient, type Transport } from "@connectrpc/connect";
import { createConnectTransport, createGrpcWebTransport } from "@connectrpc/connect-web";
import { GrpcWebClientBase, MethodDescriptor, MethodType, type RpcError } from "grpc-web";
import { Encoding } from "../src/gen/malachi/v1/common_pb.js";
import type { FetchResponse } from "../src/gen/malachi/v1/fetch_pb.js";
import { Client, FetchService, type MalachiError, text } from "../src/index.js";
import { crowdOut, drawRooms } from "./rooms.js";
import { trespass } from "./trespass.js";

export interface Target {
  server: string;
  topic: string;
  key: string;
}

interface JsonPage {
  records?: { value: { text: string } }[];
}

declare global {
  /** The test provides it. */
  function getToken(): Promise<string>;
  /** The function in docs/develop/feeds.md. */
  function follow(url: string, renew: typeof getToken, onPage: (page: JsonPage) => void): Promise<void>;
  var clients: typeof all;
  var actions: typeof others;
}

function show(textContent: string): void {
  document.body.append(Object.assign(document.createElement("li"), { textContent }));
}

function showPage(page: FetchResponse | undefined): void {
  for (const { value } of page?.records ?? []) show(value?.form.value as string);
}

function showJsonPage({ records = [] }: JsonPage): void {
  for (const { value } of records) show(value.text);
}

function showError({ code }: { code: number }): void {
  show(`error ${code}`);
}

function select({ topic, key }: Target) {
  return { topic, encoding: Encoding.TEXT, filter: { key: { form: { case: "text", value: key } } } } as const;
}

/** Returns the descriptor that protoc-gen-grpc-web generates, with this package's serializers. */
function describe<O extends DescMessage>(method: DescMethod & { output: O }) {
  return new MethodDescriptor(
    `/${method.parent.typeName}/${method.name}`,
    method.methodKind === "unary" ? MethodType.UNARY : MethodType.SERVER_STREAMING,
    Object,
    Object as unknown as new () => MessageShape<O>,
    (request: Record<string, unknown>) => toBinary(method.input, create(method.input, request)),
    (bytes: Uint8Array) => fromBinary(method.output, bytes),
  );
}

async function useGrpcWeb(target: Target): Promise<void> {
  const client = new GrpcWebClientBase();
  const headers = { Authorization: `Bearer ${await getToken()}` };
  const fetch = describe<typeof FetchService.method.fetch.output>(FetchService.method.fetch);
  const subscribe = describe<typeof FetchService.method.subscribe.output>(FetchService.method.subscribe);
  try {
    const first = await client.unaryCall(target.server + fetch.getName(), select(target), headers, fetch);
    showPage(first);
    const request = { ...select(target), cursor: first.cursor };
    client
      .serverStreaming(target.server + subscribe.getName(), request, headers, subscribe)
      .on("data", ({ page }) => showPage(page))
      .on("error", showError);
  } catch (error) {
    showError(error as RpcError);
  }
}

async function useConnect(target: Target, transport: Transport): Promise<void> {
  const client = createClient(FetchService, transport);
  const options = { headers: { Authorization: `Bearer ${await getToken()}` } };
  try {
    const first = await client.fetch(select(target), options);
    showPage(first);
    for await (const { page } of client.subscribe({ ...select(target), cursor: first.cursor }, options)) showPage(page);
  } catch (error) {
    showError(ConnectError.from(error));
  }
}

async function useFeed({ server, topic, key }: Target, protocol: "connect" | "grpc-web"): Promise<void> {
  const client = new Client({ servers: [server], credential: getToken, protocol });
  try {
    for await (const record of client.feed(topic, { key, last: 50 })) show(text(record.value));
  } catch (error) {
    showError(error as MalachiError);
  }
}

function eventsUrl({ server, topic, key }: Target): string {
  return `${server}/v1/topics/${topic}/events?key=${key}&last=50`;
}

async function useEventSource(target: Target): Promise<void> {
  const source = new EventSource(`${eventsUrl(target)}&token=${await getToken()}`);
  source.onmessage = ({ data }: MessageEvent<string>) => {
    showJsonPage(JSON.parse(data) as JsonPage);
  };
  source.onerror = () => {
    if (source.readyState === EventSource.CLOSED) show("closed");
  };
}

const all = {
  "grpc-web": useGrpcWeb,
  "Connect-ES": (target: Target) => useConnect(target, createConnectTransport({ baseUrl: target.server })),
  "Connect-ES over gRPC-Web": (target: Target) =>
    useConnect(target, createGrpcWebTransport({ baseUrl: target.server })),
  EventSource: useEventSource,
  "the guide's EventSource wrapper": (target: Target) => follow(eventsUrl(target), getToken, showJsonPage),
  "client.feed": (target: Target) => useFeed(target, "connect"),
  "client.feed over gRPC-Web": (target: Target) => useFeed(target, "grpc-web"),
};
globalThis.clients = all;

const others = { crowdOut, drawRooms, trespass };
globalThis.actions = others;
