// Runs the jobs that e2e/conformance/protocol describes, in Node.js and in a browser.
import {
  AdminService,
  Client,
  Code,
  ConditionFailedError,
  Consumer,
  type ConsumerRecord,
  FetchService,
  GroupConsumer,
  MalachiError,
  produceIf,
  Producer,
  text,
} from "@malachilog/client";

interface Job {
  op:
    | "produce"
    | "produce-if"
    | "increment"
    | "flush"
    | "consume"
    | "get"
    | "history"
    | "group"
    | "subscribe"
    | "create"
    | `bench-${"produce" | "consume" | "group"}`;
  servers: string[];
  protocol: "connect" | "grpc-web";
  discovery: boolean;
  topic: string;
  maxRecords: number;
  sessionMs: number;
  cursor: string;
  exitAtEnd: boolean;
  latest: boolean;
  filter?: WireFilter;
  decode: boolean;
  group: string;
  name: string;
  manual: boolean;
  commitAfterLoop: boolean;
  output: string;
  processInto?: string[];
  batchRecords: number;
  batchWaitMs: number;
  maxAttempts: number;
  concurrency: number;
  backoffMs: number;
  deadLetterTopic: string;
  count: number;
  lastId: string;
}

interface WireFilter {
  key: string | null;
  keyPrefix: string | null;
  contains: string | null;
  headers?: { key: string; value: string | null }[];
  fromMs: number;
  untilMs: number;
}

interface WireRecord {
  key: string | null;
  value: string;
  tombstone: boolean;
  headers?: { key: string; value: string; null?: boolean }[];
  partition?: number;
}

interface Reply {
  job: Job;
  token: string;
  records?: WireRecord[];
  action?: "throw" | "cancel" | "stop" | "commit";
}

const fromBase64 = (data: string) => Uint8Array.from(atob(data), (c) => c.charCodeAt(0));
const toBase64 = (data: Uint8Array) => btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));

type Payload = Pick<ConsumerRecord, "key" | "value" | "headers" | "tombstone" | "partition" | "valueSchema">;

const encode = ({ key, value, headers, tombstone, partition, valueSchema }: Payload) => ({
  key: key && toBase64(key),
  value: toBase64(value),
  tombstone,
  headers: headers.map((header) => ({ ...header, value: toBase64(header.value) })),
  partition,
  valueSchema,
});

const decode = ({ key, value, headers = [], tombstone, partition }: WireRecord) => ({
  key: key === null ? null : fromBase64(key),
  value: fromBase64(value),
  tombstone,
  headers: headers.map((header) => ({ ...header, value: fromBase64(header.value) })),
  toPartition: partition,
});

function decodeFilter({ key, keyPrefix, contains, headers, fromMs, untilMs }: WireFilter) {
  const bytes = (data: string | null) => (data === null ? undefined : fromBase64(data));
  return {
    key: bytes(key),
    keyPrefix: bytes(keyPrefix),
    contains: bytes(contains),
    headers: headers?.map((header) => ({ key: header.key, value: bytes(header.value) })),
    timeFrom: fromMs ? new Date(fromMs) : undefined,
    timeUntil: untilMs ? new Date(untilMs) : undefined,
  };
}

function describe(error: unknown) {
  if (!(error instanceof MalachiError)) return { message: String(error) };
  return {
    message: error.message,
    canceled: error.code === Code.Canceled,
    reason: error.reason,
    unknown: error.outcomeUnknown,
    ...(error instanceof ConditionFailedError && {
      refused: true,
      lastId: error.lastId,
      lastIsTombstone: error.lastIsTombstone,
    }),
  };
}

async function increment(client: Client, topic: string): Promise<string[]> {
  for (const key = "counter"; ;) {
    const last = await client.get(topic, key);
    const value = String(Number(text(last?.value)) + 1);
    try {
      return await produceIf(client, topic, { key, value }, { lastId: last?.id });
    } catch (error) {
      if (!(error instanceof ConditionFailedError)) throw error;
    }
  }
}

export async function runJob(url: string): Promise<void> {
  const ask = async (type: string, fields = {}) =>
    (await (await fetch(url, { method: "POST", body: JSON.stringify({ type, ...fields }) })).json()) as Reply;
  const { job } = await ask("start");
  const { servers, protocol, discovery, topic, maxRecords, exitAtEnd } = job;
  const client = new Client({ servers, protocol, discovery, credential: async () => (await ask("credential")).token });
  const abort = new AbortController();
  const decoding = { decode: job.decode };
  const from = job.latest ? "latest" : "earliest";
  const options = { ...decoding, maxRecords, exitAtEnd, signal: abort.signal, from } as const;
  const output = job.output ? new Producer(client, job.output) : undefined;
  const member = new GroupConsumer(client, topic, job.group, {
    ...options,
    sessionMs: job.sessionMs,
    name: job.name,
    commit: job.manual ? "manual" : "auto",
    ...(output && { beforeCommit: () => output.flush() }),
  });
  const filter = job.filter && decodeFilter(job.filter);
  const consumer = new Consumer(client, topic, { ...options, cursor: job.cursor, failOnGap: true, filter });
  const act = async ({ action }: Reply, records: readonly Payload[] = []): Promise<void> => {
    if (action === "throw") throw new Error("the handler failed");
    if (action === "cancel") abort.abort();
    else for (const record of records) await output?.enqueue(record);
    if (action === "stop") member.stop();
    if (action === "commit") await member.commit();
  };
  const handle = async (record: Payload) => act(await ask("record", { record: encode(record) }), [record]);
  const ops: Record<Job["op"], () => Promise<unknown>> = {
    async produce() {
      const producer = new Producer(client, topic);
      for (let records; (records = (await ask("next")).records);) {
        await Promise.all(records.map((record) => producer.send(decode(record), options)));
      }
      await producer.close();
    },
    async "produce-if"() {
      const { records = [] } = await ask("next");
      await ask("stored", { ids: await produceIf(client, topic, records.map(decode), { lastId: job.lastId || null }) });
    },
    increment: () => Promise.all(Array.from({ length: job.count }, () => increment(client, topic))),
    async flush() {
      const producer = new Producer(client, topic);
      for (let records; (records = (await ask("next")).records);) {
        for (const record of records) await producer.enqueue(decode(record));
        await producer.flush().catch(() => undefined);
      }
      await producer.flush();
    },
    async consume() {
      for await (const record of consumer) await handle(record);
    },
    async get() {
      const record = await client.get(topic, filter?.key as Uint8Array, decoding);
      if (record) await handle(record);
    },
    async history() {
      for await (const record of client.history(topic, filter?.key as Uint8Array, decoding)) await handle(record);
    },
    async group() {
      const { maxAttempts, deadLetterTopic, concurrency, backoffMs, processInto } = job;
      if (processInto) {
        await member.process(async (records, out) => {
          for (const target of processInto) for (const { key, value } of records) out.add(target, { key, value });
          await act(await ask("batch", { records: records.map(encode) }));
        });
      } else if (maxAttempts) {
        await member.handle(handle, {
          maxAttempts,
          deadLetterTopic,
          concurrency,
          minBackoffMs: backoffMs,
          maxBackoffMs: backoffMs,
        });
      } else if (job.batchRecords) {
        for await (const records of member.batches({ maxRecords: job.batchRecords, maxWaitMs: job.batchWaitMs })) {
          await act(await ask("batch", { records: records.map(encode) }), records);
        }
      } else {
        try {
          for await (const record of member) await handle(record);
          if (job.commitAfterLoop) await member.commit();
        } finally {
          await member.leave();
        }
      }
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
    async "bench-group"() {
      const reader = new GroupConsumer(client, topic, job.group);
      let remaining = job.count * 1024;
      await ask("ready");
      for await (const { value } of reader) if ((remaining -= value.length) === 0) reader.stop();
    },
  };
  void ask("interrupt").then(act);
  const error = await ops[job.op]().then(() => undefined, describe);
  await ask("end", { error, cursor: consumer.cursor });
}
