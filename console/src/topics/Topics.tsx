import type { Throughput, Topic, TopicStats } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import { Plus } from "lucide-react";
import { type ReactNode, useMemo, useState } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { topicsQuery } from "../api/queries";
import { formatBytes, formatCount, formatRate, plural, visible } from "../lib/format";
import { useParam } from "../lib/location";
import { DialogButton } from "../ui/Dialog";
import { Badge, Card, Empty, Known, Notice, Page } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { type Column, SearchBox, Table } from "../ui/Table";
import { DeletedTopics } from "./Deleted";
import { FirstRecord } from "./FirstRecord";
import { CreateTopic } from "./forms";
import { HotRangeBadge } from "./HotRange";
import { MirrorBadge } from "./Mirror";
import { useTopicStats } from "./stats";

interface Row {
  topic: Topic;
  stats: TopicStats | undefined;
  loading: boolean;
}

function measuredColumn<T extends number | bigint>(
  header: string,
  value: (stats: TopicStats) => T | undefined,
  format: (value: T) => ReactNode,
): Column<Row> {
  const sort = (row: Row): T | undefined => row.stats && value(row.stats);
  return {
    header,
    numeric: true,
    sort,
    cell: (row) => <Known value={sort(row)} loading={row.loading} format={format} />,
  };
}

const rate = (of: Throughput | undefined): number | undefined => of?.recordsPerSecond;
const measuredColumns = [
  measuredColumn("Size", (s) => s.bytes, formatBytes),
  measuredColumn("Records", (s) => s.records, formatCount),
  measuredColumn("Produced/s", (s) => rate(s.produced), formatRate),
  measuredColumn("Fetched/s", (s) => rate(s.fetched), formatRate),
];

const columns: Column<Row>[] = [
  {
    header: "Name",
    sort: ({ topic }) => topic.name,
    cell: ({ topic, stats }) => (
      <div className="row name">
        <Link href={`/topics/${topic.name}`}>{topic.name}</Link>
        {topic.kafkaPartitions > 0 && <Badge>Kafka</Badge>}
        <MirrorBadge topic={topic} />
        {topic.compacted && <Badge>compacted</Badge>}
        <HotRangeBadge hot={stats?.hotRange} />
        {Object.entries(topic.labels)
          .toSorted()
          .slice(0, 3)
          .map(([key, value]) => (
            <Badge key={key}>{visible(`${key}=${value}`)}</Badge>
          ))}
      </div>
    ),
  },
  ...measuredColumns,
  {
    header: "Ranges",
    numeric: true,
    sort: ({ topic }) => topic.activeRanges,
    cell: ({ topic }) => (topic.kafkaPartitions ? plural(topic.kafkaPartitions, "partition") : topic.activeRanges),
  },
  { header: "Policy", sort: ({ topic }) => topic.policy, cell: ({ topic }) => topic.policy },
];

export function Topics(): ReactNode {
  const topics = useQuery(topicsQuery);
  const create = useCaller().can("CREATE_TOPIC") && (
    <DialogButton label="Create topic" kind="primary" icon={<Plus />}>
      <CreateTopic />
    </DialogButton>
  );
  return (
    <Page title="Topics" actions={create}>
      <Card>
        <Loaded query={topics}>{(all) => (all.length === 0 ? <FirstRecord /> : <TopicTable all={all} />)}</Loaded>
      </Card>
      <DeletedTopics />
    </Page>
  );
}

function TopicTable({ all }: { all: Topic[] }): ReactNode {
  const search = useParam("q").trim().toLowerCase();
  const found = useMemo(() => {
    const texts = (t: Topic): string[] => [t.name, ...Object.entries(t.labels).map((label) => label.join("="))];
    return all.filter((t) => texts(t).some((text) => text.toLowerCase().includes(search)));
  }, [all, search]);
  // Measuring costs the brokers work, so only sorting by a figure measures more than one page.
  const sort = useParam("topics.sort");
  const needsAll = measuredColumns.some((c) => sort.endsWith(c.header));
  const [shown, setShown] = useState<string[]>([]);
  const stats = useTopicStats(needsAll ? found.map((t) => t.name) : shown);
  const [measured, loading] = [stats.isError ? undefined : stats.data, stats.isFetching && !stats.isError];
  const rows = useMemo(
    () => found.map((topic) => ({ topic, stats: measured?.byTopic.get(topic.name), loading })),
    [found, measured, loading],
  );
  return (
    <>
      <div className="card-head">
        <SearchBox param="q" label="Search names and labels" table="topics" />
        <span className="muted" role="status">
          {needsAll && stats.isPlaceholderData ? "Measuring " : ""}
          {plural(found.length, "topic")}
        </span>
      </div>
      {measured?.partial && <Notice tone="warn">A broker did not respond, so the rates may be too low.</Notice>}
      <Table
        name="topics"
        rows={rows}
        columns={columns}
        rowId={(row) => row.topic.name}
        onShow={setShown}
        empty={<Empty title="No topic matches" />}
      />
    </>
  );
}
