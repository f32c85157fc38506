import { timestampMs } from "@bufbuild/protobuf/wkt";
import { type Segment, Segment_State } from "@malachilog/client/v1/admin_pb";
import type { RangeHistory, SegmentSpan } from "@malachilog/client/v1/storagemap_pb";
import { useQuery } from "@tanstack/react-query";
import { ZoomIn } from "lucide-react";
import type { ReactNode } from "react";
import { useCaller } from "../api/caller";
import { admin } from "../api/client";
import { clusterQuery, nameBrokers } from "../api/queries";
import { formatBytes, formatCount, formatSlice, formatTime, plural, visible } from "../lib/format";
import { Badge, Card, Empty, Facts, Known } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { countSegments, type Tier, tiers } from "./layout";

const maxListed = 1000;

export function SpanDetails(props: {
  topic: string;
  range: RangeHistory;
  span: SegmentSpan;
  onZoom: (from: number, to: number) => void;
}): ReactNode {
  const { topic, range, span } = props;
  const count = countSegments(span);
  const query = useQuery({
    queryKey: ["segments", topic, span.firstSegment, count],
    queryFn: async ({ signal }) => {
      const page = { pageSize: Math.min(maxListed, 2 * count) }; // some may be abandoned, and hold no data
      const { segments } = await admin.listSegments({ topic, firstSegment: span.firstSegment, page }, { signal });
      return segments.filter((s) => s.range === range.id && s.state !== Segment_State.ABANDONED).slice(0, count);
    },
  });
  const { startTime, endTime } = span;
  const zoomIn = count > 1 && startTime && endTime && (
    <button onClick={() => props.onZoom(timestampMs(startTime), timestampMs(endTime) + 1)}>
      <ZoomIn /> Zoom in
    </button>
  );
  const title = `${count > 1 ? plural(count, "segment") : "Segment"} of range ${range.seq} (keyspace ${formatSlice(range.slice)})`;
  return (
    <Card title={title} actions={zoomIn}>
      <Loaded query={query}>
        {(segments) =>
          count === 1 && segments[0] ? (
            <SegmentFacts segment={segments[0]} />
          ) : (
            <>
              <SegmentTable segments={segments} />
              {count > maxListed && (
                <p className="card-foot">Only the first {formatCount(segments.length)} are listed.</p>
              )}
            </>
          )
        }
      </Loaded>
    </Card>
  );
}

function SegmentFacts({ segment: s }: { segment: Segment }): ReactNode {
  return (
    <div aria-live="polite">
      <Facts
        rows={[
          ["Tier", <TierLabel segment={s} />],
          ["Replicas", <Replicas segment={s} />],
          ["Why it is still local", explainLocal(s)],
          [
            "Offsets",
            <>
              {formatCount(s.base)} to <Known value={s.end} format={formatCount} />
            </>,
          ],
          ["Size", s.bytes !== undefined && formatBytes(s.bytes)],
          ["Sealed", s.sealTime && `${formatTime(s.sealTime)} (${s.sealReason})`],
          ["Declared lost", s.lostFrom !== undefined && `from offset ${formatCount(s.lostFrom)}`],
          ["Object", s.object && <span className="mono">{visible(`${s.object.bucket} ${s.object.key}`)}</span>],
          ["ID", <span className="mono">{s.id}</span>],
        ]}
      />
    </div>
  );
}

function SegmentTable({ segments }: { segments: Segment[] }): ReactNode {
  return (
    <Table
      name="segments"
      rows={segments}
      rowId={(s) => s.id}
      empty={<Empty title="These segments have expired" />}
      columns={[
        { header: "Sealed", cell: (s) => s.sealTime && formatTime(s.sealTime) },
        { header: "Tier", cell: (s) => <TierLabel segment={s} /> },
        { header: "Replicas", cell: (s) => <Replicas segment={s} /> },
        { header: "Why it is still local", cell: explainLocal },
        { header: "First offset", numeric: true, cell: (s) => formatCount(s.base) },
        { header: "Size", numeric: true, cell: (s) => <Known value={s.bytes} format={formatBytes} /> },
      ]}
    />
  );
}

function explainLocal(s: Segment): string | undefined {
  if (s.state === Segment_State.OPEN) return "it is open, and only sealed segments are uploaded";
  if (s.replicas.length === 0) return undefined;
  return visible(s.waitsFor) || "its policy keeps it on the brokers";
}

function TierLabel({ segment: s }: { segment: Segment }): ReactNode {
  const stored = s.compacted ? "compacted" : s.replicas.length > 0 ? "uploaded" : "evicted";
  const tier: Tier = s.state === Segment_State.OPEN ? "open" : !s.object ? "local" : stored;
  return (
    <span className="row">
      <span className={`swatch tier-${tier}`} /> {tiers[tier]}
    </span>
  );
}

function Replicas({ segment: s }: { segment: Segment }): ReactNode {
  const brokers = useQuery({ ...clusterQuery, enabled: useCaller().can("VIEW_CLUSTER"), staleTime: 5000 }).data
    ?.brokers;
  const name = nameBrokers(brokers);
  if (s.replicas.length + s.incoming.length + s.copiesWanted === 0) return "None on brokers";
  return (
    <span className="row">
      {s.replicas.map((id, i) => {
        const offline = brokers?.find((b) => b.id === id)?.alive === false;
        const note = offline ? " (offline)" : i === 0 && s.state === Segment_State.OPEN ? " (primary)" : "";
        return (
          <Badge key={id} tone={offline ? "bad" : "neutral"}>
            {visible(name(id))}
            {note}
          </Badge>
        );
      })}
      {s.incoming.map((id) => (
        <Badge key={id} tone="warn">
          {visible(name(id))} (copying)
        </Badge>
      ))}
      {s.replicas.length < s.copiesWanted && <Badge tone="warn">{s.copiesWanted - s.replicas.length} missing</Badge>}
    </span>
  );
}
