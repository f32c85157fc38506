import type { Topic } from "@malachilog/client/v1/admin_pb";
import type { ReactNode } from "react";
import { useCaller } from "../api/caller";
import { compaction, fetcher, slow } from "../api/client";
import { visible } from "../lib/format";
import { useParam } from "../lib/location";
import { ActionForm } from "../ui/Dialog";
import { Checkbox, Facts, Notice, TextField } from "../ui/elements";
import { useLatestSchema } from "./encode";
import { exactKeyHint, isHexKey, parseExactKey } from "./filter";
import { resolveErasures } from "./keys";
import { producedEvent } from "./Produce";
import { UncheckedSchema } from "./SubjectField";

const headerWarning =
  "The broker is too old to put the key's schema ID in the tombstone's header, so consumers that deserialize keys " +
  "fail on it. Erase the key again after an upgrade.";

export function EraseKey({ topic: { name: topic, uid } }: { topic: Topic }): ReactNode {
  const caller = useCaller();
  const filtered = useParam("key"); // of the record list
  const keySchema = useLatestSchema(`${topic}-key`);
  const erase = async (typed: string, scans: boolean): Promise<ReactNode> => {
    const canRead = caller.can("read", topic);
    if (!canRead && keySchema.data && !isHexKey(typed)) {
      throw new Error("Finding a key that has a schema needs the grant to read. Enter the key's bytes in hex.");
    }
    const ids: bigint[] = [];
    let outOfReach: string[] = [];
    let isAbsent = true;
    const warnings = new Set<string>();
    const warn = (text: string): void => void warnings.add(text);
    const forms = canRead
      ? await resolveErasures(topic, typed, scans, warn)
      : [{ key: parseExactKey(typed), headers: [] }];
    for (const { key: value, headers } of forms) {
      const key = { form: { case: "data", value } } as const;
      // Expired records can still need the erasure, so a failed search is only a warning.
      const last = canRead
        ? await fetcher.readLast({ topic, filter: { key }, count: 1, maxValueBytes: 1 }).catch(() => undefined)
        : undefined;
      isAbsent &&= last?.records.length === 0 && !last.hasOlder;
      const keySchemaHeader = headers.at(-1)?.value;
      const started = await compaction.eraseKey({ topic, uid, key, keySchemaHeader }, slow);
      if (keySchemaHeader?.length && !started.hasKeySchemaHeader) warn(headerWarning);
      ids.push(started.erasureId);
      outOfReach = started.outOfReach;
    }
    dispatchEvent(new Event(producedEvent));
    return (
      <>
        <Notice tone="good">
          {ids.length === 1
            ? `Erasure ${ids.join()} has started. The Details tab shows when it is complete.`
            : `Erasures ${ids.join(", ")} have started, one for each encoding. The Details tab shows their progress.`}
        </Notice>
        {isAbsent && <Notice tone="warn">The topic had no record with this key. Check its spelling.</Notice>}
        {warnings.size > 0 && <Notice tone="warn">{[...warnings].join(" ")}</Notice>}
        <Facts rows={[["Copies can remain in", outOfReach.map((place) => <div key={place}>{visible(place)}</div>)]]} />
      </>
    );
  };
  return (
    <ActionForm
      submit="Erase key"
      confirm={topic}
      disabled={keySchema.isPending}
      action={(field) => erase(field("key"), field("scan") === "on")}
    >
      <p>
        This removes all records of a key from the brokers and the bucket, and cannot be undone. It leaves a tombstone,
        which holds the key until tombstone_retention removes it.
      </p>
      <TextField
        label="Key"
        name="key"
        required
        defaultValue={filtered.endsWith("*") ? "" : filtered}
        hint={exactKeyHint}
      />
      {!keySchema.data && caller.can("read", topic) && (
        <Checkbox label="Scan the whole topic for encodings with a schema" name="scan" />
      )}
      <UncheckedSchema error={keySchema.error} />
      {keySchema.data && <Notice>The key is erased in every encoding, unless you enter its bytes in hex.</Notice>}
    </ActionForm>
  );
}
