// Finds a typed key in every encoding, by the same rules as the CLI. The broker compares the decoded keys.
import { Code, MalachiError, Reason } from "@malachilog/client";
import { Encoding } from "@malachilog/client/v1/common_pb";
import type { ReadLastResponse } from "@malachilog/client/v1/fetch_pb";
import type { GetSchemaResponse } from "@malachilog/client/v1/schema_pb";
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

/** Returns the decoded records at each end of a topic. */
function sampleEnds(topic: string, options: { timeoutMs: number }): Promise<ShownRecord[]>[] {
  const request = { topic, decode: true, encoding: Encoding.DATA };
  const start = { at: { case: "earliest", value: true } } as const;
  const pages = [
    fetcher.readLast({ ...request, count: sampleRecords, maxValueBytes: 1 }, options),
    fetcher.fetch({ ...request, start, maxRecords: sampleRecords }, options),
  ];
  return pages.map(async (page) => (await page).records.map(convertRecord));
}

const partialWarning =
  "The registry or a part of the topic did not respond in time, so encodings of the key with a schema may be missed.";

type Warn = (text: string) => void;

/**
 * Reports whether a topic has a key subject, or keys with a schema at one of its ends. If an outage leaves that open,
 * it only warns, because most topics have no schemas. It is false for a caller who cannot read all keys.
 */
export async function hasEncodedKeys(topic: string, warn: Warn): Promise<boolean> {
  const options = { timeoutMs: lookupMs };
  const [subject, ends] = await Promise.all([
    schemas.getSchema({ schema: { subject: `${topic}-key` } }, options).then(
      () => "present",
      (error: unknown) => (isAbsent(error) ? "absent" : "unknown"),
    ),
    Promise.allSettled(sampleEnds(topic, options)),
  ]);
  const failed = ends.filter((end) => end.status === "rejected");
  if (failed.some((end) => hasCode(end.reason, Code.PermissionDenied))) return false;
  const sample = ends.flatMap((end) => (end.status === "fulfilled" ? end.value : []));
  if (subject === "present" || sample.some((r) => r.keySchema)) return true;
  if (subject === "unknown" || failed.length > 0) warn(partialWarning);
  return false;
}

/** An older broker ignores a decoded key, and returns the records of all keys. */
export function requireMatchedKeys({ decoding }: Pick<ReadLastResponse, "decoding">): void {
  if (!decoding?.matchedKeys) throw new Error("This broker cannot compare decoded keys. Enter the key's bytes in hex.");
}

/** Yields the records of a key: decoded for stored bytes, and as stored for a decoded key. */
async function* readRecords(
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
    yield* page.records.map(convertRecord);
    [before, hasOlder] = [page.startCursor, page.hasOlder];
  }
}

/** Returns the live versions of a topic's key subject, the latest first. */
async function listVersions(topic: string): Promise<GetSchemaResponse[]> {
  const all: GetSchemaResponse[] = [];
  let version = 0; // the latest
  do {
    try {
      const found = await schemas.getSchema({ schema: { subject: `${topic}-key`, version } });
      all.push(found);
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
  /** The forms that have tombstones. */
  readonly #deleted = new Map<string, KeyForm>();
  readonly #tried = new Set<string>();

  constructor(topic: string, text: string) {
    [this.#topic, this.#text] = [topic, text];
  }

  /** Adds the forms that have values. */
  async scan(): Promise<void> {
    for await (const r of readRecords(this.#topic, "decodedKey", parseExactKey(this.#text))) {
      if (!r.key) continue;
      (r.tombstone ? this.#deleted : this.#forms).set(printHexKey(r.key), { key: r.key, headers: selectHeaders(r) });
      this.#own.add(identify(r.key, r));
    }
    for (const { key } of this.#forms.values()) await this.#requireExclusive(key);
    if (this.#forms.size > 0) await this.#noteDeletedTypes();
  }

  /** Without these types, repeating the deletion of user 1 would delete order 1. It returns their encodings. */
  async #noteDeletedTypes(): Promise<KeyEncoding[]> {
    const encodings: KeyEncoding[] = [];
    for (const [hex, { key }] of this.#deleted) {
      if (this.#forms.has(hex)) continue;
      for await (const r of readRecords(this.#topic, "key", key)) {
        if (!r.keySchema || r.keySchema.error || !this.#own.has(identify(key, r))) continue;
        encodings.push(r);
        const { type } = await this.#predictOnce(r);
        if (type) this.#types.set(type, key);
        break;
      }
    }
    return encodings;
  }

  /** Adds the forms that trimmed or expired records can have. It invents no plain key, on which consumers fail. */
  async addHidden(warn: Warn): Promise<void> {
    const encodings = await this.#noteDeletedTypes();
    const [wanted] = this.#types.keys();
    const sample = (await Promise.all(sampleEnds(this.#topic, slow))).flat();
    // An erase marker can lack its header, and would pass for a plain key.
    encodings.push(...sample.filter((r) => r.key && (r.keySchema ? !r.keySchema.error : !r.tombstone)));
    const headers = [...encodings, ...this.#forms.values()].map(selectHeaders).find((found) => found.length > 0);
    const versions = await listVersions(this.#topic);
    for (const { id } of versions) {
      encodings.push({ keySchema: { id }, headers: [] });
      if (headers) encodings.push({ keySchema: { id }, headers }); // the prediction has this version's header
    }
    const fitting = new Set<number | undefined>();
    this.#tried.clear();
    for (const encoding of encodings) {
      const { key, type, header } = await this.#predictOnce(encoding, wanted);
      if (!key || (type && wanted && type !== wanted)) continue;
      fitting.add(encoding.keySchema?.id);
      if (this.#forms.has(printHexKey(key)) || !(await this.#isExclusive(key))) continue;
      this.#forms.set(printHexKey(key), { key, headers: header ? [{ key: schemaHeader, value: header }] : [] });
      if (type) this.#types.set(type, key);
    }
    const other = versions.find((v) => !fitting.has(v.id) || (v.type === "JSON" && /"default"\s*:/.test(v.text)));
    if (other) warn(`Version ${other.version} of the key's schema can spell it differently. Such records remain.`);
    const plain = printHexKey(parseExactKey(this.#text));
    if (this.#forms.size === 0 && fitting.size === 0 && encodings.length > 0) {
      throw new Error(`The key has no record, and fits no schema. To erase it as plain text, enter ${plain}.`);
    }
    // Beside headers, the text can be the payload of another key.
    if (this.#forms.size > 0 && !this.#forms.has(plain) && !headers) {
      warn(`If trimmed or expired records have this key as plain text, erase ${plain} too.`);
      warn("Consumers that deserialize keys fail on that tombstone.");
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
    for await (const r of readRecords(this.#topic, "key", key)) {
      if (r.tombstone) continue;
      if (!this.#own.has(identify(key, r))) return false;
      const { type } = await this.#predictOnce(r);
      if (type) this.#types.set(type, key);
    }
    return true;
  }

  /** The result is empty if the key does not fit an encoding, or that was tried before. */
  async #predictOnce(
    encoding: KeyEncoding,
    wanted = "",
  ): Promise<{ key?: Uint8Array; type?: string; header?: Uint8Array }> {
    const { id = 0, message = wanted } = encoding.keySchema ?? {};
    const inHeader = selectHeaders(encoding).length > 0;
    const name = [id, message, inHeader].join();
    if (this.#tried.has(name)) return {};
    this.#tried.add(name);
    if (!id) return { key: parseExactKey(this.#text) };
    try {
      const got = await schemas.encodeJson({ schema: { id }, json: this.#text, message, keyOfTopic: this.#topic });
      if (!got.prefixBytes) throw new Error("This broker cannot encode keys. Enter the key's bytes in hex.");
      const header = inHeader ? got.data.subarray(0, got.prefixBytes) : undefined;
      return { key: got.data.subarray(header?.length), type: got.typeName, header };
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
export async function resolveTombstones(topic: string, subject: string, text: string, warn: Warn): Promise<KeyForm[]> {
  const scans = !isHexKey(text) && (subject ? subject === `${topic}-key` : await hasEncodedKeys(topic, warn));
  if (!scans) return [{ key: await encodeKey(subject, text), headers: [] }];
  const resolver = new Resolver(topic, text);
  await resolver.scan();
  return resolver.finish(subject);
}

/** Returns the forms to erase. It scans if it is asked to, or if something suggests encodings. */
export async function resolveErasures(topic: string, text: string, scans: boolean, warn: Warn): Promise<KeyForm[]> {
  const plain = { key: parseExactKey(text), headers: [] };
  if (isHexKey(text) || (!scans && !(await hasEncodedKeys(topic, warn)))) {
    const filter = { key: { form: { case: "data", value: plain.key } } } as const;
    const request = { topic, filter, count: 1, maxValueBytes: 1, decode: !isHexKey(text), encoding: Encoding.DATA };
    const last = await fetcher.readLast(request, { timeoutMs: lookupMs }).catch(() => {
      if (!isHexKey(text)) warn(partialWarning);
      return undefined;
    });
    const headers = last?.records.map(convertRecord).flatMap(selectHeaders) ?? [];
    if (isHexKey(text)) return [{ ...plain, headers }];
    if (!last?.records[0]?.keySchema) return [plain];
  }
  const resolver = new Resolver(topic, text);
  await resolver.scan();
  await resolver.addHidden(warn);
  return resolver.finish("");
}
