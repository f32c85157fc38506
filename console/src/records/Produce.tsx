import { type ConsumerRecord, Producer, type ProducerRecord } from "@malachilog/client";
import type { Topic } from "@malachilog/client/v1/admin_pb";
import { type ReactNode, useState } from "react";
import { createReportingClient } from "../api/client";
import { parsePairs } from "../lib/pairs";
import { ActionForm } from "../ui/Dialog";
import { Checkbox, Field, Notice, TextField } from "../ui/elements";
import { exactKeyHint, parseExactKey } from "./filter";

/** Dispatched on the window when this page has stored a record. */
export const producedEvent = "malachi-produced";

/** Stores a record, and returns the confirmation. */
async function produce(topic: string, record: ProducerRecord): Promise<ReactNode> {
  let warning: string | undefined;
  const producer = new Producer(
    createReportingClient((text) => (warning = text)),
    topic,
  );
  await producer.enqueue(record);
  await producer.close({ signal: AbortSignal.timeout(20_000) });
  dispatchEvent(new Event(producedEvent));
  return (
    <>
      <Notice tone="good">The record was stored in {topic}.</Notice>
      {warning && <Notice tone="warn">Warning: {warning}</Notice>}
    </>
  );
}

export function ProduceAgain({ topic, record }: { topic: string; record: ConsumerRecord }): ReactNode {
  const { key, value, headers, tombstone, partition } = record;
  const [target, setTarget] = useState(topic);
  // The number of a partition means nothing in another topic, so there the user must enter it.
  const kept = target.trim() === topic ? partition : undefined;
  return (
    <ActionForm
      submit="Produce"
      action={(field) => {
        const named = partition === undefined ? "" : field("partition").trim();
        const toPartition = named === "" ? undefined : Number(named);
        return produce(field("topic").trim(), { key, value, headers, tombstone, toPartition });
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

export function Produce({ topic: { name, kafkaPartitions } }: { topic: Topic }): ReactNode {
  const [tombstone, setTombstone] = useState(false);
  return (
    <ActionForm
      submit="Produce"
      confirm={tombstone ? name : undefined}
      action={(field) => {
        const headers = parsePairs(field("headers")).map(([key, value]) => ({ key, value }));
        const key = tombstone ? parseExactKey(field("key")) : field("key") || undefined;
        const toPartition = field("partition") === "" ? undefined : Number(field("partition"));
        return produce(name, { key, value: field("value"), headers, tombstone, toPartition });
      }}
    >
      <TextField
        label="Key"
        name="key"
        required={tombstone}
        hint={tombstone ? exactKeyHint : "Optional. Records with the same key keep their order."}
      />
      <Field label="Value" hint={tombstone ? "A tombstone has no value." : "Stored exactly as typed, in UTF-8"}>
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
      <Checkbox
        label="Tombstone, which marks a deletion"
        checked={tombstone}
        onChange={(e) => setTombstone(e.target.checked)}
      />
    </ActionForm>
  );
}
