import { MalachiError, Reason } from "@malachilog/client";
import type { Topic } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { useCaller } from "../api/caller";
import { admin, slow } from "../api/client";
import { navigate } from "../lib/location";
import { parsePairs } from "../lib/pairs";
import { deletesRecords, Effects, Warnings } from "../policies/ReviewChange";
import { ActionForm } from "../ui/Dialog";
import { Checkbox, Field, Notice, TextField } from "../ui/elements";

function RangesField({ initial, max, hint }: { initial: number; max: number; hint: string }): ReactNode {
  const counts = Array.from({ length: Math.log2(max) + 1 }, (_, i) => 2 ** i);
  return (
    <Field label="Ranges" hint={hint}>
      {(control) => (
        <select name="ranges" defaultValue={counts.find((n) => n >= initial)} {...control}>
          {counts.map((n) => (
            <option key={n}>{n}</option>
          ))}
        </select>
      )}
    </Field>
  );
}

function PolicyField({ current, onChange }: { current: string; onChange?: (name: string) => void }): ReactNode {
  const caller = useCaller();
  const names = new Set([current, "default", ...(caller.me.permissions?.policies ?? [])]);
  return (
    <Field label="Policy">
      {(control) => (
        <select name="policy" onChange={(event) => onChange?.(event.target.value)} {...control}>
          {[...names].map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
      )}
    </Field>
  );
}

function LabelsField({ initial = "" }: { initial?: string }): ReactNode {
  const rows = Math.min(12, initial.split("\n").length + 1);
  return (
    <Field label="Labels" hint="One NAME=VALUE per line">
      {(control) => <textarea name="labels" rows={rows} spellCheck={false} defaultValue={initial} {...control} />}
    </Field>
  );
}

export function CreateTopic(): ReactNode {
  const caller = useCaller({ topic: "*" });
  const patterns = caller.can("CREATE_TOPIC") ? undefined : caller.me.grants?.manage.join(", ");
  const [partitions, setPartitions] = useState("");
  return (
    <ActionForm
      submit="Create"
      action={async (field) => {
        const name = field("name").trim();
        const [kafkaPartitions, partitioner] = [Number(partitions), field("partitioner")];
        const compact = field("compact") !== "";
        await admin.createTopic(
          {
            name,
            kafkaPartitions,
            partitioner,
            overrides: compact ? { "cleanup.policy": "compact" } : {},
            initialRanges: Number(field("ranges")),
            policy: field("policy"),
            labels: Object.fromEntries(parsePairs(field("labels"))),
            deletionProtection: field("protect") !== "",
          },
          slow,
        );
        navigate(`/topics/${name}`);
      }}
    >
      <TextField
        label="Name"
        name="name"
        required
        hint={patterns ? `Must match ${patterns}` : "Letters, digits, . _ and -"}
      />
      <TextField
        label="Kafka partitions"
        type="number"
        min={1}
        max={2048}
        value={partitions}
        onChange={(e) => setPartitions(e.target.value)}
        hint="Kafka consumers need partitions. Leave this empty for an elastic topic."
      />
      {partitions === "" ? (
        <RangesField initial={1} max={256} hint="Busy ranges split automatically, so 1 is a good start." />
      ) : (
        <Field label="Partitioner" hint="Choose that of your Kafka producers, so that each key has one partition.">
          {(control) => (
            <select name="partitioner" {...control}>
              <option value="murmur2">murmur2, as in Java and franz-go</option>
              <option value="crc32">crc32, as in librdkafka</option>
              <option value="fnv1a">fnv1a, as in sarama</option>
              <option value="xxhash">xxhash, which fits no Kafka producer</option>
            </select>
          )}
        </Field>
      )}
      <PolicyField current="default" />
      <Checkbox label="Compact: keep each key's last record forever (needs a bucket)" name="compact" />
      <LabelsField />
      <Checkbox label="Protect from deletion" name="protect" />
    </ActionForm>
  );
}

export function ResizeTopic({ topic }: { topic: Topic }): ReactNode {
  return (
    <ActionForm
      submit="Resize"
      action={async (field) => {
        await admin.updateTopic({ name: topic.name, ranges: Number(field("ranges")) }, { timeoutMs: 600_000 });
      }}
    >
      <RangesField
        initial={topic.activeRanges}
        max={2048}
        hint="Ranges split and merge online. No data moves, and cursors stay valid."
      />
    </ActionForm>
  );
}

const maxUpdateAttempts = 10;

/**
 * Updates a topic, unless its policy or labels have changed since it was shown. Brokers raise its
 * version too, so that is read first, and a conflict is retried.
 */
async function updateIfUnchanged(shown: Topic, change: Parameters<typeof admin.updateTopic>[0]): Promise<void> {
  const describe = (t: Topic): string => JSON.stringify([t.uid, t.policy, Object.entries(t.labels).toSorted()]);
  for (let attempt = 1; ; attempt++) {
    const { topic } = await admin.describeTopic({ name: shown.name, page: { pageSize: 1 } }, slow);
    if (!topic || describe(topic) !== describe(shown)) {
      throw new Error("The topic was changed in the meantime. Close this dialog and start again.");
    }
    try {
      await admin.updateTopic({ ...change, expectMetaVersion: topic.metaVersion }, slow);
      return;
    } catch (error) {
      const isConflict = error instanceof MalachiError && error.reason === Reason.CONFLICT;
      if (!isConflict || attempt === maxUpdateAttempts) throw error;
    }
  }
}

/** Shows what another policy would do to the topic's data, and binds the topic to it. */
export function BindTopic({ topic }: { topic: Topic }): ReactNode {
  const [shown] = useState(topic);
  const { name, policy: current } = shown;
  const [policy, setPolicy] = useState(current);
  // Applying the current policy confirms a held change.
  const isChange = policy !== current || shown.heldUntilConfirmed || shown.holdEndTime !== undefined;
  const preview = useQuery({
    queryKey: ["binding", name, policy],
    queryFn: ({ signal }) =>
      admin.previewPolicy({ name: policy, topic: name, confirmDeletion: true }, { signal, ...slow }),
    enabled: isChange,
    refetchInterval: false,
    gcTime: 0,
  });
  const confirmDeletion = deletesRecords(preview.data);
  return (
    <ActionForm
      submit="Apply"
      confirm={confirmDeletion ? name : undefined}
      disabled={!preview.isSuccess}
      action={() => updateIfUnchanged(shown, { name, policy, confirmDeletion, previewed: preview.data?.digest ?? "" })}
    >
      <PolicyField current={current} onChange={setPolicy} />
      {isChange && <Effects preview={preview} />}
    </ActionForm>
  );
}

export function LabelTopic({ topic }: { topic: Topic }): ReactNode {
  const [shown] = useState(topic);
  const { name, labels } = shown;
  const pairs = Object.entries(labels).toSorted();
  const isEditable = pairs.every(
    ([key, value]) => key === key.trim() && !key.includes("=") && !/[\r\n]/.test(key + value),
  );
  return (
    <ActionForm
      submit="Save"
      disabled={!isEditable}
      action={async (field) => {
        const labels = Object.fromEntries(parsePairs(field("labels")));
        await updateIfUnchanged(shown, { name, labels: { labels } });
      }}
    >
      <LabelsField initial={pairs.map((pair) => pair.join("=")).join("\n")} />
      {!isEditable && (
        <Notice tone="warn">A label cannot be written as one NAME=VALUE line. Use the API instead.</Notice>
      )}
    </ActionForm>
  );
}

export function ProtectTopic({ topic }: { topic: Topic }): ReactNode {
  const [{ name, deletionProtection: isProtected }] = useState(topic); // a concurrent change must not reverse the action
  return (
    <ActionForm
      submit={isProtected ? "Remove protection" : "Protect"}
      confirm={isProtected ? name : undefined}
      action={async () => {
        await admin.updateTopic({ name, deletionProtection: !isProtected }, slow);
      }}
    >
      <p>
        A protected topic cannot be deleted. Retention still applies, but an unconfirmed change that makes it keep less
        is held for a day.
      </p>
    </ActionForm>
  );
}

export function DeleteTopic({ topic }: { topic: Topic }): ReactNode {
  const { name, uid } = topic;
  const preview = useQuery({
    queryKey: ["deletion preview", uid],
    queryFn: ({ signal }) => admin.previewTopic({ update: { name, uid }, deletion: true }, { signal, ...slow }),
    refetchInterval: false,
    gcTime: 0,
  });
  // Without a preview, the broker refuses a risky deletion, and the dialog then previews it again.
  const risks = preview.data?.risks ?? [];
  return (
    <ActionForm
      submit="Delete topic"
      confirm={name}
      action={async (field) => {
        const accept = risks.map((risk) => risk.accept).filter((word) => field(word) !== "");
        await admin.deleteTopic({ name, uid, accept }, slow);
        navigate("/topics");
      }}
    >
      <p>
        This deletes all records and consumer groups of the topic. If it is tiered, it is first flushed for up to five
        seconds, and an admin can undelete it while it is listed as recently deleted.
      </p>
      <Warnings texts={risks.map((risk) => risk.text)} />
      {risks.map(({ accept }) => (
        <Checkbox key={accept} label={`Accept ${accept}, and delete the topic anyway`} name={accept} />
      ))}
    </ActionForm>
  );
}
