import { Producer } from "@malachilog/client";
import type { ReactNode } from "react";
import { patientClient } from "../api/client";
import { parsePairs } from "../lib/pairs";
import { ActionForm } from "../ui/Dialog";
import { Field, TextField } from "../ui/elements";

/** Dispatched on the window when this page has stored a record. */
export const producedEvent = "malachi-produced";

export function Produce({ topic }: { topic: string }): ReactNode {
  return (
    <ActionForm
      submit="Produce"
      action={async (field) => {
        const headers = parsePairs(field("headers")).map(([key, value]) => ({ key, value }));
        const producer = new Producer(patientClient, topic);
        await producer.enqueue({ key: field("key") || undefined, value: field("value"), headers });
        await producer.close({ signal: AbortSignal.timeout(20_000) });
        dispatchEvent(new Event(producedEvent));
      }}
    >
      <TextField label="Key" name="key" hint="Optional. Records with the same key keep their order." />
      <Field label="Value" hint="Stored exactly as typed, in UTF-8">
        {(control) => <textarea name="value" rows={7} spellCheck={false} {...control} />}
      </Field>
      <Field label="Headers" hint="One NAME=VALUE per line">
        {(control) => <textarea name="headers" rows={2} spellCheck={false} {...control} />}
      </Field>
    </ActionForm>
  );
}
