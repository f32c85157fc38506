import type { DescribeGroupResponse, GroupMemberInfo, GroupPositionInfo } from "@malachilog/client/v1/group_pb";
import { type ReactNode, useState } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { groups, slow } from "../api/client";
import {
  compareNaturally,
  formatAge,
  formatCount,
  formatRange,
  formatSlice,
  formatTime,
  plural,
  visibleName,
} from "../lib/format";
import { navigate } from "../lib/location";
import { allTopics, groupPath } from "../lib/paths";
import { Runbook } from "../overview/Runbook";
import { ActionForm, DialogButton } from "../ui/Dialog";
import { Badge, Card, Empty, Facts, Known, Notice, Page, Stat, Stats } from "../ui/elements";
import { dataOf, Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { isStuck, useGroup } from "./describe";
import { NextRecord } from "./NextRecord";
import { ResetGroup } from "./ResetGroup";
import { lagMsOf } from "./totals";

const trendMs = 60_000;
/** Each may need a read from the bucket. */
const maxNextRecords = 8;
const rangeNumber = (id: string): string => `#${id.slice(id.lastIndexOf("-") + 1)}`;
const placeOf = (p: GroupPositionInfo): string => p.kafkaPartition?.toString() ?? rangeNumber(p.range);

export function Group({ topic, group }: { topic: string; group: string }): ReactNode {
  const caller = useCaller({ topic, group });
  const query = useGroup(topic, group, 3000);
  const described = dataOf(query);
  const name = visibleName(group);
  const canChange = described && caller.can("RESET_GROUP");
  const reset = canChange && (
    <DialogButton label="Reset" title={`Reset ${name}`}>
      <ResetGroup described={described} />
    </DialogButton>
  );
  return (
    <Page title={name} parent={["Consumer groups", "/groups"]} actions={reset}>
      <Loaded query={query}>
        {(g) => <Description key={`${topic}/${group}`} group={g} time={query.dataUpdatedAt} />}
      </Loaded>
      {canChange && <DeleteGroup topic={topic} group={group} />}
    </Page>
  );
}

function DeleteGroup({ topic, group }: { topic: string; group: string }): ReactNode {
  const name = visibleName(group);
  return (
    <Card>
      <div className="card-head">
        <span>Delete this group, with its position.</span>
        <DialogButton label="Delete" title={`Delete ${name}`} kind="danger">
          <ActionForm
            submit="Delete group"
            confirm={name}
            action={async () => {
              await groups.deleteGroup({ topic, group }, slow);
              navigate("/groups");
            }}
          >
            <p>
              This deletes the group's position. Stop its members first. The records are kept, and the broker logs the
              command that undoes this.
            </p>
          </ActionForm>
        </DialogButton>
      </div>
    </Card>
  );
}

/** Describes how the lag has changed in the last minute, or since the page was opened. */
function useLagTrend(lag: bigint | undefined, time: number): string | undefined {
  const [samples, setSamples] = useState([{ lag, time }]);
  if (samples.at(-1)?.time !== time) setSamples([...samples.filter((s) => time - s.time <= trendMs), { lag, time }]);
  const [first] = samples;
  if (lag === undefined || first?.lag === undefined || first.time === time) return undefined;
  const [change, period] = [lag - first.lag, formatAge(time - first.time)];
  if (change === 0n) return `same as ${period} ago`;
  return change > 0n ? `up ${formatCount(change)} in ${period}` : `down ${formatCount(-change)} in ${period}`;
}

/** Shows where the group waits: in the ranges of stuck members, or in all if it has no members. */
function NextRecords({ group: g }: { group: DescribeGroupResponse }): ReactNode {
  const caller = useCaller({ topic: g.topic });
  const stuck = new Set(g.members.filter(isStuck).map((m) => m.member));
  const waiting = g.positions.filter((p) => p.lag && (g.members.length === 0 || stuck.has(p.member)));
  waiting.sort((a, b) => compareNaturally(placeOf(a), placeOf(b)));
  const [limit, setLimit] = useState(maxNextRecords);
  if (waiting.length === 0 || !caller.can("READ_RECORDS")) return null;
  return (
    <Card
      title="First uncommitted records"
      actions={
        waiting.length > limit && (
          <button onClick={() => setLimit(limit + maxNextRecords)}>More {g.kafka ? "partitions" : "ranges"}</button>
        )
      }
    >
      <Facts
        rows={waiting
          .slice(0, limit)
          .map((p) => [
            `${g.kafka ? "Partition" : "Range"} ${placeOf(p)}`,
            <NextRecord key={`${p.range} ${p.offset}`} group={g} position={p} />,
          ])}
      />
    </Card>
  );
}

/** The lag in ranges that the group has not reached. Several positions can report the same range. */
function laterLagOf({ lag, positions }: DescribeGroupResponse): bigint {
  const byRange = new Map(positions.map((p) => [p.range, p.lag ?? 0n]));
  return lag === undefined ? 0n : [...byRange.values()].reduce((rest, n) => rest - n, lag);
}

function Description({ group: g, time }: { group: DescribeGroupResponse; time: number }): ReactNode {
  const trend = useLagTrend(g.lag, time);
  const laterLag = laterLagOf(g);
  const stuck = g.members.filter(isStuck).length;
  const nameOf = (id: string): string => visibleName(g.members.find((m) => m.member === id)?.name || id);
  const rangesOf = (m: GroupMemberInfo): string[] =>
    [...new Set(g.positions.filter((p) => p.member === m.member).map(placeOf))].toSorted(compareNaturally);
  return (
    <>
      {stuck > 0 && (
        <Notice tone="warn">
          {plural(stuck, "member")} committed nothing while records were waiting.{" "}
          {g.kafka
            ? "Check the log on its host. If a record always fails, stop the consumers, and skip it. "
            : "If a record always fails, you can skip it. "}
          <Runbook alert="GroupBehind" />
        </Notice>
      )}
      {g.stuckRange && (
        <Notice tone="warn">
          Most of the lag is in {formatRange(g.stuckRange)}, so more members will not help.{" "}
          <Runbook alert="GroupBehind" />
        </Notice>
      )}
      {g.idleAdvice && <Notice tone="warn">Some members are idle: {g.idleAdvice}.</Notice>}
      {g.expired > 0 && (
        <Notice tone="warn">
          {plural(g.expired, "record")} expired before the group committed them. <Runbook alert="GroupRecordsExpired" />
        </Notice>
      )}
      <Stats>
        <Stat label="Topic" note={g.kafka && <Link href={groupPath(allTopics, g.group)}>All topics of the group</Link>}>
          <Link href={`/topics/${g.topic}`}>{g.topic}</Link>
        </Stat>
        <Stat label="Lag in records" note={trend}>
          <Known value={g.lag} format={formatCount} />
        </Stat>
        <Stat label="Lag in time">
          <Known value={lagMsOf(g)} format={formatAge} />
        </Stat>
        <Stat label="Last commit">{g.commitTime ? formatTime(g.commitTime) : "never"}</Stat>
      </Stats>
      <NextRecords group={g} />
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
            ...(g.kafka ? [{ header: "Host", cell: (m: GroupMemberInfo) => visibleName(m.host) }] : []),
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
            { header: g.kafka ? "Partitions" : "Ranges", cell: (m) => rangesOf(m).join(", ") || "none" },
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
            { header: g.kafka ? "Partition" : "Range", sort: placeOf, cell: placeOf },
            ...(g.kafka ? [] : [{ header: "Keyspace", cell: (p: GroupPositionInfo) => formatSlice(p.slice) }]),
            {
              header: "Owner",
              sort: (p) => p.member,
              cell: (p) => (nameOf(p.member) || "none") + (p.nextMember && ` → ${nameOf(p.nextMember)}`),
            },
            { header: "Committed offset", numeric: true, cell: (p) => formatCount(p.kafkaOffset ?? p.offset) },
            {
              header: "Lag",
              numeric: true,
              sort: (p) => p.lag,
              cell: (p) => <Known value={p.lag} format={formatCount} />,
            },
          ]}
        />
        {laterLag > 0n && (
          <div className="card-foot">
            <span>Later ranges, after a split or merge</span>
            <span>{formatCount(laterLag)}</span>
          </div>
        )}
      </Card>
    </>
  );
}
