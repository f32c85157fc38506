// The REST API of the built-in registry.
import { Code, MalachiError } from "@malachilog/client";
import { queryOptions, type UseQueryOptions } from "@tanstack/react-query";
import { fetchSignedIn } from "../api/client";

export interface Reference {
  name: string;
  subject: string;
  version: number;
}

export interface Draft {
  /** The API omits AVRO. */
  schemaType?: string;
  schema: string;
  references?: Reference[];
}

export interface Version extends Draft {
  subject: string;
  version: number;
  id: number;
}

const timeoutMs = 60_000;

const codes: Record<number, Code> = {
  401: Code.Unauthenticated,
  403: Code.PermissionDenied,
  404: Code.NotFound,
  409: Code.FailedPrecondition,
  422: Code.InvalidArgument,
  503: Code.Unavailable,
};

/** Gets a path, or posts a body to it. */
async function call<T>(path: string, signal: AbortSignal | undefined, body?: Draft): Promise<T> {
  const response = await fetchSignedIn(`/registry${path}`, {
    signal: AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])]),
    ...(body && { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) }),
  });
  if (response.ok) return (await response.json()) as T;
  const failure = (await response.json().catch(() => ({}))) as { error_code?: number; message?: string };
  throw new MalachiError(codes[response.status] ?? Code.Unknown, failure.message ?? `HTTP status ${response.status}`);
}

type Query<T> = UseQueryOptions<T, Error, T, string[]>;

function query<T>(path: string, refetchInterval: number | false = 15_000): Query<T> {
  return queryOptions({
    queryKey: ["registry", path],
    queryFn: ({ signal }) => call<T>(path, signal),
    refetchInterval,
  });
}

const escape = encodeURIComponent;

/** The settings of a subject, or of the registry for "". */
const settingsPath = (kind: string, subject: string): string =>
  subject ? `/${kind}/${escape(subject)}?defaultToGlobal=true` : `/${kind}`;

export const registry = {
  subjects: (): Query<string[]> => query("/subjects"),
  versions: (subject: string): Query<number[]> => query(`/subjects/${escape(subject)}/versions`),
  version: (subject: string, version: number | "latest"): Query<Version> =>
    query(`/subjects/${escape(subject)}/versions/${version}`, false),
  uses: (id: number): Query<{ subject: string; version: number }[]> => query(`/schemas/ids/${id}/versions`),
  config: (subject: string): Query<{ compatibilityLevel: string }> => query(settingsPath("config", subject)),
  mode: (subject: string): Query<{ mode: string }> => query(settingsPath("mode", subject)),
};

/** Checks a draft against the versions that the subject's compatibility level names. */
export function checkDraft(subject: string, draft: Draft): Promise<{ is_compatible: boolean; messages?: string[] }> {
  return call(`/compatibility/subjects/${escape(subject)}/versions?verbose=true`, undefined, draft);
}

export function registerDraft(subject: string, draft: Draft): Promise<{ id: number; version?: number }> {
  return call(`/subjects/${escape(subject)}/versions`, undefined, draft);
}
