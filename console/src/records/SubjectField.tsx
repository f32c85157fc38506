import type { ReactNode } from "react";
import { describeError } from "../api/queries";
import { visible } from "../lib/format";
import { Notice, TextField } from "../ui/elements";

/** The control `keySubject` or `valueSubject` of a form. */
export function SubjectField({ part, initial }: { part: "Key" | "Value"; initial: string }): ReactNode {
  const hint = `Its latest schema encodes the ${part === "Key" ? "key, unless that is in hex" : "value"}.`;
  return (
    <TextField
      label={`${part} subject`}
      name={`${part.toLowerCase()}Subject`}
      defaultValue={initial}
      placeholder="none"
      hint={hint}
    />
  );
}

export function UncheckedSchema({ error }: { error: Error | null }): ReactNode {
  return (
    error && (
      <Notice tone="warn">The topic may have a schema, but the lookup failed: {visible(describeError(error))}</Notice>
    )
  );
}
