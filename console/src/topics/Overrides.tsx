// A topic's own settings, by their names in Kafka. The broker checks them.
import type { DescribeTopicResponse, KafkaSetting, Topic } from "@malachilog/client/v1/admin_pb";
import { type ReactNode, useState } from "react";
import { useCaller } from "../api/caller";
import { compareNaturally, formatAge, formatBytes, visible } from "../lib/format";
import { Dialog } from "../ui/Dialog";
import { Badge, Card, Checkbox, Empty, Facts, TextField } from "../ui/elements";
import { Table } from "../ui/Table";
import { ChangeForm } from "./ChangeForm";
import { isValidationOverride } from "./Validation";

type Setting = Pick<KafkaSetting, "name" | "value" | "overridden" | "inert">;

/** Overrides that Kafka's tools do not see as settings. */
const [declaredReplicas, cleanupSpelling] = ["replication.factor", "cleanup.policy.text"];

/** The overrides that replace a policy's setting. The broker lists their values only for a partitioned topic. */
const policyOverrides = {
  "cleanup.policy": "delete, compact, or compact,delete",
  "retention.ms": "Such as 7d, or -1 for no limit",
  "retention.bytes": "Such as 10GiB, or -1 for no limit",
  "delete.retention.ms": "How long compaction keeps tombstones, such as 1d",
  "max.message.bytes": "Bytes, such as 4194304",
  "key.index": "true or false",
} as Partial<Record<string, string>>;

/** Returns a number of milliseconds or bytes in a unit for people, or "". */
function explainValue(name: string, value: string): string {
  if (!/\.(ms|bytes)$/.test(name)) return "";
  if (value === "-1" || value === "9223372036854775807") return "unlimited";
  if (!/^[1-9]\d{3,18}$/.test(value)) return "";
  return name.endsWith(".ms") ? formatAge(BigInt(value)) : formatBytes(BigInt(value));
}

/** Adds what the broker has not listed: Malachi's own settings, or all of them if the topic is elastic. */
function listSettings(topic: Topic, listed: Setting[], canChange: boolean): Setting[] {
  // The broker hides the overrides from some callers, who must not be told that none is set.
  const offered = canChange ? Object.keys(policyOverrides) : [];
  const hidden = new Set([declaredReplicas, cleanupSpelling, ...listed.map((s) => s.name)]);
  const others = [...new Set([...Object.keys(topic.overrides), ...offered])]
    .filter((name) => !hidden.has(name) && !isValidationOverride(name)) // "General" has those
    .map((name) => ({ name, value: topic.overrides[name] ?? "", overridden: name in topic.overrides, inert: false }));
  return [...listed, ...others].toSorted((a, b) => compareNaturally(a.name, b.name));
}

function describeValue(topic: Topic, { name, value, overridden }: Setting): ReactNode {
  if (!value && !overridden && !topic.kafkaPartitions) return <span className="muted">as in the policy</span>;
  return (
    <>
      <span className="mono">{visible(value)}</span> <small>{explainValue(name, value)}</small>
    </>
  );
}

function describeSource({ overridden, inert }: Setting): ReactNode {
  if (!overridden) return <span className="muted">policy or default</span>;
  return inert ? <Badge tone="warn">topic, without effect</Badge> : <Badge>topic</Badge>;
}

export function Overrides({ described: { topic, kafka } }: { described: DescribeTopicResponse }): ReactNode {
  const caller = useCaller({ topic: topic?.name });
  // The dialog belongs to the page, so that it can show a result after its row is gone.
  const [open, setOpen] = useState<{ setting?: Setting }>();
  if (!topic) return null;
  const canChange = caller.can("CHANGE_OVERRIDES");
  const declared = topic.overrides[declaredReplicas];
  const change = (setting: Setting): ReactNode => (
    <button className="link" aria-label={`Change ${setting.name}`} onClick={() => setOpen({ setting })}>
      Change
    </button>
  );
  return (
    <>
      <Card
        title={topic.kafkaPartitions ? "Kafka settings" : "Overrides of the policy"}
        actions={canChange && <button onClick={() => setOpen({})}>Add setting</button>}
      >
        <Table
          name="settings"
          rows={listSettings(topic, kafka?.settings ?? [], canChange)}
          empty={<Empty title="No settings that you may see" />}
          rowId={(s) => s.name}
          columns={[
            { header: "Setting", cell: (s) => <span className="mono">{s.name}</span> },
            { header: "Value", cell: (s) => describeValue(topic, s) },
            { header: "Source", cell: describeSource },
            ...(canChange ? [{ header: "Actions", cell: change }] : []),
          ]}
        />
      </Card>
      {kafka && kafka.replicas > 0 && (
        <Card title="Effect">
          <Facts
            rows={[
              ["Replicas", `${kafka.replicas}, from the policy ${topic.policy}`],
              ["Declared replicas", declared && `${declared}, which changes only what Kafka's Metadata lists`],
            ]}
          />
        </Card>
      )}
      {open && (
        <Dialog title={open.setting ? `Change ${open.setting.name}` : "Add setting"} onClose={() => setOpen(undefined)}>
          <ChangeSetting topic={topic} setting={open.setting} />
        </Dialog>
      )}
    </>
  );
}

/** Changes one setting, and so cannot undo a concurrent change of another. */
function ChangeSetting({ topic, setting }: { topic: Topic; setting: Setting | undefined }): ReactNode {
  const [typedName, setName] = useState(setting?.name ?? "");
  const [typedValue, setValue] = useState(setting?.value ?? "");
  const [inherits, setInherits] = useState(false);
  const [name, value] = [typedName.trim(), typedValue.trim()];
  const update = { name: topic.name, uid: topic.uid, overrides: { [name]: inherits ? "inherit" : value } };
  return (
    <ChangeForm submit="Save" update={name && (value || inherits) ? update : undefined}>
      {!setting && (
        <TextField
          label="Setting"
          required
          value={typedName}
          onChange={(e) => setName(e.target.value)}
          hint="Its name in Kafka or in a policy, such as segment.ms or retention_max_age"
        />
      )}
      <TextField
        label="Value"
        required
        disabled={inherits}
        value={typedValue}
        onChange={(e) => setValue(e.target.value)}
        hint={explainValue(name, value) || policyOverrides[name]}
      />
      {setting?.overridden && (
        <Checkbox
          label="Use the policy or the default"
          checked={inherits}
          onChange={(e) => setInherits(e.target.checked)}
        />
      )}
    </ChangeForm>
  );
}
