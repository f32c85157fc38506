// Finds a typed key in every encoding, by the same rules as the CLI. The broker compares the decoded keys.
import { Code, MalachiError, Reason } from "@malachilog/client";
import { Encoding } from "@malachilog/client/v1/common_pb";
import type { ReadLastResponse } from "@malachilog/client/v1/fetch_pb";
import { fetcher, schemas, slow } from "../api/client";
import { hasCode } from "../api/queries";
import { encodeKey, isAbsent, lookupMs } from "./encode";
import { isHexKey, parseExactKey, printHexKey } from "./filter";
import { convertRecord, type ShownRecord } from "./read";

const sampleRecords = 100;
const schemaHeader = "__key_schema_id";

/** One way in which a topic stores a key. */
export interface KeyForm {
  key: Uint8Array;
  /** They name its schema, unless it has a prefix or no schema. */
  headers: ShownRecord["headers"];
}

/** A way to store any key. Without a schema, it is plain text. */
type KeyEncoding = Pick<ShownRecord, "headers"> & {
  keySchema?: { id: number; message?: string | undefined } | undefined;
};

const selectHeaders = ({ headers }: KeyEncoding): KeyForm["headers"] => headers.filter((h) => h.key === schemaHeader);

/** Returns the decoded records at both ends of a topic. */
async function sampleEnds(topic: string, options: { timeoutMs: number }): Promise<ShownRecord[]> {
  const request = { topic, decode: true, encoding: Encoding.DATA };
  const start = { at: { case: "earliest", value: true } } as const;
  const pages = await Promise.all([
    fetcher.readLast({ ...request, count: sampleRecords, maxValueBytes: 1 }, options),
    fetcher.fetch({ ...request, start, maxRecords: sampleRecords }, options),
  ]);
  return pages.flatMap((page) => page.records.map(convertRecord));
}

/**
 * Reports whether a topic has a key subject, or keys with a schema at one of its ends, or an outage leaves that open.
 * It is false for a caller who cannot read all keys, and so cannot scan.
 */
export async function hasEncodedKeys(topic: string): Promise<boolean> {
  const options = { timeoutMs: lookupMs };
  const [subject, sample] = await Promise.allSettled([
    schemas.getSchema({ schema: { subject: `${topic}-key` } }, options),
    sampleEnds(topic, options),
  ]);
  if (sample.status === "rejected") return !hasCode(sample.reason, Code.PermissionDenied);
  return subject.status === "fulfilled" || !isAbsent(subject.reason) || sample.value.some((r) => r.keySchema);
}

/** An older broker ignores a decoded key, and returns the records of all keys. */
export function requireMatchedKeys({ decoding }: Pick<ReadLastResponse, "decoding">): void {
  if (!decoding?.matchedKeys) throw new Error("This broker cannot compare decoded keys. Enter the key's bytes in hex.");
}

/** Yields the records of a key, except its tombstones: decoded for stored bytes, and as stored for a decoded key. */
async function* readValues(
  topic: string,
  by: "key" | "decodedKey",
  value: Uint8Array,
): AsyncGenerator<ShownRecord, void> {
  const filter = { [by]: { form: { case: "data", value } } as const };
  for (let before = "", hasOlder = true; hasOlder;) {
    const request = { topic, before, filter, count: 1000, maxValueBytes: 1, encoding: Encoding.DATA };
    const page = await fetcher.readLast({ ...request, decode: by === "key" }, slow);
    if (by === "decodedKey") requireMatchedKeys(page);
    if (by === "decodedKey" && page.decoding?.failed) {
      throw new Error(`Some keys cannot be decoded (${page.decoding.reason}). Enter the key's bytes in hex.`);
    }
    yield* page.records.map(convertRecord).filter((r) => !r.tombstone);
    [before, hasOlder] = [page.startCursor, page.hasOlder];
  }
}

/** Returns the encodings at the ends of a topic, and those of every version of its key subject. */
async function listEncodings(topic: string): Promise<KeyEncoding[]> {
  const sample = await sampleEnds(topic, slow);
  // An erase marker has no header, and would pass for a plain key.
  const all: KeyEncoding[] = sample.filter((r) => r.key && !r.tombstone && !r.keySchema?.error);
  let version = 0; // the latest
  do {
    try {
      const found = await schemas.getSchema({ schema: { subject: `${topic}-key`, version } });
      all.push({ keySchema: { id: found.id }, headers: [] });
      version = found.version;
    } catch (error) {
      if (!isAbsent(error)) throw error;
    }
  } while (--version > 0);
  return all;
}

/** Collects the forms of a key. Its methods fail if they could miss a form, or include another key. */
class Resolver {
  readonly #topic: string;
  readonly #text: string;
  readonly #forms = new Map<string, KeyForm>();
  /** The bytes and headers of the records that the broker has matched. */
  readonly #own = new Set<string>();
  /** The bytes of the key in each named type. */
  readonly #types = new Map<string, Uint8Array>();
  readonly #tried = new Set<string>();

  constructor(topic: string, text: string) {
    [this.#topic, this.#text] = [topic, text];
  }

  /** Adds the forms that have values. */
  async scan(): Promise<void> {
    for await (const r of readValues(this.#topic, "decodedKey", parseExactKey(this.#text))) {
      if (!r.key) continue;
      this.#forms.set(printHexKey(r.key), { key: r.key, headers: selectHeaders(r) });
      this.#own.add(identify(r.key, r));
    }
    for (const { key } of this.#forms.values()) await this.#requireExclusive(key);
  }

  /** Adds the forms that trimmed or expired records can have. */
  async addHidden(): Promise<void> {
    const [wanted] = this.#types.keys();
    this.#tried.clear();
    for (const encoding of await listEncodings(this.#topic)) {
      const { key, type } = await this.#predictOnce(encoding, wanted);
      const isOtherType = type && wanted && type !== wanted;
      if (!key || isOtherType || this.#forms.has(printHexKey(key)) || !(await this.#isExclusive(key))) continue;
      this.#forms.set(printHexKey(key), { key, headers: selectHeaders(encoding) });
      if (type) this.#types.set(type, key);
    }
  }

  /** Returns the forms, or if there is none, the key as a subject encodes it. */
  async finish(subject: string): Promise<KeyForm[]> {
    if (this.#types.size > 1) {
      const choices = [...this.#types].map(([type, key]) => `${type} is ${printHexKey(key)}`).join(", ");
      throw new Error(`Keys of several types have this value. Use the CLI, or enter one encoding in hex: ${choices}.`);
    }
    if (this.#forms.size > 0) return [...this.#forms.values()];
    const key = await encodeKey(subject, this.#text);
    await this.#requireExclusive(key);
    return [{ key, headers: [] }];
  }

  async #requireExclusive(key: Uint8Array): Promise<void> {
    if (await this.#isExclusive(key)) return;
    throw new Error(`Another key is stored as the same bytes. To delete both, enter ${printHexKey(key)}.`);
  }

  /** Reports whether all values with these bytes belong to the key, and notes their types. */
  async #isExclusive(key: Uint8Array): Promise<boolean> {
    for await (const r of readValues(this.#topic, "key", key)) {
      if (!this.#own.has(identify(key, r))) return false;
      const { type } = await this.#predictOnce(r);
      if (type) this.#types.set(type, key);
    }
    return true;
  }

  /** The result is empty if the key does not fit an encoding, or that was tried before. */
  async #predictOnce(encoding: KeyEncoding, wanted = ""): Promise<{ key?: Uint8Array; type?: string }> {
    const { id = 0, message = wanted } = encoding.keySchema ?? {};
    const inHeader = selectHeaders(encoding).length > 0;
    const name = [id, message, inHeader].join();
    if (this.#tried.has(name)) return {};
    this.#tried.add(name);
    if (!id) return { key: parseExactKey(this.#text) };
    try {
      const got = await schemas.encodeJson({ schema: { id }, json: this.#text, message, keyOfTopic: this.#topic });
      if (!got.prefixBytes) throw new Error("This broker cannot encode keys. Enter the key's bytes in hex.");
      return { key: got.data.subarray(inHeader ? got.prefixBytes : 0), type: got.typeName };
    } catch (error) {
      if (error instanceof MalachiError && error.reason === Reason.INVALID_RECORD) return {};
      throw error;
    }
  }
}

function identify(key: Uint8Array, record: ShownRecord): string {
  return [key, ...selectHeaders(record).map((h) => h.value)].map(printHexKey).join();
}

/** Returns the forms that need a tombstone. A subject other than the topic's own names one encoding. */
export async function resolveTombstones(topic: string, subject: string, text: string): Promise<KeyForm[]> {
  const scans = !isHexKey(text) && (subject ? subject === `${topic}-key` : await hasEncodedKeys(topic));
  if (!scans) return [{ key: await encodeKey(subject, text), headers: [] }];
  const resolver = new Resolver(topic, text);
  await resolver.scan();
  return resolver.finish(subject);
}

/** Returns the forms to erase. It scans unless a record has the plain key, and nothing suggests other encodings. */
export async function resolveErasures(topic: string, text: string): Promise<KeyForm[]> {
  const plain = { key: parseExactKey(text), headers: [] };
  if (isHexKey(text)) return [plain];
  if (!(await hasEncodedKeys(topic))) {
    const last = await readValues(topic, "key", plain.key).next();
    if (!last.done && !last.value.keySchema) return [plain];
  }
  const resolver = new Resolver(topic, text);
  await resolver.scan();
  await resolver.addHidden();
  return resolver.finish("");
}
