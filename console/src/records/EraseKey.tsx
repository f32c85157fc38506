import type { Topic } from "@malachilog/client/v1/admin_pb";
import type { ReactNode } from "react";
import { useCaller } from "../api/caller";
import { compaction, fetcher, slow } from "../api/client";
import { visible } from "../lib/format";
import { useParam } from "../lib/location";
import { ActionForm } from "../ui/Dialog";
import { Facts, Notice, TextField } from "../ui/elements";
import { encodeKey, useLatestSchema } from "./encode";
import { exactKeyHint } from "./filter";
import { producedEvent } from "./Produce";
import { SubjectField, UncheckedSchema } from "./SubjectField";

export function EraseKey({ topic: { name: topic, uid } }: { topic: Topic }): ReactNode {
  const caller = useCaller();
  const filtered = useParam("key"); // of the record list
  const keySchema = useLatestSchema(`${topic}-key`);
  const erase = async (typed: string, subject: string): Promise<ReactNode> => {
    const key = { form: { case: "data", value: await encodeKey(subject, typed) } } as const;
    // Expired records can still need the erasure, so a failed search is only a warning.
    const last = caller.can("read", topic)
      ? await fetcher.readLast({ topic, filter: { key }, count: 1, maxValueBytes: 1 }).catch(() => undefined)
      : undefined;
    const { erasureId, outOfReach } = await compaction.eraseKey({ topic, uid, key }, slow);
    dispatchEvent(new Event(producedEvent));
    return (
      <>
        <Notice tone="good">Erasure {String(erasureId)} has started. The Details tab shows when it is complete.</Notice>
        {last?.records.length === 0 && !last.hasOlder && (
          <Notice tone="warn">The topic had no record with this key. Check its spelling.</Notice>
        )}
        <Facts rows={[["Copies can remain in", outOfReach.map((place) => <div key={place}>{visible(place)}</div>)]]} />
      </>
    );
  };
  return (
    <ActionForm
      submit="Erase key"
      confirm={topic}
      disabled={keySchema.isPending}
      action={(field) => erase(field("key"), field("keySubject"))}
    >
      <p>
        This removes all records of a key from the brokers and the bucket, and cannot be undone. It leaves a tombstone,
        which holds the key.
      </p>
      <TextField
        label="Key"
        name="key"
        required
        defaultValue={filtered.endsWith("*") ? "" : filtered}
        hint={exactKeyHint}
      />
      <UncheckedSchema error={keySchema.error} />
      {keySchema.data && (
        <>
          <SubjectField part="Key" initial={`${topic}-key`} />
          <Notice tone="warn">
            A key that was written with another version of its schema has other bytes. Erase each of those in hex, as
            its record shows it.
          </Notice>
        </>
      )}
    </ActionForm>
  );
}
