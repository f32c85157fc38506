import { useMutation } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { visible } from "../lib/format";
import { navigate } from "../lib/location";
import { subjectPath } from "../lib/paths";
import { ActionForm } from "../ui/Dialog";
import { Field, Notice, TextField } from "../ui/elements";
import { Failure } from "../ui/Loaded";
import { checkDraft, type Draft, registerDraft, type Version } from "./registry";
import { typeNames } from "./Schema";
import { parseReferences, printReferences, printSchema } from "./text";

/** Adds a version to a subject, which the user names if it is not given. */
export function Register({ subject, latest }: { subject?: string; latest?: Version }): ReactNode {
  const [form, setForm] = useState(() => ({
    subject: subject ?? "",
    type: latest?.schemaType ?? "AVRO",
    schema: printSchema(latest?.schema ?? ""),
    references: printReferences(latest?.references).join("\n"),
  }));
  const name = subject ?? form.subject.trim();
  const draft = (): Draft => ({
    schemaType: form.type,
    schema: form.schema,
    references: parseReferences(form.references),
  });
  const check = useMutation({ mutationFn: () => checkDraft(name, draft()) });
  const bind = (field: keyof typeof form) => ({
    value: form[field],
    onChange: (event: { target: { value: string } }) => {
      setForm({ ...form, [field]: event.target.value });
      check.reset(); // its verdict was for another text
    },
  });
  return (
    <ActionForm
      submit="Register"
      action={async () => {
        check.reset();
        const { version } = await registerDraft(name, draft());
        navigate(subjectPath(name, version));
      }}
    >
      {subject === undefined && (
        <TextField
          label="Subject"
          required
          hint="TOPIC-value or TOPIC-key for the records of a topic"
          {...bind("subject")}
        />
      )}
      <Field label="Type">
        {(control) => (
          <select {...bind("type")} {...control}>
            {Object.entries(typeNames).map(([type, label]) => (
              <option key={type} value={type}>
                {label}
              </option>
            ))}
          </select>
        )}
      </Field>
      <Field label="Schema">
        {(control) => <textarea rows={14} required spellCheck={false} {...bind("schema")} {...control} />}
      </Field>
      <Field label="References" hint="One NAME=SUBJECT@VERSION per line">
        {(control) => <textarea rows={2} spellCheck={false} {...bind("references")} {...control} />}
      </Field>
      <div className="row">
        <button type="button" disabled={!name || !form.schema || check.isPending} onClick={() => check.mutate()}>
          Check compatibility
        </button>
      </div>
      {check.error && <Failure error={check.error} />}
      {check.data && (
        <Notice tone={check.data.is_compatible ? "good" : "bad"}>
          The schema is {check.data.is_compatible ? "compatible" : "not compatible"}.
          {check.data.messages?.map((message) => (
            <div key={message}>{visible(message)}</div>
          ))}
        </Notice>
      )}
    </ActionForm>
  );
}
