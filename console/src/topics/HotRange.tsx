// Ranges that receive far more than their share of a topic's writes, as the brokers have judged them.
import type { ClusterHealth, HotRange, TopicStats } from "@malachilog/client/v1/admin_pb";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { formatRange, formatRate } from "../lib/format";
import { Badge, Card, Known, Notice } from "../ui/elements";
import { type Column, Table } from "../ui/Table";

const formatShare = ({ share }: HotRange): string => `${Math.round(100 * share)}%`;

export function HotRangeBadge({ hot }: { hot: HotRange | undefined }): ReactNode {
  return hot && <Badge tone="warn">hot {formatRange(hot.range)}</Badge>;
}

export function HotRangeNotice({ hot }: { hot: HotRange | undefined }): ReactNode {
  if (!hot) return null;
  return (
    <Notice tone="warn">
      {formatShare(hot)} of the records go to {formatRange(hot.range)}. The usual cause is a hot key, which you can find
      among the latest records. More ranges, partitions or consumers do not spread one key, so give its records several
      keys.
    </Notice>
  );
}

/** Returns the column with the write rate of each row's range or partition. */
export function rateColumn<T>(
  stats: TopicStats | undefined,
  isOf: (row: T, range: { seq: number; kafkaPartition?: number }) => boolean,
  isSealed: (row: T) => boolean = () => false,
): Column<T> {
  const rate = (row: T): number | undefined =>
    isSealed(row) ? 0 : stats?.ranges.find((r) => r.range && isOf(row, r.range))?.produced?.recordsPerSecond;
  const isHot = (row: T): boolean => Boolean(stats?.hotRange?.range && isOf(row, stats.hotRange.range));
  return {
    header: "Produced/s",
    numeric: true,
    sort: rate,
    cell: (row) => (
      <>
        {isHot(row) && <Badge tone="warn">hot</Badge>} <Known value={rate(row)} format={formatRate} />
      </>
    ),
  };
}

export function HotRanges({ health: { hotRanges } }: { health: ClusterHealth }): ReactNode {
  if (hotRanges.length === 0) return null;
  return (
    <Card title="Topics with a hot key or range">
      <Table
        name="hot"
        rows={hotRanges}
        rowId={(h) => h.topic}
        columns={[
          { header: "Topic", cell: (h) => <Link href={`/topics/${h.topic}`}>{h.topic}</Link> },
          { header: "Hot range", cell: (h) => formatRange(h.range) },
          { header: "Share of the records", numeric: true, cell: formatShare },
          { header: "Produced/s", numeric: true, cell: (h) => formatRate(h.produced?.recordsPerSecond ?? 0) },
        ]}
      />
    </Card>
  );
}
