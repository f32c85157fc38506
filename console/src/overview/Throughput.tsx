import type { GetClusterStatsResponse } from "@malachilog/client/v1/admin_pb";
import { queryOptions, useQuery } from "@tanstack/react-query";
import { type ReactNode, useMemo } from "react";
import { admin } from "../api/client";
import { formatBytes, formatCount, formatRate, plural } from "../lib/format";
import { Chart } from "../ui/Chart";
import { Badge, Card, Known, Stat } from "../ui/elements";

interface Sample {
  at: number;
  /** Missing if the broker did not respond, or the page did not ask. */
  stats?: GetClusterStatsResponse | undefined;
}

const [intervalSeconds, keepSeconds] = [2, 900];
const labels = ["Produced", "Fetched"];
const formatRecordRate = (n: number): string => `${formatRate(n)}/s`;
const formatByteRate = (n: number): string => `${formatBytes(n)}/s`;

/** Brokers keep no history of rates, so the page does. */
let history: Sample[] = [];

async function sample(): Promise<Sample[]> {
  const stats = await admin.getClusterStats({}).catch(() => undefined);
  const [at, last] = [Date.now() / 1000, history.at(-1)];
  const gap = last && at - last.at > 5 * intervalSeconds ? [{ at: last.at + intervalSeconds }] : [];
  return (history = [...history, ...gap, { at, stats }].filter((s) => s.at > at - keepSeconds && s.at <= at));
}

const samplesQuery = queryOptions({
  queryKey: ["throughput"],
  queryFn: sample,
  refetchInterval: intervalSeconds * 1000,
  refetchIntervalInBackground: true,
});

export function OpenFeeds(): ReactNode {
  const { data, isPending } = useQuery({ ...samplesQuery, refetchInterval: false }); // Throughput polls
  const stats = data?.at(-1)?.stats;
  const silent = stats?.unreachableBrokers.length;
  return (
    <Stat label="Open feeds" note={silent ? `without ${plural(silent, "broker")}` : "that follow keys"}>
      <Known value={stats?.openFeeds} loading={isPending} format={formatCount} />
    </Stat>
  );
}

export function Throughput(): ReactNode {
  const { data } = useQuery(samplesQuery);
  return (
    <div className="columns">
      <Rates title="Records" samples={data} field="recordsPerSecond" format={formatRecordRate} />
      <Rates title="Bytes" samples={data} field="bytesPerSecond" format={formatByteRate} />
    </div>
  );
}

function Rates(props: {
  title: string;
  samples: Sample[] | undefined;
  field: "recordsPerSecond" | "bytesPerSecond";
  format: (n: number) => string;
}): ReactNode {
  const { samples, field } = props;
  const data = useMemo((): [number[], ...(number | null)[][]] => {
    const series = (kind: "produced" | "fetched"): (number | null)[] =>
      samples?.map((s) => s.stats?.[kind]?.[field] ?? null) ?? [];
    return [samples?.map((s) => s.at) ?? [], series("produced"), series("fetched")];
  }, [samples, field]);
  const silent = samples?.at(-1)?.stats?.unreachableBrokers.length;
  return (
    <Card title={props.title} actions={silent ? <Badge tone="warn">without {plural(silent, "broker")}</Badge> : null}>
      <Chart
        title={`${props.title} per second`}
        labels={labels}
        data={data}
        format={props.format}
        binary={field === "bytesPerSecond"}
      />
    </Card>
  );
}
