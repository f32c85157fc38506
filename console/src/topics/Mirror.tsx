// A mirror: a read-only topic that a copier fills from another cluster.
import { type Duration, durationMs } from "@bufbuild/protobuf/wkt";
import type { Topic } from "@malachilog/client/v1/admin_pb";
import { TopicMirror_State } from "@malachilog/client/v1/common_pb";
import type { Mirror as MirrorStatus, MirrorPartition, MirrorReport_Stop } from "@malachilog/client/v1/mirror_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { mirrors } from "../api/client";
import { formatAge, formatCount, plural, visible, visibleName } from "../lib/format";
import { Badge, Card, Empty, Facts, Known, Notice } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { type Column, Table } from "../ui/Table";

/** Copiers report at least once a minute, so one late report does not reach this age. */
const maxReportAgeMs = 120_000;

/** A broker lists no more moved groups than this. */
const maxMovedGroups = 100;

/** Reports whether a topic refuses writes, erasure and resizing. A promoted mirror does not. */
export function isMirror(topic: Topic | undefined): boolean {
  return topic?.mirror !== undefined && topic.mirror.state !== TopicMirror_State.PROMOTED;
}

export function MirrorBadge({ topic }: { topic: Topic }): ReactNode {
  if (topic.mirror?.state === TopicMirror_State.INTERRUPTED) return <Badge tone="bad">interrupted mirror</Badge>;
  return isMirror(topic) && <Badge>mirror</Badge>;
}

/** Says why a mirror's page lacks some actions, and how to promote it. */
export function MirrorNotice({ topic }: { topic: Topic | undefined }): ReactNode {
  if (!topic || !isMirror(topic)) return null;
  const promote = (option: string): ReactNode => <code>{`malachi mirror promote ${topic.name} ${option}`}</code>;
  if (topic.mirror?.state === TopicMirror_State.INTERRUPTED) {
    return (
      <Notice tone="bad">
        This read-only mirror is interrupted: a restore, a recovery or a loss has moved its offsets, so nothing more can
        be copied. Delete it and copy it again, or make it writable with {promote("--source-lost")}.
      </Notice>
    );
  }
  return (
    <Notice>
      This topic is a read-only mirror. To make it writable, stop the producers of its source, and run{" "}
      {promote("--from FILE")}.
    </Notice>
  );
}

export function Mirror({ topic }: { topic: Topic }): ReactNode {
  const query = useQuery({
    queryKey: ["mirror", topic.name, topic.uid],
    // A page never splits a mirror, so this returns all of its partitions.
    queryFn: ({ signal }) => mirrors.listMirrors({ topic: topic.name }, { signal }),
  });
  return (
    <Loaded query={query}>
      {({ mirrors: [status] }) => (status ? <Status status={status} /> : <Empty title="This topic is not a mirror" />)}
    </Loaded>
  );
}

function toMs(duration: Duration | undefined): number | undefined {
  return duration && durationMs(duration);
}

function Status({ status }: { status: MirrorStatus }): ReactNode {
  const { origin, partitions } = status;
  const isCopying = origin?.state === TopicMirror_State.COPYING;
  const [age, reportAge] = [toMs(status.age) ?? 0, toMs(status.reportAge)];
  const lacksCopier = isCopying && (reportAge ?? age) > maxReportAgeMs;
  // As in the metric, a partition without a report has lagged since the mirror was created.
  const lag = Math.max(...partitions.map((p) => toMs(p.report?.lag) ?? age));
  const stopped = partitions.filter((p) => p.report?.stop);
  // After a promotion, every group is expected to commit here.
  const showsMovedGroups = origin?.state !== TopicMirror_State.PROMOTED && status.movedGroups.length > 0;
  return (
    <>
      {lacksCopier && (
        <Notice tone="warn">
          No copier has reported for {formatAge(reportAge ?? age)}, so the source may have newer records. Check that{" "}
          <code>malachi mirror run</code> is running for this topic, and reaches both clusters.
        </Notice>
      )}
      <Stops stopped={stopped} />
      <Card title="Mirror">
        <Facts
          rows={[
            ["State", describeState(status, stopped.length, lacksCopier)],
            ["Source cluster", origin && <span className="mono">{visible(origin.sourceCluster)}</span>],
            [
              "Source topic ID",
              !!origin?.sourceTopicId && <span className="mono">{visible(origin.sourceTopicId)}</span>,
            ],
            ["Lag", isCopying && `${formatAge(lag)}, including the time since the last report`],
            ["Last report", isCopying && (reportAge === undefined ? "None" : `${formatAge(reportAge)} ago`)],
            ["Moved groups", showsMovedGroups && <MovedGroups names={status.movedGroups} />],
          ]}
        />
      </Card>
      <Card title="Partitions">
        <Table
          name="copies"
          rows={partitions}
          rowId={(p) => String(p.partition)}
          columns={isCopying ? [...offsetColumns, ...reportColumns] : offsetColumns}
        />
      </Card>
    </>
  );
}

function describeState({ origin, partitions }: MirrorStatus, stopped: number, lacksCopier: boolean): ReactNode {
  if (origin?.state === TopicMirror_State.INTERRUPTED) return <Badge tone="bad">interrupted</Badge>;
  if (origin?.state === TopicMirror_State.PROMOTED) return <Badge>promoted</Badge>;
  if (stopped > 0) {
    return (
      <Badge tone="bad">{`stopped in ${formatCount(stopped)} of ${plural(partitions.length, "partition")}`}</Badge>
    );
  }
  return lacksCopier ? <Badge tone="warn">no copier</Badge> : <Badge tone="good">copying</Badge>;
}

/** Shows each cause once, because the table's page may have none of the stopped partitions. */
function Stops({ stopped }: { stopped: MirrorPartition[] }): ReactNode {
  const causes = new Map<MirrorReport_Stop, { partition: number; text: string; others: number }>();
  for (const { partition, report } of stopped) {
    if (!report) continue;
    const known = causes.get(report.stop);
    if (known) known.others++;
    else causes.set(report.stop, { partition, text: report.stopText, others: 0 });
  }
  return [...causes].map(([stop, { partition, text, others }]) => (
    <Notice key={stop} tone="bad">
      Partition {partition} has stopped: {visible(text)}
      {others > 0 && <div>The same cause has stopped {plural(others, "other partition")}.</div>}
    </Notice>
  ));
}

function MovedGroups({ names }: { names: string[] }): ReactNode {
  return (
    <>
      {names.map((name) => (
        <div key={name} className="mono">
          {visibleName(name)}
        </div>
      ))}
      <small>
        These groups have committed in this cluster, so their offsets are no longer copied. To resume the copy, delete a
        group's offsets in this topic.
        {names.length >= maxMovedGroups && ` At most ${maxMovedGroups} groups are listed.`}
      </small>
    </>
  );
}

function numericColumn<T extends number | bigint>(
  header: string,
  value: (partition: MirrorPartition) => T | undefined,
  format: (value: T) => ReactNode,
): Column<MirrorPartition> {
  return { header, numeric: true, sort: value, cell: (p) => <Known value={value(p)} format={format} /> };
}

/** The mirror's end can be past the source's end of an older report. */
function countOffsetsBehind({ report, endOffset }: MirrorPartition): bigint | undefined {
  if (!report || endOffset === undefined) return undefined;
  return report.sourceEndOffset > endOffset ? report.sourceEndOffset - endOffset : 0n;
}

function describeStop({ report }: MirrorPartition): ReactNode {
  if (!report) return <span className="unknown">not reported</span>;
  if (!report.stop) return "No";
  return (
    <>
      <Badge tone="bad">stopped</Badge> <small>{visible(report.stopText)}</small>
    </>
  );
}

const offsetColumns: Column<MirrorPartition>[] = [
  { header: "Partition", sort: (p) => p.partition, cell: (p) => p.partition },
  numericColumn("Start offset", (p) => p.startOffset, formatCount),
  numericColumn("End offset", (p) => p.endOffset, formatCount),
];

const reportColumns: Column<MirrorPartition>[] = [
  numericColumn("Source end offset", (p) => p.report?.sourceEndOffset, formatCount),
  numericColumn("Offsets behind", countOffsetsBehind, formatCount),
  numericColumn("Lag", (p) => toMs(p.report?.lag), formatAge),
  // Unknown values come last, so sorting lists the stopped partitions first.
  { header: "Stopped", sort: (p) => p.report?.stop || undefined, cell: describeStop },
];
