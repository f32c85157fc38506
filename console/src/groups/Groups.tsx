import type { GroupSummary } from "@malachilog/client/v1/group_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { groups, listAll } from "../api/client";
import { formatAge, formatCount, formatTime, plural, visibleName } from "../lib/format";
import { useParam } from "../lib/location";
import { allTopics, groupPath } from "../lib/paths";
import { Badge, Card, Empty, Known, Page } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { type Column, SearchBox, Table } from "../ui/Table";
import { isStuck, stuckAfterMs, useGroup } from "./describe";
import { type GroupRow, lagMsOf, mergeKafkaGroups } from "./totals";
import "./groups.css";

/** Returns the topic in which a group with members is the furthest behind, if it may be stuck there. */
function findSuspect({ parts }: GroupRow): GroupSummary | undefined {
  return parts
    .filter((g) => g.members > 0 && (g.lagMs ?? 0) >= stuckAfterMs)
    .toSorted((a, b) => Number((b.lagMs ?? 0n) - (a.lagMs ?? 0n)))[0];
}

/** A summary cannot distinguish a stuck member from a slow one, so this describes the group. */
function StuckBadge({ group }: { group: GroupSummary }): ReactNode {
  const { data } = useGroup(group.topic, group.name, 10_000);
  return data?.members.some(isStuck) && <Badge tone="bad">stuck</Badge>;
}

/** The list of one topic links to the group's page for that topic. */
function nameColumn(topic: string): Column<GroupRow> {
  return {
    header: "Group",
    sort: (g) => g.name,
    cell: (g) => {
      const suspect = findSuspect(g);
      return (
        <div className="name">
          <Link href={groupPath(g.kafka && !topic ? allTopics : g.topic, g.name)}>{visibleName(g.name)}</Link>{" "}
          {g.kafka && <Badge>Kafka</Badge>}
          {g.kafka && " "}
          {suspect && <StuckBadge group={suspect} />}
        </div>
      );
    },
  };
}

/** A backlog without members does not shrink, so it stands out. */
export function Members({ count, hasBacklog }: { count: number; hasBacklog: boolean }): ReactNode {
  if (count > 0) return plural(count, "member");
  return hasBacklog ? <Badge tone="warn">no members</Badge> : <span className="muted">no members</span>;
}

const columns: Column<GroupRow>[] = [
  {
    header: "Lag in records",
    numeric: true,
    sort: (g) => g.lag,
    cell: (g) => <Known value={g.lag} format={formatCount} />,
  },
  { header: "Lag in time", numeric: true, sort: lagMsOf, cell: (g) => <Known value={lagMsOf(g)} format={formatAge} /> },
  {
    header: "Members",
    sort: (g) => g.members,
    cell: (g) => (
      <>
        {g.members > 0 && g.parts.length > 1 && "≥ "}
        <Members count={g.members} hasBacklog={Boolean(g.lag)} />
      </>
    ),
  },
  {
    header: "Topic",
    sort: (g) => g.topic,
    cell: (g) =>
      g.parts.length > 1 ? (
        <span title={g.parts.map((part) => part.topic).join(", ")}>{plural(g.parts.length, "topic")}</span>
      ) : (
        <Link className="quiet" href={`/topics/${g.topic}`}>
          {g.topic}
        </Link>
      ),
  },
  {
    header: "Last commit",
    sort: (g) => g.commitTime?.seconds,
    cell: (g) => (g.commitTime ? formatTime(g.commitTime) : "never"),
  },
];

export function Groups(): ReactNode {
  return (
    <Page title="Consumer groups">
      <GroupList topic="" />
    </Page>
  );
}

export function GroupList({ topic }: { topic: string }): ReactNode {
  const search = useParam("q").trim().toLowerCase();
  const query = useQuery({
    queryKey: ["groups", topic],
    queryFn: ({ signal }) =>
      listAll(
        (page) => groups.listGroups({ topic, page, withLag: true }, { signal }),
        (r) => r.groups,
        200,
      ),
    select: mergeKafkaGroups,
    refetchInterval: ({ state }) => Math.max(5000, (state.data?.length ?? 0) * 50), // lag is measured for each
  });
  return (
    <Card>
      <Loaded query={query}>
        {(all) =>
          all.length === 0 ? (
            <Empty title="No consumer groups">
              <p>
                A group appears when its first member joins:{" "}
                <code>malachi consume {topic || "TOPIC"} --group NAME</code>
              </p>
            </Empty>
          ) : (
            <>
              <div className="card-head">
                <SearchBox param="q" label="Search groups and topics" table="groups" />
                <span className="muted">{plural(all.length, "group")}</span>
              </div>
              <Table
                name="groups"
                columns={[nameColumn(topic), ...columns]}
                rowId={(g) => `${g.kafka ? allTopics : g.topic}/${g.name}`}
                empty={<Empty title="No group matches" />}
                rows={all.filter(({ parts }) =>
                  parts.some((g) => `${g.topic}/${g.name}`.toLowerCase().includes(search)),
                )}
              />
            </>
          )
        }
      </Loaded>
    </Card>
  );
}
