import { durationMs } from "@bufbuild/protobuf/wkt";
import type { Broker, GetClusterStatusResponse } from "@malachilog/client/v1/admin_pb";
import type { GetTieringStatusResponse } from "@malachilog/client/v1/tiering_pb";
import { useQuery } from "@tanstack/react-query";
import { CircleCheck, CircleX, TriangleAlert } from "lucide-react";
import type { ReactNode } from "react";
import { admin } from "../api/client";
import { clusterQuery, describeError, findPostponedRenewal, nameBrokers, topicsQuery } from "../api/queries";
import { formatAge, formatBytes, formatCount, plural, visible } from "../lib/format";
import { FirstRecord } from "../topics/FirstRecord";
import { Badge, Card, Known, Page, Stat, Stats } from "../ui/elements";
import { Loaded, Loading } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { assess, type Health } from "./health";
import "./overview.css";
import { describeTolerated } from "./redundancy";
import { InlineMarkdown, Runbook } from "./Runbook";
import { Throughput } from "./Throughput";

export function Overview(): ReactNode {
  const cluster = useQuery(clusterQuery);
  const topics = useQuery({ ...topicsQuery, refetchInterval: 60_000 });
  const blocked = useQuery({ queryKey: ["blocked"], queryFn: ({ signal }) => admin.listBlockedRanges({}, { signal }) });
  const tiering = useQuery({ queryKey: ["tiering"], queryFn: ({ signal }) => admin.getTieringStatus({}, { signal }) });
  let health: Health | undefined;
  if (findPostponedRenewal(cluster.error)) {
    health = undefined; // it says nothing about the cluster
  } else if (cluster.error) {
    const cause = `The status cannot be read from this broker: ${describeError(cluster.error)}. Other brokers may still serve.`;
    health = { state: "Down", problems: [{ cause, alert: "ClusterDown" }] };
  } else if (cluster.data) {
    health = assess(cluster.data, blocked.error ?? blocked.data, tiering.error ?? tiering.data);
    if (health.state === "Healthy" && (blocked.isPending || tiering.isPending)) health = undefined;
  }
  const status = cluster.isError ? undefined : cluster.data;
  return (
    <Page title="Overview">
      {health ? <Verdict health={health} /> : <Loading />}
      <Stats>
        <Stat label="Brokers online" note={status && `version ${status.version}, feature level ${status.level}`}>
          <Known
            value={status?.brokers}
            loading={cluster.isPending}
            format={(all) => `${all.filter((b) => b.alive).length} of ${all.length}`}
          />
        </Stat>
        <Stat label="Topics" note={status && plural(status.vnodes, "metadata shard")}>
          <Known
            value={topics.isError ? undefined : topics.data?.length}
            loading={topics.isPending}
            format={formatCount}
          />
        </Stat>
        <BucketStats tiering={tiering.isError ? undefined : tiering.data} loading={tiering.isPending} />
      </Stats>
      {topics.data?.length === 0 && (
        <Card>
          <FirstRecord />
        </Card>
      )}
      <Throughput />
      <Card title="Brokers">
        {status && <Tolerance cluster={status} />}
        <Loaded query={cluster}>{(data) => <Brokers cluster={data} />}</Loaded>
      </Card>
    </Page>
  );
}

function Verdict({ health: { state, problems } }: { health: Health }): ReactNode {
  const [tone, Icon] = (
    { Healthy: ["good", CircleCheck], Degraded: ["warn", TriangleAlert], Down: ["bad", CircleX] } as const
  )[state];
  return (
    <section className={`verdict ${tone}`} aria-label="Health">
      <Icon />
      <div>
        <h2 aria-live="polite">{state}</h2>
        {problems.length === 0 && <p>All brokers are serving, and every segment has its replicas.</p>}
        <ul>
          {problems.map(({ cause, alert }, i) => (
            <li key={`${i}${alert ?? ""}`}>
              <InlineMarkdown text={visible(cause)} />
              {alert && <Runbook alert={alert} />}
            </li>
          ))}
        </ul>
      </div>
    </section>
  );
}

function BucketStats({
  tiering,
  loading,
}: {
  tiering: GetTieringStatusResponse | undefined;
  loading: boolean;
}): ReactNode {
  if (
    tiering?.buckets.length === 0 &&
    tiering.storedSegments + tiering.waitingSegments === 0n &&
    !tiering.oldestWaiting
  ) {
    return (
      <Stat label="Tiered storage" note="Records are only on the brokers">
        No bucket in use
      </Stat>
    );
  }
  return (
    <>
      <Stat label="In the bucket" note={tiering && plural(tiering.storedSegments, "segment")}>
        <Known value={tiering?.storedBytes} loading={loading} format={formatBytes} />
      </Stat>
      <Stat
        label="Oldest data not in the bucket"
        note={tiering && `${formatBytes(tiering.waitingBytes)} sealed and waiting`}
      >
        <Known
          value={tiering}
          loading={loading}
          format={(t) => (t.oldestWaiting ? formatAge(durationMs(t.oldestWaiting)) : "None")}
        />
      </Stat>
    </>
  );
}

function Tolerance({ cluster: { brokers, redundancy } }: { cluster: GetClusterStatusResponse }): ReactNode {
  if (!redundancy) return null; // an older version
  const parts = [describeTolerated("broker", redundancy.brokers, nameBrokers(brokers))];
  if (redundancy.zones.length > 0) parts.push(describeTolerated("zone", redundancy.zones));
  return <p>Can fail now: {visible(parts.join("; "))}.</p>;
}

function Brokers({ cluster }: { cluster: GetClusterStatusResponse }): ReactNode {
  const name = nameBrokers(cluster.brokers);
  return (
    <Table
      name="brokers"
      rows={cluster.brokers.toSorted((a, b) => name(a.id).localeCompare(name(b.id), "en", { numeric: true }))}
      rowId={(b) => b.id}
      columns={[
        { header: "Name", cell: (b) => <strong>{visible(name(b.id))}</strong> },
        { header: "State", cell: (b) => <BrokerState broker={b} /> },
        { header: "Zone", cell: (b) => visible(b.attributes.zone ?? "none") },
        { header: "Disk", cell: (b) => <Known value={b.diskTotalBytes > 0 ? b : undefined} format={formatDisk} /> },
        { header: "Version", cell: (b) => <Known value={b.version || undefined} format={visible} /> },
        { header: "ID", cell: (b) => <span className="mono muted">{b.id}</span> },
      ]}
    />
  );
}

function BrokerState({ broker: b }: { broker: Broker }): ReactNode {
  const state = b.alive ? b.state.replace("_", " ") || "no response" : "offline";
  return (
    <>
      <Badge tone={state === "serving" ? "good" : "bad"}>{state}</Badge>{" "}
      {b.administrativeState !== "active" && <Badge tone="warn">{b.administrativeState}</Badge>}
      {b.waits.map((text) => (
        <small key={text}>{visible(text)}</small>
      ))}
    </>
  );
}

function formatDisk(b: Broker): ReactNode {
  const used = 1 - Number(b.diskFreeBytes) / Number(b.diskTotalBytes);
  return (
    <span className="disk">
      <meter aria-label="Disk in use" value={used} low={0.8} high={0.9} optimum={0} />
      {formatBytes(b.diskFreeBytes)} free of {formatBytes(b.diskTotalBytes)}
    </span>
  );
}
