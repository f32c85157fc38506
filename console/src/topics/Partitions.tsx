// A partitioned topic as Kafka clients see it.
import type { Broker, DescribeTopicResponse, KafkaPartition, Topic } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { useCaller } from "../api/caller";
import { clusterQuery, nameBrokers } from "../api/queries";
import { formatCount, plural, visible } from "../lib/format";
import { Badge, Card, Known, Notice, TextField } from "../ui/elements";
import { Table } from "../ui/Table";
import { ChangeForm } from "./ChangeForm";
import { rateColumn } from "./HotRange";
import { useStatsOf } from "./stats";

const maxPartitions = 2048;

function describeLeader({ leader, leaderAddress, leaderNodeId }: KafkaPartition, brokers?: Broker[]): ReactNode {
  if (!leader) return <span className="unknown">unknown</span>;
  // A caller that may not list the brokers knows them only as Kafka's Metadata does.
  const name = brokers ? nameBrokers(brokers)(leader) : leaderAddress;
  return <span title={`Kafka node ${leaderNodeId} at ${leaderAddress}`}>{visible(name)}</span>;
}

function describeState({ blockedBy, endOffset }: KafkaPartition): ReactNode {
  if (blockedBy) {
    return (
      <>
        <Badge tone="bad">blocked</Badge> <small>{visible(blockedBy)}</small>
      </>
    );
  }
  return endOffset === undefined ? <Badge tone="warn">unreachable</Badge> : <Badge tone="good">online</Badge>;
}

export function Partitions({ described: { topic, kafka } }: { described: DescribeTopicResponse }): ReactNode {
  const brokers = useQuery({ ...clusterQuery, enabled: useCaller().can("VIEW_CLUSTER"), staleTime: 5000 }).data
    ?.brokers;
  const stats = useStatsOf(topic?.name ?? "");
  if (!kafka) return null;
  return (
    <>
      {kafka.partitions.every((p) => !p.leader) && (
        <Notice>
          This broker has no Kafka listener, so it names no leaders. The setting <code>kafka</code> turns it on.
        </Notice>
      )}
      <Card title="Partitions">
        <Table
          name="partitions"
          rows={kafka.partitions}
          rowId={(p) => String(p.partition)}
          columns={[
            { header: "Partition", sort: (p) => p.partition, cell: (p) => p.partition },
            { header: "Leader", sort: (p) => p.leaderAddress, cell: (p) => describeLeader(p, brokers) },
            { header: "State", sort: (p) => p.blockedBy, cell: describeState },
            rateColumn<KafkaPartition>(stats, (p, range) => p.partition === range.kafkaPartition),
            { header: "Start offset", numeric: true, cell: (p) => formatCount(p.startOffset) },
            {
              header: "End offset",
              numeric: true,
              sort: (p) => p.endOffset,
              cell: (p) => <Known value={p.endOffset} format={formatCount} />,
            },
          ]}
        />
      </Card>
    </>
  );
}

export function AddPartitions({ topic }: { topic: Topic }): ReactNode {
  const [{ name, uid, kafkaPartitions: current }] = useState(topic);
  const [typed, setTyped] = useState(String(current + 1));
  const kafkaPartitions = Number(typed);
  const isValid = Number.isInteger(kafkaPartitions) && kafkaPartitions > current && kafkaPartitions <= maxPartitions;
  return (
    <ChangeForm submit="Add partitions" update={isValid ? { name, uid, kafkaPartitions } : undefined}>
      <TextField
        label="Partitions"
        type="number"
        required
        min={current + 1}
        max={maxPartitions}
        value={typed}
        onChange={(e) => setTyped(e.target.value)}
        hint={`The new total. The topic has ${plural(current, "partition")}, and the number cannot be reduced.`}
      />
    </ChangeForm>
  );
}
