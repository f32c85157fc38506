// Finds a typed key in every encoding, by the same rules as the CLI. The broker compares the decoded keys.
import { Encoding } from "@malachilog/client/v1/common_pb";
import type { FetchedRecord, ReadLastResponse } from "@malachilog/client/v1/fetch_pb";
import { fetcher, schemas, slow } from "../api/client";
import { encodeKey, lookupMs } from "./encode";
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

/** Reports whether a topic has a key subject, or keys with a schema at one of its ends. It ignores failed checks. */
export async function hasEncodedKeys(topic: string): Promise<boolean> {
  const options = { timeoutMs: lookupMs };
  const request = { topic, decode: true, encoding: Encoding.DATA };
  const start = { at: { case: "earliest", value: true } } as const;
  const hasSchema = ({ records }: { records: FetchedRecord[] }): boolean => records.some((r) => r.keySchema);
  const checks = await Promise.allSettled([
    schemas.getSchema({ schema: { subject: `${topic}-key` } }, options).then(() => true),
    fetcher.readLast({ ...request, count: sampleRecords, maxValueBytes: 1 }, options).then(hasSchema),
    fetcher.fetch({ ...request, start, maxRecords: sampleRecords }, options).then(hasSchema),
  ]);
  return checks.some((check) => check.status === "fulfilled" && check.value);
}

/** An older broker ignores a decoded key, and returns the records of all keys. */
export function requireMatchedKeys({ decoding }: Pick<ReadLastResponse, "decoding">): void {
  if (!decoding?.matchedKeys) throw new Error("This broker cannot compare decoded keys. Enter the key's bytes in hex.");
}

/** Yields the form of each record of a key, except its tombstones. */
async function* readForms(topic: string, by: "key" | "decodedKey", value: Uint8Array): AsyncGenerator<KeyForm, void> {
  const filter = { [by]: { form: { case: "data", value } } as const };
  for (let before = "", hasOlder = true; hasOlder;) {
    const request = { topic, before, filter, count: 1000, maxValueBytes: 1, encoding: Encoding.DATA };
    const page = await fetcher.readLast(request, slow);
    if (by === "decodedKey") requireMatchedKeys(page);
    if (page.decoding?.failed) {
      throw new Error(`Some keys cannot be decoded (${page.decoding.reason}). Enter the key's bytes in hex.`);
    }
    for (const { key, headers, tombstone } of page.records.map(convertRecord)) {
      if (key && !tombstone) yield { key, headers: headers.filter((h) => h.key === schemaHeader) };
    }
    [before, hasOlder] = [page.startCursor, page.hasOlder];
  }
}

/**
 * Returns the forms to delete for a key. If none has a value, that is the key as the subject encodes it. It fails
 * if it could miss a form, or if another key has the same bytes.
 */
export async function resolveKey(topic: string, subject: string, text: string): Promise<KeyForm[]> {
  if (isHexKey(text) || !(subject || (await hasEncodedKeys(topic)))) return [{ key: parseExactKey(text), headers: [] }];
  const identify = ({ key, headers }: KeyForm): string => [key, ...headers.map((h) => h.value)].map(printHexKey).join();
  const [forms, own] = [new Map<string, KeyForm>(), new Set<string>()];
  for await (const form of readForms(topic, "decodedKey", parseExactKey(text))) {
    forms.set(printHexKey(form.key), form);
    own.add(identify(form));
  }
  const found = forms.size > 0 ? [...forms.values()] : [{ key: await encodeKey(subject, text), headers: [] }];
  for (const { key } of found) {
    for await (const form of readForms(topic, "key", key)) {
      if (!own.has(identify(form))) {
        throw new Error(`Another key is stored as the same bytes. To delete both, enter ${printHexKey(key)}.`);
      }
    }
  }
  return found;
}
