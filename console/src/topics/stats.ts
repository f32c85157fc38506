import type { TopicStats } from "@malachilog/client/v1/admin_pb";
import { keepPreviousData, useQuery, type UseQueryResult } from "@tanstack/react-query";
import { admin } from "../api/client";

export interface Measured {
  byTopic: Map<string, TopicStats>;
  /** Some brokers did not respond, so the rates may be too low. */
  partial: boolean;
}

const perCall = 100;

async function measure(names: readonly string[], signal: AbortSignal): Promise<Measured> {
  const measured: Measured = { byTopic: new Map(), partial: false };
  let next = 0;
  const work = async (): Promise<void> => {
    while (next < names.length) {
      const topics = names.slice(next, (next += perCall));
      // Only the page of one topic shows the rates of ranges.
      const response = await admin.getTopicStats({ topics, withRanges: names.length === 1 }, { signal });
      for (const stats of response.topics) measured.byTopic.set(stats.topic, stats);
      measured.partial ||= response.unreachableBrokers.length > 0;
    }
  };
  await Promise.all([work(), work(), work()]);
  return measured;
}

/** Measures topics, less often the more there are. */
export function useTopicStats(names: readonly string[]): UseQueryResult<Measured> {
  return useQuery({
    queryKey: ["stats", names],
    queryFn: ({ signal }) => measure(names, signal),
    placeholderData: keepPreviousData,
    refetchInterval: Math.max(3000, names.length * 10),
    gcTime: 10_000,
  });
}

/** Returns the statistics of one topic, with the rates of its ranges. */
export function useStatsOf(name: string): TopicStats | undefined {
  const query = useTopicStats([name]);
  return query.isError ? undefined : query.data?.byTopic.get(name);
}
