import { type DescribeTopicResponse, type Range, Range_State } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { admin } from "../api/client";
import { GroupList } from "../groups/Groups";
import { formatBytes, formatCount, formatRate, formatSlice, formatTime, visible } from "../lib/format";
import { StorageMap } from "../map/StorageMap";
import { Warnings } from "../policies/ReviewChange";
import { Produce } from "../records/Produce";
import { Records } from "../records/Records";
import { DialogButton } from "../ui/Dialog";
import { Badge, Card, Empty, Facts, Known, Page, Stat, Stats } from "../ui/elements";
import { dataOf, Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { Compaction } from "./Compaction";
import { ResizeTopic } from "./forms";
import { HotRangeNotice, rateColumn } from "./HotRange";
import { isMirror, Mirror, MirrorNotice } from "./Mirror";
import { AddPartitions, Partitions } from "./Partitions";
import { canErase, EraseKeyButton, HoldNotice, Settings } from "./Settings";
import { useStatsOf, useTopicStats } from "./stats";

export function Topic({ name, tab }: { name: string; tab: string | undefined }): ReactNode {
  const caller = useCaller({ topic: name });
  const query = useQuery({
    queryKey: ["topic", name],
    queryFn: ({ signal }) => admin.describeTopic({ name, withKafka: true }, { signal }),
  });
  const topic = dataOf(query)?.topic;
  const isPartitioned = Boolean(topic?.kafkaPartitions);
  const isReadOnly = isMirror(topic);
  const canSeeGroups = caller.can("SEE_GROUP");
  const tabs = [
    { id: "mirror", label: "Mirror", allowed: isReadOnly, view: () => topic && <Mirror topic={topic} /> },
    {
      id: "records",
      label: "Records",
      allowed: caller.can("READ_RECORDS"),
      view: () => (
        <Records
          topic={name}
          isMirror={isReadOnly}
          keyAction={topic && canErase(caller, topic) && <EraseKeyButton topic={topic} />}
        />
      ),
    },
    {
      id: "partitions",
      label: "Partitions",
      allowed: isPartitioned,
      view: (d: DescribeTopicResponse) => <Partitions described={d} />,
    },
    { id: "map", label: "Storage map", allowed: caller.can("INSPECT_TOPIC"), view: () => <StorageMap topic={name} /> },
    { id: "groups", label: "Consumer groups", allowed: canSeeGroups, view: () => <GroupList topic={name} /> },
    {
      id: "settings",
      label: "Settings",
      allowed: true,
      view: (d: DescribeTopicResponse) => <Settings described={d} />,
    },
    { id: "details", label: "Details", allowed: true, view: (d: DescribeTopicResponse) => <Details described={d} /> },
  ].filter((t) => t.allowed);
  // A promotion removes the mirror's tab, also while it is open.
  const current = tab && tab !== "mirror" ? tabs.find((t) => t.id === tab) : tabs[0];
  const actions = topic && (
    <>
      {caller.can("MANAGE_TOPIC") && !topic.kafkaPartitions && (
        <DialogButton label="Resize" title={`Resize ${name}`}>
          <ResizeTopic topic={topic} />
        </DialogButton>
      )}
      {caller.can("ADD_PARTITIONS") && isPartitioned && !isReadOnly && (
        <DialogButton label="Add partitions" title={`Add partitions to ${name}`}>
          <AddPartitions topic={topic} />
        </DialogButton>
      )}
      {caller.can("WRITE_RECORDS") && !isReadOnly && (
        <DialogButton label="Produce" title={`Produce a record to ${name}`} kind="primary">
          <Produce topic={topic} />
        </DialogButton>
      )}
    </>
  );
  return (
    // A new topic with the same name inherits neither the records on the page nor an open dialog.
    <Page key={topic?.uid} title={name} parent={["Topics", "/topics"]} actions={actions}>
      <Loaded query={query}>
        {(described) => (
          <>
            <MirrorNotice topic={described.topic} />
            <Figures name={name} described={described} />
            <nav className="tabs" aria-label="Topic">
              {tabs.map((t) => (
                <Link key={t.id} href={`/topics/${name}/${t.id}`} aria-current={t === current ? "page" : undefined}>
                  {t.label}
                </Link>
              ))}
            </nav>
            {!caller.isPending &&
              (current?.view(described) ?? <Empty title="This view does not exist, or you have no grant for it" />)}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Figures({ name, described }: { name: string; described: DescribeTopicResponse }): ReactNode {
  const query = useTopicStats([name]);
  const stats = query.isError ? undefined : query.data?.byTopic.get(name);
  const [loading, atLeast] = [query.isPending, query.data?.partial ? "≥ " : ""];
  const flow = (label: string, kind: "produced" | "fetched"): ReactNode => (
    <Stat label={label}>
      <Known
        value={stats?.[kind]}
        loading={loading}
        format={(t) => (
          <>
            {atLeast}
            {formatRate(t.recordsPerSecond)}/s <small>{formatBytes(t.bytesPerSecond)}/s</small>
          </>
        )}
      />
    </Stat>
  );
  return (
    <>
      <HotRangeNotice hot={stats?.hotRange} />
      <Stats>
        <Stat label="Size">
          <Known value={stats?.bytes} loading={loading} format={formatBytes} />
        </Stat>
        <Stat label="Records">
          <Known value={stats?.records} loading={loading} format={formatCount} />
        </Stat>
        {flow("Produced", "produced")}
        {flow("Fetched", "fetched")}
        {described.topic?.kafkaPartitions ? (
          <Stat label="Partitions">{described.topic.kafkaPartitions}</Stat>
        ) : (
          <Stat label="Ranges">{described.topic?.activeRanges}</Stat>
        )}
      </Stats>
    </>
  );
}

function Details({ described: { topic, ranges } }: { described: DescribeTopicResponse }): ReactNode {
  const caller = useCaller({ topic: topic?.name });
  const stats = useStatsOf(topic?.name ?? "");
  if (!topic) return null;
  const resize = topic.lastAutomaticResize;
  return (
    <>
      <HoldNotice topic={topic} />
      <Warnings texts={topic.warnings} />
      <Card title="Origin">
        <Facts
          rows={[
            ["Copied from", topic.mirror && <span className="mono">{visible(topic.mirror.sourceCluster)}</span>],
            ["Created", topic.createTime && formatTime(topic.createTime)],
            ["UID", <span className="mono">{topic.uid}</span>],
          ]}
        />
      </Card>
      {caller.can("INSPECT_TOPIC") && <Compaction topic={topic.name} />}
      <Card title="Ranges">
        {resize?.time && (
          <p>
            Last automatic resize: {resize.rangesBefore} to {resize.rangesAfter} ranges at {formatTime(resize.time)},
            because {visible(resize.reason)}.
          </p>
        )}
        <Table
          name="ranges"
          rows={ranges}
          rowId={(r) => r.id}
          columns={[
            { header: "Range", sort: (r) => r.seq, cell: (r) => r.seq },
            topic.kafkaPartitions
              ? { header: "Partition", sort: (r) => r.kafkaPartition, cell: (r) => r.kafkaPartition }
              : { header: "Keyspace", cell: (r) => formatSlice(r.slice) },
            {
              header: "State",
              sort: (r) => r.state,
              cell: (r) =>
                r.blockedBy ? (
                  <>
                    <Badge tone="bad">blocked</Badge>
                    <small>{visible(r.blockedBy)}</small>
                  </>
                ) : (
                  <Badge tone={r.state === Range_State.ACTIVE ? "good" : "neutral"}>
                    {Range_State[r.state].toLowerCase()}
                  </Badge>
                ),
            },
            rateColumn<Range>(
              stats,
              (r, { seq }) => r.state === Range_State.ACTIVE && r.seq === seq,
              (r) => r.state !== Range_State.ACTIVE,
            ),
            { header: "Start offset", numeric: true, cell: (r) => formatCount(r.start) },
            { header: "End offset", numeric: true, cell: (r) => <Known value={r.committedEnd} format={formatCount} /> },
            { header: "Segments", numeric: true, sort: (r) => r.segments, cell: (r) => formatCount(r.segments) },
            {
              header: "Sealed size",
              numeric: true,
              sort: (r) => r.closedBytes,
              cell: (r) => formatBytes(r.closedBytes),
            },
          ]}
        />
      </Card>
    </>
  );
}
