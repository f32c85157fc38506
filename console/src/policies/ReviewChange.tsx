import type { Policy, PolicyEffect, PreviewPolicyResponse, Reductions } from "@malachilog/client/v1/admin_pb";
import { useQuery, type UseQueryResult } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { admin, slow } from "../api/client";
import { formatBytes, formatCount, plural, visible } from "../lib/format";
import { ActionForm } from "../ui/Dialog";
import { Facts, Notice, Stat, Stats } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { Table } from "../ui/Table";
import { parseChange } from "./settings";

const effects = { deleted: "Deleted", uploaded: "Uploaded", evicted: "Evicted" };
type Effect = keyof typeof effects;
const kinds = Object.keys(effects) as Effect[];

function sum(topics: PolicyEffect[], kind: Effect, unit: "bytes" | "segments"): bigint {
  return topics.reduce((total, topic) => total + (topic[kind]?.[unit] ?? 0n), 0n);
}

function usePreview(name: string, edits: Record<string, string>): UseQueryResult<PreviewPolicyResponse> {
  return useQuery({
    queryKey: ["preview", name, edits],
    queryFn: ({ signal }) =>
      admin.previewPolicy({ name, ...parseChange(edits), confirmDeletion: true }, { signal, ...slow }),
    refetchInterval: false,
    gcTime: 0,
  });
}

/** Shows what a change would do to stored data, and applies it. */
export function ReviewChange({
  policy,
  edits,
  onApplied,
}: {
  policy: Policy;
  edits: Record<string, string>;
  onApplied: () => void;
}): ReactNode {
  const { name, version } = policy;
  const preview = usePreview(name, edits);
  const confirmDeletion = deletesRecords(preview.data);
  return (
    <ActionForm
      submit="Apply"
      confirm={confirmDeletion ? name : undefined}
      disabled={!preview.isSuccess}
      action={async () => {
        const confirmation = { confirmDeletion, previewed: preview.data?.digest ?? "" };
        await admin.updatePolicy({ name, expectVersion: version, ...parseChange(edits), ...confirmation }, slow);
        onApplied();
      }}
    >
      <Facts rows={Object.entries(edits).map(([setting, text]) => [setting, visible(text.trim()) || "inherit"])} />
      <Effects preview={preview} />
    </ActionForm>
  );
}

export function deletesRecords(preview: PreviewPolicyResponse | undefined): boolean {
  return Boolean(preview?.reductions?.count);
}

export function Warnings({ texts }: { texts: string[] }): ReactNode {
  return texts.map((text) => (
    <Notice key={text} tone="warn">
      {visible(text.charAt(0).toUpperCase() + text.slice(1))}
    </Notice>
  ));
}

function KeepLess({ reductions: { count, topics } }: { reductions: Reductions }): ReactNode {
  return (
    <>
      <p>
        {plural(count, "topic")} will keep fewer records
        {count > topics.length && `, including these ${topics.length}`}. Deleted records cannot be read again.
      </p>
      <Table
        name="reductions"
        rows={topics}
        rowId={(t) => t.topic}
        columns={[
          { header: "Topic", cell: (t) => t.topic + (t.deletionProtection ? " (protected)" : "") },
          { header: "Keeps now", cell: (t) => t.before },
          { header: "After the change", cell: (t) => t.after },
        ]}
      />
    </>
  );
}

function describeEstimate({ compaction: c }: PolicyEffect): string {
  if (!c) return "";
  if (!c.complete && c.sampledRecords === 0n) return "Unknown";
  return `${formatCount(c.supersededRecords)} of ${plural(c.sampledRecords, c.complete ? "record" : "sampled record")}`;
}

export function Effects({ preview }: { preview: UseQueryResult<PreviewPolicyResponse> }): ReactNode {
  return (
    <Loaded query={preview}>
      {({ topics, reductions, risks, warnings }) => (
        <>
          <Stats>
            {kinds.map((kind) => (
              <Stat key={kind} label={effects[kind]} note={plural(sum(topics, kind, "segments"), "segment")}>
                {formatBytes(sum(topics, kind, "bytes"))}
              </Stat>
            ))}
          </Stats>
          <Table
            name="effects"
            rows={topics}
            rowId={(t) => t.topic}
            empty={<p className="muted">No stored data is affected now.</p>}
            columns={[
              { header: "Topic", cell: (t) => t.topic },
              ...kinds.map((kind) => ({
                header: effects[kind],
                numeric: true,
                cell: (t: PolicyEffect) => formatBytes(sum([t], kind, "bytes")),
              })),
              ...(topics.some((t) => t.compaction)
                ? [{ header: "Deleted by compaction (estimate)", cell: describeEstimate }]
                : []),
            ]}
          />
          {reductions && reductions.count > 0 && <KeepLess reductions={reductions} />}
          <Warnings texts={[...new Set([...risks.map((risk) => risk.text), ...warnings])]} />
        </>
      )}
    </Loaded>
  );
}
