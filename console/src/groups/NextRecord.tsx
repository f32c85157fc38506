import type { DescribeGroupResponse, GroupPositionInfo } from "@malachilog/client/v1/group_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { fetcher, groups, slow } from "../api/client";
import { formatTime, visibleName } from "../lib/format";
import { preview } from "../records/payload";
import {
  convertRecord,
  positionOf,
  readAt,
  readBetween,
  recordsPath,
  referenceOf,
  type ShownRecord,
} from "../records/read";
import { ActionForm, DialogButton } from "../ui/Dialog";
import { Checkbox, Known } from "../ui/elements";
import { Loaded } from "../ui/Loaded";

/** Internal entries have offsets too, so the next record can be further away than a small lag. */
const minOffsets = 8n;

/** Yields how far to read. Offsets can have long gaps, but a read must not pass the range's end. */
function* distances(lag: bigint): Generator<bigint> {
  for (let ahead = 1n; ahead <= minOffsets; ahead++) yield ahead;
  if (lag > minOffsets) yield lag;
}

/** Reads from the group's cursor up to one that is ahead of it only at this position. */
async function readNext(
  { topic, cursor }: DescribeGroupResponse,
  { slice, offset, expired, lag = 0n, kafkaPartition, kafkaOffset = 0n }: GroupPositionInfo,
  signal: AbortSignal,
): Promise<{ record?: ShownRecord | undefined }> {
  if (kafkaPartition !== undefined) {
    return { record: await readAt(topic, `${kafkaPartition}@${kafkaOffset < 0n ? 0n : kafkaOffset}`, signal) };
  }
  for (const ahead of distances(lag)) {
    const delivered = [{ slice, offset: offset + expired + ahead }];
    const end = (await fetcher.getCursor({ topic, cursor, delivered }, { signal })).cursor;
    for await (const { records } of readBetween({ topic, cursor, end, maxRecords: 1 }, signal)) {
      if (records[0]) return { record: convertRecord(records[0]) };
    }
  }
  return {};
}

/** Links to the first uncommitted record of a position that has lag. */
export function NextRecord({
  group,
  position,
}: {
  group: DescribeGroupResponse;
  position: GroupPositionInfo;
}): ReactNode {
  const caller = useCaller({ topic: group.topic, group: group.group });
  const query = useQuery({
    queryKey: ["next record", position.range, String(position.offset + position.expired)],
    queryFn: ({ signal }) => readNext(group, position, signal),
    refetchInterval: false,
    staleTime: Infinity,
    gcTime: 0,
  });
  // Without a commit, auto.offset.reset decides where the consumers start.
  const canSkip = (position.kafkaOffset ?? 0n) >= 0n && caller.can("RESET_GROUP");
  const link = (r: ShownRecord): ReactNode => {
    const at = group.kafka ? positionOf(r) : undefined;
    return (
      <>
        <Link
          className="mono"
          href={recordsPath(group.topic, at ? { from: at, record: at } : { record: referenceOf(r) })}
        >
          {summarize(r)}
        </Link>
        <div className="muted">
          {at ?? r.id}, {formatTime(r.appendTime)}
          {r.key && `, key ${preview(r.key, 100)}`}
        </div>
        {canSkip && (
          <DialogButton label="Skip" title={at ? `Skip the record at ${at}` : "Skip the record"} kind="link">
            <SkipRecord described={group} position={position} record={r} />
          </DialogButton>
        )}
      </>
    );
  };
  return <Loaded query={query}>{({ record }) => <Known value={record} format={link} />}</Loaded>;
}

function summarize(r: ShownRecord): string {
  return preview(r.value, 100).trim() || (r.tombstone ? "(tombstone)" : "(blank value)");
}

/** Moves one range or Kafka partition of a group past a record. */
function SkipRecord({
  described,
  position,
  record,
}: {
  described: DescribeGroupResponse;
  position: GroupPositionInfo;
  record: ShownRecord;
}): ReactNode {
  const { topic, group, members, kafka } = described;
  const next = `${record.partition ?? 0}@${(record.offset ?? 0n) + 1n}`;
  const to = kafka ? ({ case: "cursor", value: next } as const) : ({ case: "skip", value: record.id } as const);
  const mustStop = kafka && members.length > 0;
  return (
    <ActionForm
      submit="Skip record"
      confirm={visibleName(group)}
      disabled={mustStop}
      action={async (field) => {
        await groups.resetGroup({ topic, group, to, force: field("force") !== "" }, slow);
      }}
    >
      <p className="mono name">{summarize(record)}</p>
      <p>The group will not process this record. Its other {kafka ? "partitions" : "ranges"} do not change.</p>
      <p>
        Check that your consumer's log names this record. A consumer that commits whole pages can fail at a later one.
      </p>
      {mustStop && <p>Stop the Kafka consumers first. They cannot be evicted.</p>}
      {!kafka && position.member && <Checkbox name="force" required label="Evict the member that owns the range" />}
    </ActionForm>
  );
}
