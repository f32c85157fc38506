// Runs in the browser. With ann's token, it tries every route to ben's key.
import { ConnectError, createClient } from "@connectrpc/connect";
import { createConnectTransport, createGrpcWebTransport } from "@connectrpc/connect-web";
import { Encoding } from "../src/gen/malachi/v1/common_pb.js";
import { ConditionalService } from "../src/gen/malachi/v1/conditional_pb.js";
import { BundleService } from "../src/gen/malachi/v1/produce_pb.js";
import * as sdk from "../src/index.js";

export interface Trespasser {
  server: string;
  topic: string;
  token: string;
  /** Reads the same keys and cannot write, so a URL may have it. */
  urlToken: string;
}

type Attempts = Record<string, () => Promise<unknown>>;

const payload = (value: string) => ({ form: { case: "text", value } }) as const;
const [own, other] = [payload("ann"), payload("ben")];

async function takeFirst<T>(stream: AsyncIterable<T>): Promise<T | undefined> {
  for await (const message of stream) return message;
  return undefined;
}

function listCalls({ server, topic, token }: Trespasser, createTransport: typeof createConnectTransport): Attempts {
  const transport = createTransport({ baseUrl: server });
  const as = { headers: { Authorization: `Bearer ${token}` } };
  const reads = createClient(sdk.FetchService, transport);
  const feeds = createClient(sdk.FeedService, transport);
  const writes = createClient(sdk.ProduceService, transport);
  const access = createClient(sdk.AccessService, transport);
  const records = [{ key: own }, { key: other }];
  return {
    Fetch: () => reads.fetch({ topic, filter: { key: other } }, as),
    "Fetch without a filter": () => reads.fetch({ topic }, as),
    "Fetch of a prefix": () => reads.fetch({ topic, filter: { keyPrefix: payload("") } }, as),
    "Fetch of a key beside its own prefix": () => reads.fetch({ topic, filter: { key: other, keyPrefix: own } }, as),
    "Fetch of whole batches": () => reads.fetch({ topic, filter: { key: own }, encoding: Encoding.RAW }, as),
    ReadLast: () => reads.readLast({ topic, filter: { key: other } }, as),
    ResolveKey: () => reads.resolveKey({ topic, decodedKey: other }, as),
    Subscribe: () => takeFirst(reads.subscribe({ topic, filter: { key: other } }, as)),
    Follow: () => takeFirst(feeds.follow({ topic, keys: [own, other] }, as)),
    Poll: () => createClient(sdk.GroupService, transport).poll({ topic, group: "g" }, as),
    Produce: () => writes.produce({ topic, records }, as),
    "Produce in part": () => writes.produce({ topic, records, allowPartial: true }, as),
    "Produce without a key": () => writes.produce({ topic, records: [{}] }, as),
    "Produce of a tombstone": () => writes.produce({ topic, records: [{ key: other, tombstone: true }] }, as),
    "Produce of batches": () => writes.produce({ topic, batches: [new Uint8Array(1)] }, as),
    ProduceMany: () => takeFirst(createClient(BundleService, transport).produceMany({ topics: [topic] }, as)),
    ProduceIf: () => createClient(ConditionalService, transport).produceIf({ topic, records: [{ key: other }] }, as),
    Transact: () => createClient(sdk.TransactionService, transport).transact({ writes: [{ topic, records }] }, as),
    EraseKey: () => createClient(sdk.CompactionService, transport).eraseKey({ topic, key: other }, as),
    CreateToken: () => access.createToken({ allGrants: true }, as),
    RevokeSubject: () => access.revokeSubject({ subject: "ben" }, as),
  };
}

function listRequests({ server, topic, token, urlToken }: Trespasser): Attempts {
  const send =
    (path: string, body?: string, headers: Record<string, string> = {}) =>
    async () => {
      const init = { headers: { Authorization: `Bearer ${token}`, ...headers }, ...(body && { method: "POST", body }) };
      const response = await fetch(server + path.replace("TOPIC", `/v1/topics/${topic}`), init);
      if (response.status === 403) throw new ConnectError("", sdk.Code.PermissionDenied);
    };
  const listen = (query: string) => () =>
    new Promise((resolve, reject) => {
      const source = new EventSource(`${server}/v1/topics/${topic}/events?${query}`);
      source.onmessage = resolve;
      source.onerror = () => {
        if (source.readyState === EventSource.CLOSED) reject(new ConnectError("", sdk.Code.PermissionDenied));
      };
    });
  return {
    "the key route": send("TOPIC/keys/ben"),
    "events with a header": send("TOPIC/events?key=ben"),
    EventSource: listen(`key=ben&token=${urlToken}`),
    "EventSource of two keys": listen(`key=ann&key=ben&token=${urlToken}`),
    "EventSource of a prefix": listen(`key_prefix=b&token=${urlToken}`),
    "EventSource with a token that writes": listen(`key=ann&token=${token}`),
    ingestion: send("TOPIC/records?key=ben", "text"),
    "ingestion by a field": send("TOPIC/records?key_field=k&on_error=skip", '{"k":"ann"}\n{"k":"ben"}'),
    CloudEvents: send("TOPIC/records?key=ben", "text", { "ce-specversion": "1.0" }),
    OTLP: send("/v1/logs", "{}", { "Content-Type": "application/json", "Malachi-Topic": topic }),
  };
}

/** Returns the outcome of each attempt, which should be `denied`. */
export async function trespass(who: Trespasser): Promise<[string, string][]> {
  const outcomes: [string, string][] = [];
  for (const [protocol, attempts] of Object.entries({
    Connect: listCalls(who, createConnectTransport),
    "gRPC-Web": listCalls(who, createGrpcWebTransport),
    HTTP: listRequests(who),
  })) {
    for (const [name, attempt] of Object.entries(attempts)) {
      const outcome = await attempt().then(
        () => "accepted",
        (error: unknown) => (ConnectError.from(error).code === sdk.Code.PermissionDenied ? "denied" : String(error)),
      );
      outcomes.push([`${protocol}: ${name}`, outcome]);
    }
  }
  return outcomes;
}
