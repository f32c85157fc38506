import { Code } from "@malachilog/client";
import type { GroupSummary } from "@malachilog/client/v1/group_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { type Caller, useCaller } from "../api/caller";
import { groups, listAll } from "../api/client";
import { hasCode, queryClient, topicsQuery } from "../api/queries";
import { formatAge, formatCount, formatTime, plural } from "../lib/format";
import { useParam } from "../lib/location";
import { Badge, Card, Empty, Known, Page } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { type Column, SearchBox, Table } from "../ui/Table";

type Row = Pick<GroupSummary, "topic" | "name" | "members" | "lag" | "lagMs" | "commitTime">;

/** Lists the groups that the caller may see, of one topic or of all. */
async function listGroups(caller: Caller, topic: string, signal: AbortSignal): Promise<Row[]> {
  if (topic ? caller.canInspect(topic) : caller.can("view")) {
    return listAll(
      (page) => groups.listGroups({ topic, page, withLag: true }, { signal }),
      (r) => r.groups,
      200,
    );
  }
  const rows: Row[] = [];
  if (!topic) {
    const topics = await queryClient.query({ ...topicsQuery, staleTime: 15_000 });
    for (const { name } of topics) rows.push(...(await listGroups(caller, name, signal)));
    return rows;
  }
  // A consumer may describe its own groups, but not list any.
  for (const name of caller.namedGroups(topic)) {
    await groups.describeGroup({ topic, group: name }, { signal }).then(
      (g) => rows.push({ ...g, name, members: g.members.length }),
      (error: unknown) => {
        if (!hasCode(error, Code.NotFound)) throw error;
      },
    );
  }
  return rows;
}

/** A group without lag has no oldest uncommitted record, and so no age. */
export function lagMsOf({ lag, lagMs }: Pick<Row, "lag" | "lagMs">): bigint | undefined {
  return lag === 0n ? 0n : lagMs;
}

const columns: Column<Row>[] = [
  {
    header: "Group",
    sort: (g) => g.name,
    cell: (g) => (
      <div className="name">
        <Link href={`/groups/${g.topic}/${g.name}`}>{g.name}</Link>
      </div>
    ),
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
    header: "Members",
    sort: (g) => g.members,
    cell: (g) => (
      <Badge tone={g.members > 0 ? "good" : "neutral"}>
        {g.members > 0 ? plural(g.members, "member") : "no members"}
      </Badge>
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
  const caller = useCaller();
  const search = useParam("q").trim().toLowerCase();
  const query = useQuery({
    queryKey: ["groups", topic],
    queryFn: ({ signal }) => listGroups(caller, topic, signal),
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
