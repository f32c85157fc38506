import type { FailureImpact, RedundancyCounts } from "@malachilog/client/v1/admin_pb";
import { plural } from "../lib/format";

/** Lists the counts that are not zero. The result is empty if all are. */
export function describeCounts(counts: RedundancyCounts | undefined): string {
  const { raftGroups = 0n, ranges = 0n, sealedSegments = 0n } = counts ?? {};
  const parts: [bigint, string][] = [
    [raftGroups, "Raft group"],
    [ranges, "range"],
    [sealedSegments, "sealed segment"],
  ];
  return parts
    .filter(([n]) => n > 0)
    .map(([n, noun]) => plural(n, noun))
    .join(", ");
}

/** Says of which brokers or zones any one can fail. */
export function describeTolerated(noun: string, failures: FailureImpact[], name = (id: string): string => id): string {
  const names = failures.filter((f) => f.canFail).map((f) => name(f.name));
  if (names.length === 0) return `no ${noun}`;
  return names.length === failures.length ? `any one ${noun}` : `only ${noun} ${names.join(" or ")}`;
}
