// A Kafka group across all the topics in which the caller may see it.
import { Code } from "@malachilog/client";
import type { DescribeGroupResponse, GroupMemberInfo } from "@malachilog/client/v1/group_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { groups, listAll } from "../api/client";
import { hasCode } from "../api/queries";
import { formatAge, formatCount, formatTime, plural, visibleName } from "../lib/format";
import { groupPath } from "../lib/paths";
import { Runbook } from "../overview/Runbook";
import { Badge, Card, Empty, Known, Notice, Page, Stat, Stats } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { isStuck } from "./describe";
import { lagMsOf, sumLags } from "./totals";

/** How many topics are described at a time. */
const concurrentTopics = 8;

async function describeInAllTopics(group: string, signal: AbortSignal): Promise<DescribeGroupResponse[]> {
  const listed = await listAll(
    (page) => groups.listGroups({ prefix: group, page }, { signal }),
    (r) => r.groups.filter((g) => g.kafka && g.name === group),
  );
  const describe = (topic: string): Promise<DescribeGroupResponse | undefined> =>
    groups.describeGroup({ topic, group }, { signal }).catch((error: unknown) => {
      if (hasCode(error, Code.NotFound)) return undefined; // it has left the topic since the list
      throw error;
    });
  const all: (DescribeGroupResponse | undefined)[] = [];
  for (let i = 0; i < listed.length; i += concurrentTopics) {
    all.push(...(await Promise.all(listed.slice(i, i + concurrentTopics).map((g) => describe(g.topic)))));
  }
  return all.filter((g) => g !== undefined);
}

export function KafkaGroup({ group }: { group: string }): ReactNode {
  const query = useQuery({
    queryKey: ["kafka-group", group],
    queryFn: ({ signal }) => describeInAllTopics(group, signal),
    refetchInterval: ({ state }) => Math.max(3000, (state.data?.length ?? 0) * 100), // each topic is a call
  });
  return (
    <Page title={visibleName(group)} parent={["Consumer groups", "/groups"]}>
      <Loaded query={query}>
        {(topics) =>
          topics.length === 0 ? (
            <Empty title="No Kafka group has this name, or you have no grant for it" />
          ) : (
            <Description group={group} topics={topics} />
          )
        }
      </Loaded>
    </Page>
  );
}

interface Member {
  /** From the topic in which the member has been stalled the longest. */
  info: GroupMemberInfo;
  /** Its partitions in each topic, as text. */
  assigned: string[];
}

function sortPositions({ positions }: DescribeGroupResponse): DescribeGroupResponse["positions"] {
  return positions.toSorted((a, b) => (a.kafkaPartition ?? 0) - (b.kafkaPartition ?? 0));
}

function listMembers(topics: DescribeGroupResponse[]): Member[] {
  const byId = new Map<string, Member>();
  for (const g of topics) {
    const positions = Map.groupBy(sortPositions(g), (p) => p.member);
    for (const info of g.members) {
      const member = byId.get(info.member) ?? { info, assigned: [] };
      if (info.stalledMs > member.info.stalledMs) member.info = info;
      const numbers = positions.get(info.member)?.map((p) => p.kafkaPartition);
      if (numbers) member.assigned.push(`${g.topic}: ${numbers.join(", ")}`);
      byId.set(info.member, member);
    }
  }
  return [...byId.values()];
}

function Description({ group, topics }: { group: string; topics: DescribeGroupResponse[] }): ReactNode {
  const [total, members] = [sumLags(topics), listMembers(topics)];
  const stuck = members.filter((m) => isStuck(m.info)).length;
  const expired = topics.reduce((sum, g) => sum + g.expired, 0n);
  const names = new Map(members.map(({ info }) => [info.member, visibleName(info.name || info.member)]));
  const positions = topics.flatMap((g) => sortPositions(g).map((position) => ({ topic: g.topic, ...position })));
  return (
    <>
      {stuck > 0 && (
        <Notice tone="warn">
          {plural(stuck, "member")} committed nothing while records were waiting. Open its topic below to see the first
          uncommitted record. <Runbook alert="GroupBehind" />
        </Notice>
      )}
      {expired > 0n && (
        <Notice tone="warn">
          {plural(expired, "record")} expired before the group committed them. <Runbook alert="GroupRecordsExpired" />
        </Notice>
      )}
      <Stats>
        <Stat label="Lag in records">
          <Known value={total.lag} format={formatCount} />
        </Stat>
        <Stat label="Lag in time">
          <Known value={total.lagMs} format={formatAge} />
        </Stat>
        <Stat label="Topics">{formatCount(topics.length)}</Stat>
        <Stat label="Members">{formatCount(members.length)}</Stat>
      </Stats>
      <Card title="Topics" actions={<span className="muted">Open a topic to reset or delete its offsets.</span>}>
        <Table
          name="topics"
          rows={topics}
          rowId={(g) => g.topic}
          columns={[
            {
              header: "Topic",
              sort: (g) => g.topic,
              cell: (g) => (
                <div className="name">
                  <Link href={groupPath(g.topic, group)}>{g.topic}</Link>{" "}
                  {g.members.some(isStuck) && <Badge tone="bad">stuck</Badge>}
                </div>
              ),
            },
            {
              header: "Lag in records",
              numeric: true,
              sort: (g) => g.lag,
              cell: (g) => <Known value={g.lag} format={formatCount} />,
            },
            {
              header: "Lag in time",
              numeric: true,
              sort: lagMsOf,
              cell: (g) => <Known value={lagMsOf(g)} format={formatAge} />,
            },
            {
              header: "Last commit",
              sort: (g) => g.commitTime?.seconds,
              cell: (g) => (g.commitTime ? formatTime(g.commitTime) : "never"),
            },
          ]}
        />
      </Card>
      <Card title="Members">
        <Table
          name="members"
          rows={members}
          rowId={(m) => m.info.member}
          empty={<Empty title="No consumer is running" />}
          columns={[
            {
              header: "Member",
              sort: (m) => names.get(m.info.member),
              cell: (m) => <strong className="name">{names.get(m.info.member)}</strong>,
            },
            { header: "Host", cell: (m) => visibleName(m.info.host) },
            {
              header: "State",
              sort: (m) => m.info.stalledMs,
              cell: ({ info, assigned }) =>
                isStuck(info) ? (
                  <Badge tone="bad">stuck for {formatAge(info.stalledMs)}</Badge>
                ) : (
                  <Badge tone={assigned.length ? "good" : "neutral"}>{assigned.length ? "active" : "idle"}</Badge>
                ),
            },
            { header: "Partitions", cell: (m) => m.assigned.join("; ") || "none" },
          ]}
        />
      </Card>
      <Card title="Partitions">
        <Table
          name="positions"
          rows={positions}
          rowId={(p) => `${p.topic} ${p.kafkaPartition ?? p.range}`}
          empty={<Empty title="No partition has a committed offset" />}
          columns={[
            { header: "Topic", sort: (p) => p.topic, cell: (p) => p.topic },
            { header: "Partition", sort: (p) => p.kafkaPartition, cell: (p) => p.kafkaPartition },
            { header: "Owner", sort: (p) => p.member, cell: (p) => names.get(p.member) ?? "none" },
            { header: "Committed offset", numeric: true, cell: (p) => formatCount(p.kafkaOffset ?? p.offset) },
            {
              header: "Lag",
              numeric: true,
              sort: (p) => p.lag,
              cell: (p) => <Known value={p.lag} format={formatCount} />,
            },
          ]}
        />
      </Card>
    </>
  );
}
