import type { FailureImpact } from "@malachilog/client/v1/admin_pb";

/** Says of which brokers or zones any one can fail. */
export function describeTolerated(noun: string, failures: FailureImpact[], name = (id: string): string => id): string {
  const names = failures.filter((f) => f.canFail).map((f) => name(f.name));
  if (names.length === 0) return `no ${noun}`;
  return names.length === failures.length ? `any one ${noun}` : `only ${noun} ${names.join(" or ")}`;
}
