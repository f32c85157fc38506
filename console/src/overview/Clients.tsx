// The troubles of clients, as the broker has ranked them.
import type { ClusterHealth, GroupBacklog, RefusedCalls } from "@malachilog/client/v1/admin_pb";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { Members } from "../groups/Groups";
import { formatAge, formatCount, formatRange, visible, visibleName } from "../lib/format";
import { groupPath } from "../lib/paths";
import { Badge, Card, Known, Stat } from "../ui/elements";
import { Table } from "../ui/Table";

const formatLag = (group: GroupBacklog): string => formatAge(Math.max(1, Number(group.lagSeconds) * 1000));

export function ClientStats({ health, loading }: { health: ClusterHealth | undefined; loading: boolean }): ReactNode {
  const slowest = health?.laggingGroups[0];
  return (
    <>
      <Stat label="Refused calls" note="in the last 5 minutes">
        <Known value={health?.refusedCalls} loading={loading} format={formatCount} />
      </Stat>
      <Stat label="Longest lag" note={slowest ? visibleName(slowest.group) : "of groups with members"}>
        <Known value={health} loading={loading} format={() => (slowest ? formatLag(slowest) : "None")} />
      </Stat>
    </>
  );
}

function describeReason({ reason, limit, advice }: RefusedCalls): ReactNode {
  return (
    <>
      <Badge tone="bad">{reason}</Badge> {limit && <small>{limit}</small>}
      {advice && (
        <small>
          To allow it, run <code>{advice}</code>
        </small>
      )}
    </>
  );
}

function describeCaller({ user, clientId }: RefusedCalls): ReactNode {
  return (
    <>
      <Known value={user || undefined} format={visibleName} />
      {clientId && <small>Kafka client {visibleName(clientId)}</small>}
    </>
  );
}

export function Refusals({ health: { refusals } }: { health: ClusterHealth }): ReactNode {
  if (refusals.length === 0) return null;
  return (
    <Card title="Refused calls">
      <Table
        name="refusals"
        rows={refusals}
        rowId={(r) => JSON.stringify([r.method, r.reason, r.limit, r.topic, r.user])}
        columns={[
          { header: "Reason", cell: describeReason },
          { header: "User", cell: describeCaller },
          { header: "Topic", cell: (r) => <div className="name">{visible(r.topic)}</div> },
          { header: "Call", cell: (r) => r.method.replace(/^\/malachi\.v1\.\w+\//, "") },
          { header: "In 5 minutes", numeric: true, cell: (r) => formatCount(r.count) },
        ]}
      />
    </Card>
  );
}

export function Backlogs({ health }: { health: ClusterHealth }): ReactNode {
  const groups = [...health.stoppedGroups, ...health.laggingGroups];
  if (groups.length === 0) return null;
  const linkTo = (g: GroupBacklog): ReactNode => (
    <div className="name">
      <Link href={groupPath(g.topic, g.group)}>{visibleName(g.group)}</Link>{" "}
      {g.stuckRange && <Badge tone="warn">stuck on {formatRange(g.stuckRange)}</Badge>}
    </div>
  );
  return (
    <Card title="Groups with a backlog">
      <Table
        name="backlogs"
        rows={groups}
        rowId={(g) => `${g.topic}/${g.group}`}
        columns={[
          { header: "Group", cell: linkTo },
          { header: "Topic", cell: (g) => g.topic },
          { header: "Members", cell: (g) => <Members count={g.members} hasBacklog /> },
          { header: "Lag in records", numeric: true, cell: (g) => formatCount(g.lagRecords) },
          { header: "Lag in time", numeric: true, cell: formatLag },
        ]}
      />
    </Card>
  );
}
