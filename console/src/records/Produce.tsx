import type { ProducerRecord } from "@malachilog/client";
import type { Topic } from "@malachilog/client/v1/admin_pb";
import { type ReactNode, useState } from "react";
import { parsePairs } from "../lib/pairs";
import { ActionForm } from "../ui/Dialog";
import { Checkbox, Field, Notice, TextField } from "../ui/elements";
import { encodeJson, encodeKey, useLatestSchema } from "./encode";
import { exactKeyHint } from "./filter";
import { resolveTombstones } from "./keys";
import type { StoredRecord } from "./read";
import { SubjectField, UncheckedSchema } from "./SubjectField";
import { type Build, Submitter } from "./submit";

/** Dispatched on the window when this page has stored a record. */
export const producedEvent = "malachi-produced";

/** Stores records, and returns the confirmation. */
async function produce(submitter: Submitter, topic: string, typed: unknown[], build: Build): Promise<ReactNode> {
  const { count, warning } = await submitter.store(topic, typed, build);
  dispatchEvent(new Event(producedEvent));
  return (
    <>
      <Notice tone="good">
        {count === 1 ? "The record was" : `${count} records were`} stored in {topic}.
      </Notice>
      {warning && <Notice tone="warn">Warning: {warning}</Notice>}
    </>
  );
}

export function ProduceAgain(props: { topic: string; isMirror: boolean; record: StoredRecord }): ReactNode {
  const { topic, isMirror, record } = props;
  const { key, value, headers, tombstone, partition } = record;
  const [target, setTarget] = useState(isMirror ? "" : topic);
  const [submitter] = useState(() => new Submitter());
  // The number of a partition means nothing in another topic, so there the user must enter it.
  const kept = target.trim() === topic ? partition : undefined;
  return (
    <ActionForm
      submit="Produce"
      action={(field) => {
        const named = partition === undefined ? "" : field("partition").trim();
        const toPartition = named === "" ? undefined : Number(named);
        const build = () => [{ key, value, headers, tombstone, toPartition }];
        return produce(submitter, field("topic").trim(), [toPartition], build);
      }}
    >
      <p>This appends a record with exactly the same key, value and headers, and a new time and ID.</p>
      {tombstone && key && (
        <Notice tone="warn">It is a tombstone, so it marks the key as deleted in that topic.</Notice>
      )}
      <TextField
        label="Topic"
        name="topic"
        value={target}
        onChange={(e) => setTarget(e.target.value)}
        hint={isMirror ? `${topic} is a read-only mirror, so name another topic.` : undefined}
        required
        autoFocus
      />
      {partition !== undefined && (
        <TextField
          key={kept}
          label="Kafka partition"
          name="partition"
          defaultValue={kept}
          hint={`The record is in partition ${partition}. If this is empty, the topic's partitioner chooses.`}
        />
      )}
    </ActionForm>
  );
}

const fieldNames = [
  "key",
  "keySubject",
  "keyType",
  "value",
  "valueSubject",
  "message",
  "headers",
  "partition",
] as const;
type FieldName = (typeof fieldNames)[number];

/** Returns the form's record, or a tombstone for each encoding of its key. Text without a subject stays as typed. */
async function buildRecords(
  topic: string,
  field: (name: FieldName) => string,
  tombstone: boolean,
): Promise<ProducerRecord[]> {
  const [key, keySubject, value, valueSubject] = [
    field("key"),
    field("keySubject"),
    field("value"),
    field("valueSubject"),
  ];
  const headers = parsePairs(field("headers")).map(([key, value]) => ({ key, value }));
  const toPartition = field("partition") === "" ? undefined : Number(field("partition"));
  const record = { value, headers, tombstone, toPartition };
  if (tombstone) {
    const forms = await resolveTombstones(topic, key, field("keyType").trim());
    return forms.map((form) => ({ ...record, key: form.key, headers: [...headers, ...form.headers] }));
  }
  return [
    {
      ...record,
      key: key && keySubject ? await encodeKey(keySubject, key) : key || undefined,
      value: valueSubject ? (await encodeJson("value", valueSubject, value, field("message").trim())).data : value,
    },
  ];
}

export function Produce({ topic: { name, kafkaPartitions } }: { topic: Topic }): ReactNode {
  const [tombstone, setTombstone] = useState(false);
  const [submitter] = useState(() => new Submitter());
  const [keySchema, valueSchema] = [useLatestSchema(`${name}-key`), useLatestSchema(`${name}-value`)];
  const [chosen, setChosen] = useState<boolean>();
  const encodes = chosen ?? Boolean(keySchema.data ?? valueSchema.data);
  const isPending = keySchema.isPending || valueSchema.isPending;
  const valueHint = encodes ? "JSON, if it has a subject" : "Stored exactly as typed, in UTF-8";
  return (
    <ActionForm
      submit="Produce"
      confirm={tombstone ? name : undefined}
      disabled={isPending}
      action={(field) =>
        produce(submitter, name, [tombstone, ...fieldNames.map(field)], () => buildRecords(name, field, tombstone))
      }
    >
      <TextField
        label="Key"
        name="key"
        required={tombstone}
        hint={tombstone ? exactKeyHint : "Optional. Records with the same key keep their order."}
      />
      <Field label="Value" hint={tombstone ? "A tombstone has no value." : valueHint}>
        {(control) => <textarea name="value" rows={7} spellCheck={false} disabled={tombstone} {...control} />}
      </Field>
      <Field label="Headers" hint="One NAME=VALUE per line">
        {(control) => <textarea name="headers" rows={2} spellCheck={false} {...control} />}
      </Field>
      {kafkaPartitions > 0 && (
        <TextField
          label="Kafka partition"
          name="partition"
          type="number"
          min={0}
          max={kafkaPartitions - 1}
          hint={tombstone ? "By default, each one that holds the key" : "By default, the topic's partitioner chooses."}
        />
      )}
      {tombstone ? (
        <TextField
          label="Record or message"
          name="keyType"
          hint="The full name (key_type), if several types have this key"
        />
      ) : (
        <>
          <UncheckedSchema error={keySchema.error ?? valueSchema.error} />
          <Checkbox label="Encode JSON with a schema" checked={encodes} onChange={(e) => setChosen(e.target.checked)} />
        </>
      )}
      {encodes && !tombstone && !isPending && (
        <div className="columns">
          <SubjectField part="Key" initial={keySchema.data ? `${name}-key` : ""} />
          <SubjectField part="Value" initial={valueSchema.data ? `${name}-value` : ""} />
          {(valueSchema.data?.type ?? "PROTOBUF") === "PROTOBUF" && (
            <TextField label="Protobuf message" name="message" hint="The value's full name; by default, the first" />
          )}
        </div>
      )}
      <Checkbox
        label="Tombstone, which marks a deletion"
        checked={tombstone}
        onChange={(e) => setTombstone(e.target.checked)}
      />
    </ActionForm>
  );
}
