import type { DescribeGroupResponse, GroupMemberInfo } from "@malachilog/client/v1/group_pb";
import { useQuery, type UseQueryResult } from "@tanstack/react-query";
import { groups } from "../api/client";

/** As in `malachi group describe`. */
export const stuckAfterMs = 10_000;
export const isStuck = (member: GroupMemberInfo): boolean => member.stalledMs >= stuckAfterMs;

export function useGroup(topic: string, group: string, refetchInterval: number): UseQueryResult<DescribeGroupResponse> {
  return useQuery({
    queryKey: ["group", topic, group],
    queryFn: ({ signal }) => groups.describeGroup({ topic, group }, { signal }),
    refetchInterval,
  });
}
