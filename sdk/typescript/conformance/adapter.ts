// Runs the jobs that e2e/conformance/protocol describes, in Node.js and in a browser.
import {
  AdminService,
  Client,
  Code,
  Consumer,
  type ConsumerRecord,
  FetchService,
  GroupConsumer,
  MalachiError,
  Producer,
} from "@malachilog/client";

interface Job {
  op: "produce" | "consume" | "group" | "subscribe" | "create" | "bench-produce" | "bench-consume";
  servers: string[];
  protocol: "connect" | "grpc-web";
  discovery: boolean;
  topic: string;
  maxRecords: number;
  sessionMs: number;
  cursor: string;
  exitAtEnd: boolean;
  latest: boolean;
  count: number;
}

interface WireRecord {
  key: string | null;
  value: string;
  headers?: { key: string; value: string }[];
}

interface Reply {
  job: Job;
  token: string;
  records?: WireRecord[];
  action?: "throw" | "cancel" | "stop";
}

const fromBase64 = (data: string) => Uint8Array.from(atob(data), (c) => c.charCodeAt(0));
const toBase64 = (data: Uint8Array) => btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));

function describe(error: unknown) {
  if (!(error instanceof MalachiError)) return { message: String(error) };
  return {
    message: error.message,
    canceled: error.code === Code.Canceled,
    reason: error.reason,
    unknown: error.outcomeUnknown,
  };
}

export async function runJob(url: string): Promise<void> {
  const ask = async (type: string, fields = {}) =>
    (await (await fetch(url, { method: "POST", body: JSON.stringify({ type, ...fields }) })).json()) as Reply;
  const { job } = await ask("start");
  const { servers, protocol, discovery, topic, maxRecords, exitAtEnd } = job;
  const client = new Client({ servers, protocol, discovery, credential: async () => (await ask("credential")).token });
  const abort = new AbortController();
  const options = { maxRecords, exitAtEnd, signal: abort.signal, from: job.latest ? "latest" : "earliest" } as const;
  const member = new GroupConsumer(client, topic, "g", { ...options, sessionMs: job.sessionMs });
  const consumer = new Consumer(client, topic, { ...options, cursor: job.cursor, failOnGap: true });
  const act = ({ action }: Reply): void => {
    if (action === "throw") throw new Error("the handler failed");
    if (action === "cancel") abort.abort();
    if (action === "stop") member.stop();
  };
  const handle = async ({ key, value, headers }: Pick<ConsumerRecord, "key" | "value" | "headers">): Promise<void> => {
    const encoded = headers.map((header) => ({ key: header.key, value: toBase64(header.value) }));
    act(await ask("record", { record: { key: key && toBase64(key), value: toBase64(value), headers: encoded } }));
  };
  const ops: Record<Job["op"], () => Promise<unknown>> = {
    async produce() {
      const producer = new Producer(client, topic);
      for (let records; (records = (await ask("next")).records);) {
        const decoded = records.map(({ key, value, headers = [] }) => ({
          key: key === null ? undefined : fromBase64(key),
          value: fromBase64(value),
          headers: headers.map((header) => ({ key: header.key, value: fromBase64(header.value) })),
        }));
        await Promise.all(decoded.map((record) => producer.send(record, options)));
      }
      await producer.close();
    },
    async consume() {
      for await (const record of consumer) await handle(record);
    },
    async group() {
      for await (const record of member) await handle(record);
    },
    async subscribe() {
      for await (const { page } of client.service(FetchService).subscribe({ topic }, options)) {
        for (const { key, value } of page?.records ?? []) {
          await handle({ key: key?.form.value as Uint8Array, value: value?.form.value as Uint8Array, headers: [] });
        }
      }
    },
    create: () => client.service(AdminService).createTopic({ name: topic }),
    async "bench-produce"() {
      const producer = new Producer(client, topic);
      const pool = fromBase64((await ask("next")).records?.[0]?.value ?? "");
      await ask("ready");
      for (let i = 0; i < job.count; i++) {
        const at = (i * 1024) % pool.length;
        await producer.enqueue({ key: String(i % 1000), value: pool.subarray(at, at + 1024) });
      }
      await producer.close();
    },
    async "bench-consume"() {
      let bytes = 0;
      await ask("ready");
      for await (const { value } of new Consumer(client, topic, { exitAtEnd: true })) bytes += value.length;
      if (bytes !== job.count * 1024) throw new Error(`read ${bytes} bytes`);
    },
  };
  void ask("interrupt").then(act);
  const error = await ops[job.op]().then(() => undefined, describe);
  await ask("end", { error, cursor: consumer.cursor });
}
