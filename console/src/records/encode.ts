// Turns typed JSON into the bytes of a subject's schema. The JSON stays text, so no digit is lost.
import { Code, MalachiError, Reason } from "@malachilog/client";
import type { EncodeJsonResponse, GetSchemaResponse } from "@malachilog/client/v1/schema_pb";
import { useQuery, type UseQueryResult } from "@tanstack/react-query";
import { schemas } from "../api/client";
import { hasCode } from "../api/queries";
import { isHexKey, parseExactKey } from "./filter";
import { isJson } from "./payload";

/** A registry that is down must not block work with plain records for long. */
const lookupMs = 3000;

/** Returns null if the subject does not exist. */
export function findLatestSchema(
  subject: string,
  options?: { signal: AbortSignal; timeoutMs: number },
): Promise<GetSchemaResponse | null> {
  return schemas.getSchema({ schema: { subject } }, options).catch((error: unknown) => {
    if (hasCode(error, Code.NotFound)) return null;
    throw error;
  });
}

/** The schema is read once, so an open form does not change. */
export function useLatestSchema(subject: string): UseQueryResult<GetSchemaResponse | null> {
  return useQuery({
    queryKey: ["latest schema", subject],
    queryFn: ({ signal }) => findLatestSchema(subject, { signal, timeoutMs: lookupMs }),
    staleTime: "static",
    refetchInterval: false,
    gcTime: 0,
  });
}

/** Its errors name the part of the record. */
export async function encodeJson(
  part: "key" | "value",
  subject: string,
  json: string,
  message = "",
): Promise<EncodeJsonResponse> {
  try {
    return await schemas.encodeJson({ schema: { subject }, json, message });
  } catch (error) {
    if (!(error instanceof MalachiError)) throw error;
    const { code, reason, cause } = error;
    throw new MalachiError(code, `${part}: ${error.message}`, { reason, cause });
  }
}

/** Like encodeJson, but a string needs no quotes. */
async function encodeKeyText(subject: string, text: string): Promise<EncodeJsonResponse> {
  try {
    return await encodeJson("key", subject, text);
  } catch (error) {
    const isRefused = error instanceof MalachiError && error.reason === Reason.INVALID_RECORD;
    if (!isRefused || (text.startsWith('"') && isJson(text))) throw error;
    return encodeJson("key", subject, JSON.stringify(text)).catch(() => Promise.reject(error));
  }
}

/** Returns the bytes of a whole key, which is in hex, or else JSON for the subject. */
export async function encodeKey(subject: string, text: string): Promise<Uint8Array> {
  return isHexKey(text) ? parseExactKey(text) : (await encodeKeyText(subject, text)).data;
}
