import type { GroupSummary } from "@malachilog/client/v1/group_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { groups, listAll } from "../api/client";
import { formatAge, formatCount, formatTime, plural, visibleName } from "../lib/format";
import { useParam } from "../lib/location";
import { groupPath } from "../lib/paths";
import { Badge, Card, Empty, Known, Page } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { type Column, SearchBox, Table } from "../ui/Table";
import { isStuck, stuckAfterMs, useGroup } from "./describe";
import "./groups.css";

/** A group without lag has no oldest uncommitted record, and so no age. */
export function lagMsOf({ lag, lagMs }: Pick<GroupSummary, "lag" | "lagMs">): bigint | undefined {
  return lag === 0n ? 0n : lagMs;
}

/** A summary cannot distinguish a stuck member from a slow one, so this describes the group. */
function StuckBadge({ group }: { group: GroupSummary }): ReactNode {
  const { data } = useGroup(group.topic, group.name, 10_000);
  return data?.members.some(isStuck) && <Badge tone="bad">stuck</Badge>;
}

const columns: Column<GroupSummary>[] = [
  {
    header: "Group",
    sort: (g) => g.name,
    cell: (g) => (
      <div className="name">
        <Link href={groupPath(g.topic, g.name)}>{visibleName(g.name)}</Link> {g.kafka && <Badge>Kafka</Badge>}
        {g.kafka && " "}
        {g.members > 0 && (g.lagMs ?? 0) >= stuckAfterMs && <StuckBadge group={g} />}
      </div>
    ),
  },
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
    cell: (g) => (g.members > 0 ? plural(g.members, "member") : <span className="muted">no members</span>),
  },
  {
    header: "Topic",
    sort: (g) => g.topic,
    cell: (g) => (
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
                columns={columns}
                rowId={(g) => `${g.topic}/${g.name}`}
                empty={<Empty title="No group matches" />}
                rows={all.filter((g) => `${g.topic}/${g.name}`.toLowerCase().includes(search))}
              />
            </>
          )
        }
      </Loaded>
    </Card>
  );
}
