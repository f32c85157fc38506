import { Erasure_Marker, Erasure_State, type GetCompactionResponse } from "@malachilog/client/v1/compaction_pb";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { compaction } from "../api/client";
import { formatBytes, formatTime, visible } from "../lib/format";
import { Badge, Card, Facts } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";

/** Shows nothing for a topic that has neither compaction nor erasures. */
export function Compaction({ topic }: { topic: string }): ReactNode {
  const query = useQuery({
    queryKey: ["compaction", topic],
    queryFn: ({ signal }) => compaction.getCompaction({ topic }, { signal }),
  });
  if (!query.data?.enabled && !query.data?.lastPassTime && !query.data?.erasures.length) return null;
  return (
    <Loaded query={query}>
      {(status) => (
        <>
          <Card title="Compaction">
            <Facts
              rows={[
                ["Status", describeActivity(status)],
                ["Compacted", formatBytes(status.compactedBytes)],
                ["Sealed, not compacted", formatBytes(status.dirtyBytes)],
                ["Last pass", status.lastPassTime ? formatTime(status.lastPassTime) : "None"],
              ]}
            />
          </Card>
          {status.erasures.length > 0 && <Erasures status={status} />}
        </>
      )}
    </Loaded>
  );
}

function describeActivity({ progress, error, waitsFor, enabled, passRequested }: GetCompactionResponse): string {
  if (progress) return `A pass is ${(100n * progress.doneBytes) / (progress.totalBytes + 1n)}% done`;
  if (error) return `Retrying: ${visible(error)}`;
  if (waitsFor) return `Waiting: ${visible(waitsFor)}`;
  return !enabled ? "Off" : passRequested ? "A pass is requested" : "On";
}

function Erasures({ status }: { status: GetCompactionResponse }): ReactNode {
  return (
    <Card title="Erasures">
      <Table
        name="erasures"
        rows={status.erasures.toReversed()}
        rowId={(e) => String(e.id)}
        columns={[
          { header: "Erasure", cell: (e) => String(e.id) },
          {
            header: "State",
            cell: (e) => (
              <Badge tone={e.state === Erasure_State.COMPLETE ? "good" : "warn"}>
                {Erasure_State[e.state].toLowerCase()}
                {e.state === Erasure_State.FAILED && ": erase the key again"}
              </Badge>
            ),
          },
          { header: "Requested", cell: (e) => e.requestTime && formatTime(e.requestTime) },
          { header: "Completed", cell: (e) => e.completeTime && formatTime(e.completeTime) },
          { header: "Removed by its request", cell: (e) => e.removedRecords?.toString() },
          { header: "Marker", cell: (e) => Erasure_Marker[e.marker || Erasure_Marker.KEPT].toLowerCase() },
          { header: "Marker expires", cell: (e) => e.markerExpireTime && formatTime(e.markerExpireTime) },
        ]}
      />
      <Facts rows={[["Copies can remain in", status.outOfReach.map((place) => <div key={place}>{place}</div>)]]} />
    </Card>
  );
}
