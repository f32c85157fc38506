// Whether a topic refuses records that fit no schema. The topic's overrides replace its policy.
import type { Topic } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { useCaller } from "../api/caller";
import { admin, slow } from "../api/client";
import { policiesQuery } from "../api/queries";
import { ActionForm } from "../ui/Dialog";
import { Field } from "../ui/elements";

const parts = [
  { label: "Keys", suffix: "key", setting: "validateKeys", override: "confluent.key.schema.validation" },
  { label: "Values", suffix: "value", setting: "validateValues", override: "confluent.value.schema.validation" },
] as const;

export function isValidationOverride(name: string): boolean {
  return parts.some((part) => part.override === name);
}

export function Validation({ topic }: { topic: Topic }): ReactNode {
  const policies = useQuery({ ...policiesQuery, enabled: useCaller().can("SEE_POLICIES") });
  const inherited = policies.data?.find((p) => p.name === topic.policy)?.effective;
  return parts.map(({ label, setting, override }) => {
    const own = topic.overrides[override];
    const fromPolicy = inherited ? `${inherited[setting] ? "on" : "off"}, from the policy` : "as in the policy";
    return (
      <div key={label}>
        {label}: {own ? (own === "true" ? "on" : "off") : fromPolicy}
      </div>
    );
  });
}

export function ValidateTopic({ topic }: { topic: Topic }): ReactNode {
  const [{ name, overrides: shown }] = useState(topic);
  const current = (override: string): string => shown[override] ?? "inherit";
  return (
    <ActionForm
      submit="Save"
      action={async (field) => {
        const changed = parts.filter(({ override }) => field(override) !== current(override));
        if (changed.length === 0) return;
        const overrides = Object.fromEntries(changed.map(({ override }) => [override, field(override)]));
        await admin.updateTopic({ name, overrides }, slow);
      }}
    >
      <p>Validation refuses new records that fit no schema of their subject. Stored records are not checked.</p>
      {parts.map(({ label, suffix, override }) => (
        <Field key={label} label={label} hint={`The subject is ${name}-${suffix}.`}>
          {(control) => (
            <select name={override} defaultValue={current(override)} {...control}>
              <option value="inherit">as in the policy</option>
              <option value="true">on</option>
              <option value="false">off</option>
            </select>
          )}
        </Field>
      ))}
    </ActionForm>
  );
}
