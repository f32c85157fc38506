// Asks the broker about keys that have a schema.
import { KeyProblem_Kind } from "@malachilog/client/v1/common_pb";
import { ResolveKeyRequest_Purpose as Purpose } from "@malachilog/client/v1/fetch_pb";
import { fetcher } from "../api/client";
import { encodeKey } from "./encode";
import { isHexKey } from "./filter";

/** Options for a call in which the broker can read a whole topic. */
export const scanning = { timeoutMs: 3_600_000 };

type Warn = (text: string) => void;

/** Reports whether a filter should compare decoded keys. */
export async function hasEncodedKeys(topic: string, warn: Warn): Promise<boolean> {
  const found = await fetcher.resolveKey({ topic, purpose: Purpose.PROBE });
  for (const { text } of found.warnings) warn(text);
  return found.hasEncodedKeys && !found.warnings.some((w) => w.kind === KeyProblem_Kind.LIMITED);
}

/** Returns the forms that need a tombstone. A subject other than the topic's own names one encoding. */
export async function resolveTombstones(
  topic: string,
  subject: string,
  text: string,
  warn: Warn,
): Promise<{ key: Uint8Array; headers: { key: string; value: Uint8Array }[] }[]> {
  const isExact = isHexKey(text) || (subject !== "" && subject !== `${topic}-key`);
  if (isExact) return [{ key: await encodeKey(subject, text), headers: [] }];
  const decodedKey = { form: { case: "text", value: text } } as const;
  const { forms, warnings } = await fetcher.resolveKey({ topic, decodedKey, purpose: Purpose.TOMBSTONE }, scanning);
  for (const warning of warnings) warn(warning.text);
  return forms.map(({ key, keySchemaHeader: value }) => ({
    key,
    headers: value.length > 0 ? [{ key: "__key_schema_id", value }] : [],
  }));
}
