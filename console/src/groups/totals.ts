// A Kafka group spans topics, and the API describes it in one topic at a time.
import type { GroupSummary } from "@malachilog/client/v1/group_pb";

type Lag = Pick<GroupSummary, "lag" | "lagMs">;

/** A group without lag has no oldest uncommitted record, and so no age. */
export function lagMsOf({ lag, lagMs }: Lag): bigint | undefined {
  return lag === 0n ? 0n : lagMs;
}

function combine(values: (bigint | undefined)[], add: (a: bigint, b: bigint) => bigint): bigint | undefined {
  const known = values.filter((n) => n !== undefined);
  return known.length === values.length ? known.reduce(add, 0n) : undefined;
}

/** Returns the total lag and its greatest age. Each is unknown if it is unknown in any topic. */
export function sumLags(parts: Lag[]): Lag {
  return {
    lag: combine(
      parts.map((p) => p.lag),
      (a, b) => a + b,
    ),
    lagMs: combine(parts.map(lagMsOf), (a, b) => (a > b ? a : b)),
  };
}

/** A row of the list of groups. Its topics can have different members, so `members` is a lower bound. */
export type GroupRow = Omit<GroupSummary, "$typeName"> & { parts: GroupSummary[] };

/** Merges the topics of each Kafka group. Native groups with one name are different groups. */
export function mergeKafkaGroups(all: GroupSummary[]): GroupRow[] {
  const byGroup = Map.groupBy(all, (g) => `${g.kafka ? "" : g.topic}/${g.name}`);
  return [...byGroup.values()].flatMap((parts) => {
    const [newest] = parts.toSorted((a, b) => Number((b.commitTime?.seconds ?? 0n) - (a.commitTime?.seconds ?? 0n)));
    return newest ? [{ ...newest, ...sumLags(parts), members: Math.max(...parts.map((g) => g.members)), parts }] : [];
  });
}
