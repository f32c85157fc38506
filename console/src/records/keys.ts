// Asks the broker about keys that have a schema.
import { Code } from "@malachilog/client";
import { KeyProblem_Kind } from "@malachilog/client/v1/common_pb";
import { ResolveKeyRequest_Purpose as Purpose } from "@malachilog/client/v1/fetch_pb";
import { fetcher } from "../api/client";
import { hasCode } from "../api/queries";
import { findLatestSchema } from "./encode";
import { isHexKey, parseExactKey } from "./filter";

/** Options for a call in which the broker can read a whole topic. */
export const scanning = { timeoutMs: 3_600_000 };

/** Reports whether a filter should compare decoded keys. */
export async function hasEncodedKeys(topic: string, warn: (text: string) => void): Promise<boolean> {
  const found = await fetcher.resolveKey({ topic, purpose: Purpose.PROBE });
  for (const { text } of found.warnings) warn(text);
  return found.hasEncodedKeys && !found.warnings.some((w) => w.kind === KeyProblem_Kind.LIMITED);
}

interface KeyForm {
  key: Uint8Array;
  headers: { key: string; value: Uint8Array }[];
}

const hexAdvice = "or enter the key's stored bytes in hex";

/** Returns the forms that need a tombstone. It fails if a key in text may have a form that it lacks. */
export async function resolveTombstones(topic: string, text: string, keyType: string): Promise<KeyForm[]> {
  const exact = [{ key: parseExactKey(text), headers: [] }];
  if (isHexKey(text)) return exact;
  const request = { topic, keyType, decodedKey: { form: { case: "text", value: text } } } as const;
  const found = await fetcher
    .resolveKey({ ...request, purpose: Purpose.TOMBSTONE }, scanning)
    .catch(async (error: unknown) => {
      if (!hasCode(error, Code.PermissionDenied)) throw error;
      // The subject is all that a caller without the grant to read can see of the keys.
      if (!(await findLatestSchema(`${topic}-key`))) return undefined;
      throw new Error(
        `Nothing was deleted: finding the encodings of a key needs the grant read. Ask for it, ${hexAdvice}.`,
      );
    });
  if (!found) return exact;
  const [doubt] = found.warnings;
  if (doubt) throw new Error(`Nothing was deleted: ${doubt.text}. Resolve that, ${hexAdvice}.`);
  return found.forms.map(({ key, keySchemaHeader: value }) => ({
    key,
    headers: value.length > 0 ? [{ key: "__key_schema_id", value }] : [],
  }));
}
