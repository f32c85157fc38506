import type { Topic } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { useCaller } from "../api/caller";
import { admin, slow } from "../api/client";
import { policiesQuery } from "../api/queries";
import { navigate } from "../lib/location";
import { parsePairs } from "../lib/pairs";
import { ActionForm } from "../ui/Dialog";
import { Checkbox, Field, TextField } from "../ui/elements";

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

export function CreateTopic(): ReactNode {
  const caller = useCaller();
  const policies = useQuery(policiesQuery).data?.map((p) => p.name) ?? [];
  const patterns = caller.can("manage", "*") ? undefined : caller.me.grants?.manage.join(", ");
  return (
    <ActionForm
      submit="Create"
      action={async (field) => {
        const name = field("name").trim();
        await admin.createTopic(
          {
            name,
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
      <RangesField initial={1} max={256} hint="Busy ranges split automatically, so 1 is a good start." />
      <Field label="Policy">
        {(control) => (
          <select name="policy" {...control}>
            {["default", ...policies.filter((p) => p !== "default" && caller.can("policy", p))].map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        )}
      </Field>
      <Field label="Labels" hint="One NAME=VALUE per line">
        {(control) => <textarea name="labels" rows={2} spellCheck={false} {...control} />}
      </Field>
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
      <p>A protected topic cannot be deleted. Retention still applies.</p>
    </ActionForm>
  );
}

export function DeleteTopic({ topic }: { topic: Topic }): ReactNode {
  return (
    <ActionForm
      submit="Delete topic"
      confirm={topic.name}
      action={async () => {
        await admin.deleteTopic({ name: topic.name, uid: topic.uid }, slow);
        navigate("/topics");
      }}
    >
      <p>This deletes all records and consumer groups of the topic, on the brokers and in the bucket.</p>
    </ActionForm>
  );
}
