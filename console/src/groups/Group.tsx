import type { DescribeGroupResponse, GroupMemberInfo } from "@malachilog/client/v1/group_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { groups, slow } from "../api/client";
import { formatAge, formatCount, formatSlice, formatTime, plural, visible } from "../lib/format";
import { navigate } from "../lib/location";
import { Runbook } from "../overview/Runbook";
import { ActionForm, DialogButton } from "../ui/Dialog";
import { Badge, Card, Empty, Known, Notice, Page, Stat, Stats } from "../ui/elements";
import { dataOf, Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { lagMsOf } from "./Groups";
import { ResetGroup } from "./ResetGroup";

/** As in `malachi group describe`. */
const stuckAfterMs = 10_000;
const isStuck = (member: GroupMemberInfo): boolean => member.stalledMs >= stuckAfterMs;
const rangeNumber = (id: string): string => id.slice(id.lastIndexOf("-") + 1);

export function Group({ topic, group }: { topic: string; group: string }): ReactNode {
  const caller = useCaller();
  const query = useQuery({
    queryKey: ["group", topic, group],
    queryFn: ({ signal }) => groups.describeGroup({ topic, group }, { signal }),
    refetchInterval: 3000,
  });
  const described = dataOf(query);
  const actions = described && (caller.can("manage", topic) || caller.can("consume", topic, group)) && (
    <>
      <DialogButton label="Reset" title={`Reset ${group}`}>
        <ResetGroup described={described} />
      </DialogButton>
      <DialogButton label="Delete" title={`Delete ${group}`} kind="danger">
        <ActionForm
          submit="Delete group"
          confirm={group}
          action={async () => {
            await groups.deleteGroup({ topic, group }, slow);
            navigate("/groups");
          }}
        >
          <p>This deletes the group's position. Stop its members first. The records are kept.</p>
        </ActionForm>
      </DialogButton>
    </>
  );
  return (
    <Page title={group} parent={["Consumer groups", "/groups"]} actions={actions}>
      <Loaded query={query}>{(g) => <Description group={g} />}</Loaded>
    </Page>
  );
}

function Description({ group: g }: { group: DescribeGroupResponse }): ReactNode {
  const stuck = g.members.filter(isStuck).length;
  const nameOf = (id: string): string => visible(g.members.find((m) => m.member === id)?.name || id);
  const rangesOf = (m: GroupMemberInfo): string[] => [
    ...new Set(g.positions.filter((p) => p.member === m.member).map((p) => rangeNumber(p.range))),
  ];
  return (
    <>
      {stuck > 0 && (
        <Notice tone="warn">
          {plural(stuck, "member")} committed nothing while records were waiting. <Runbook alert="GroupBehind" />
        </Notice>
      )}
      {g.expired > 0 && (
        <Notice tone="warn">
          {plural(g.expired, "record")} expired before the group committed them. <Runbook alert="GroupRecordsExpired" />
        </Notice>
      )}
      <Stats>
        <Stat label="Topic">
          <Link href={`/topics/${g.topic}`}>{g.topic}</Link>
        </Stat>
        <Stat label="Lag in records">
          <Known value={g.lag} format={formatCount} />
        </Stat>
        <Stat label="Lag in time">
          <Known value={lagMsOf(g)} format={formatAge} />
        </Stat>
        <Stat label="Last commit">{g.commitTime ? formatTime(g.commitTime) : "never"}</Stat>
      </Stats>
      <Card title="Members">
        <Table
          name="members"
          rows={g.members}
          rowId={(m) => m.member}
          empty={<Empty title="No consumer is running" />}
          columns={[
            {
              header: "Member",
              sort: (m) => nameOf(m.member),
              cell: (m) => <strong className="name">{nameOf(m.member)}</strong>,
            },
            {
              header: "State",
              sort: (m) => m.stalledMs,
              cell: (m) =>
                isStuck(m) ? (
                  <Badge tone="bad">stuck for {formatAge(m.stalledMs)}</Badge>
                ) : (
                  <Badge tone={m.ranges > 0 ? "good" : "neutral"}>{m.ranges > 0 ? "active" : "idle"}</Badge>
                ),
            },
            { header: "Ranges", cell: (m) => rangesOf(m).join(", ") || "none" },
            { header: "Session timeout", numeric: true, cell: (m) => formatAge(m.sessionMs) },
          ]}
        />
      </Card>
      <Card title="Positions">
        <Table
          name="positions"
          rows={g.positions}
          rowId={(p) => `${p.range} ${p.slice?.depth ?? 0} ${p.slice?.prefix ?? 0}`}
          columns={[
            { header: "Range", cell: (p) => rangeNumber(p.range) },
            { header: "Keyspace", cell: (p) => formatSlice(p.slice) },
            {
              header: "Owner",
              sort: (p) => p.member,
              cell: (p) => (nameOf(p.member) || "none") + (p.nextMember && ` → ${nameOf(p.nextMember)}`),
            },
            { header: "Committed offset", numeric: true, cell: (p) => formatCount(p.offset) },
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
