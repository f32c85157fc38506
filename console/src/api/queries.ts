// Queries that several screens share.
import { Code, MalachiError } from "@malachilog/client";
import type { Broker } from "@malachilog/client/v1/admin_pb";
import { QueryClient, queryOptions } from "@tanstack/react-query";
import { access, admin, listAll, RenewalPostponed } from "./client";
import { finishSignIn } from "./oidc";
import { forgetSession, loadSession, signIn } from "./session";

export const queryClient = new QueryClient({
  defaultOptions: {
    // The SDK retries. A broker on loopback is reachable even if the browser reports no network.
    queries: { retry: false, networkMode: "always", refetchInterval: 5000, structuralSharing: false },
    mutations: { networkMode: "always" },
  },
});

export function hasCode(error: unknown, code: Code): boolean {
  return error instanceof MalachiError && error.code === code;
}

/** Returns the cause of an error if a later renewal of the sign-in may remove it. */
export function findPostponedRenewal(error: unknown): RenewalPostponed | undefined {
  return error instanceof Error && error.cause instanceof RenewalPostponed ? error.cause : undefined;
}

export const whoAmIQuery = queryOptions({
  queryKey: ["whoami"],
  queryFn: async ({ signal }) => {
    const me = await access.whoAmI({}, { signal }).catch((error: unknown) => {
      if (loadSession() && hasCode(error, Code.Unauthenticated))
        forgetSession(`You were signed out: ${describeError(error)}`);
      throw error;
    });
    if (me.oidc) {
      await finishSignIn(me.oidc).then(
        (session) => session && signIn(session),
        (error: unknown) => forgetSession(`The sign-in failed: ${describeError(error)}`),
      );
    }
    return me;
  },
});

export function describeError(error: unknown): string {
  const postponed = findPostponedRenewal(error);
  if (postponed) return postponed.message;
  if (error instanceof MalachiError && error.outcomeUnknown)
    return `${error.message}. The change may have been applied.`;
  const detail = (error as { error_description?: unknown } | undefined)?.error_description; // of OAuth
  return typeof detail === "string" ? detail : error instanceof Error ? error.message : String(error);
}

export const clusterQuery = queryOptions({
  queryKey: ["cluster"],
  queryFn: ({ signal }) => admin.getClusterStatus({}, { signal }),
});

export const topicsQuery = queryOptions({
  queryKey: ["topics"],
  queryFn: ({ signal }) =>
    listAll(
      (page) => admin.listTopics({ page }, { signal }),
      (r) => r.topics,
    ),
  refetchInterval: 15_000,
});

export const policiesQuery = queryOptions({
  queryKey: ["policies"],
  queryFn: ({ signal }) =>
    listAll(
      (page) => admin.listPolicies({ page }, { signal }),
      (r) => r.policies,
    ),
});

/** Returns a function that finds the name of a broker. */
export function nameBrokers(brokers: readonly Broker[] = []): (id: string) => string {
  return (id) => brokers.find((b) => b.id === id)?.name || id;
}
