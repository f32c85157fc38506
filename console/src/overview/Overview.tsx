import { durationMs } from "@bufbuild/protobuf/wkt";
import type { Broker, GetClusterStatusResponse } from "@malachilog/client/v1/admin_pb";
import { type GetTieringStatusResponse, UsersBackupStatus_State } from "@malachilog/client/v1/tiering_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { useCaller } from "../api/caller";
import { admin } from "../api/client";
import { nameBrokers, topicsQuery } from "../api/queries";
import { formatAge, formatBytes, formatCount, plural, visible } from "../lib/format";
import { FirstRecord } from "../topics/FirstRecord";
import { HotRanges } from "../topics/HotRange";
import { Badge, Card, Known, Notice, Page, Stat, Stats } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { BrokerAction } from "./BrokerAction";
import { Backlogs, ClientStats, Refusals } from "./Clients";
import "./overview.css";
import { describeTolerated } from "./redundancy";
import { OpenFeeds, Throughput } from "./Throughput";
import { healthQuery, Verdict } from "./Verdict";

export function Overview(): ReactNode {
  const cluster = useQuery(healthQuery);
  const topics = useQuery({ ...topicsQuery, refetchInterval: 60_000 });
  const tiering = useQuery({ queryKey: ["tiering"], queryFn: ({ signal }) => admin.getTieringStatus({}, { signal }) });
  const status = cluster.isError ? undefined : cluster.data;
  return (
    <Page title="Overview">
      <Verdict query={cluster} />
      <Stats>
        <Stat
          label="Brokers online"
          note={status && `version ${status.version.replace(/\+.*/, "")}, feature level ${status.level}`}
        >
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
        <ClientStats health={status?.health} loading={cluster.isPending} />
        <OpenFeeds />
        <BucketStat tiering={tiering.isError ? undefined : tiering.data} loading={tiering.isPending} />
      </Stats>
      {tiering.isSuccess && <BackupNotices tiering={tiering.data} />}
      {topics.data?.length === 0 && (
        <Card>
          <FirstRecord />
        </Card>
      )}
      {status?.health && <Refusals health={status.health} />}
      <Throughput />
      {status?.health && <Backlogs health={status.health} />}
      {status?.health && <HotRanges health={status.health} />}
      <Card title="Brokers">
        {status && <Tolerance cluster={status} />}
        <Loaded query={cluster}>{(data) => <Brokers cluster={data} />}</Loaded>
      </Card>
    </Page>
  );
}

function BucketStat({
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
  const backup = tiering?.backupAge ? `, backup age ${formatAge(durationMs(tiering.backupAge))}` : "";
  return (
    <Stat
      label="Oldest data not in the bucket"
      note={
        tiering && `${formatBytes(tiering.storedBytes)} stored, ${formatBytes(tiering.waitingBytes)} waiting${backup}`
      }
    >
      <Known
        value={tiering}
        loading={loading}
        format={(t) => (t.oldestWaiting ? formatAge(durationMs(t.oldestWaiting)) : "None")}
      />
    </Stat>
  );
}

function BackupNotices({ tiering }: { tiering: GetTieringStatusResponse }): ReactNode {
  const { MISSING, OLD } = UsersBackupStatus_State;
  const users = tiering.usersBackup?.state;
  return (
    <>
      {tiering.adoptingTopics > 0n && (
        <Notice>
          The cluster is copying {formatBytes(tiering.foreignBytes)} of{" "}
          {plural(tiering.adoptingTopics, "restored topic")}. Keep the source of the restore until that has finished.
        </Notice>
      )}
      {(users === MISSING || users === OLD) && (
        <Notice tone="warn">
          The backup of the users {users === OLD ? "lacks their last changes" : "is missing"}. If this lasts, run{" "}
          <code>malachi tiering status</code>.
        </Notice>
      )}
    </>
  );
}

function Tolerance({ cluster: { brokers, redundancy } }: { cluster: GetClusterStatusResponse }): ReactNode {
  if (!redundancy) return null;
  const parts = [describeTolerated("broker", redundancy.brokers, nameBrokers(brokers))];
  if (redundancy.zones.length > 0) parts.push(describeTolerated("zone", redundancy.zones));
  if (redundancy.laggingSegments > 0n) parts.push("after a failure, writes would pause while followers catch up");
  return <p className="tolerance">Can fail now: {visible(parts.join("; "))}.</p>;
}

function Brokers({ cluster }: { cluster: GetClusterStatusResponse }): ReactNode {
  const name = nameBrokers(cluster.brokers);
  const action = { header: "Action", cell: (b: Broker) => <BrokerAction broker={b} name={visible(name(b.id))} /> };
  const actions = useCaller().can("OPERATE_CLUSTER") ? [action] : [];
  const describeName = (b: Broker): ReactNode => (
    <>
      <strong className="name">{visible(name(b.id))}</strong> <small className="mono">{b.id}</small>
    </>
  );
  return (
    <Table
      name="brokers"
      rows={cluster.brokers}
      rowId={(b) => b.id}
      columns={[
        { header: "Name", sort: (b) => name(b.id), cell: describeName },
        { header: "State", cell: (b) => <BrokerState broker={b} /> },
        { header: "Zone", cell: (b) => visible(b.attributes.zone ?? "none") },
        { header: "Disk", cell: (b) => <Known value={b.diskTotalBytes > 0 ? b : undefined} format={formatDisk} /> },
        { header: "Version", cell: (b) => <Known value={b.version || undefined} format={visible} /> },
        ...actions,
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
