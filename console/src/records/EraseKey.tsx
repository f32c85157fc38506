import type { Topic } from "@malachilog/client/v1/admin_pb";
import type { EraseKeyResponse } from "@malachilog/client/v1/compaction_pb";
import type { ReactNode } from "react";
import { compaction, slow } from "../api/client";
import { visible } from "../lib/format";
import { useParam } from "../lib/location";
import { parseDuration } from "../lib/units";
import { Warnings } from "../policies/ReviewChange";
import { ActionForm, type Fields } from "../ui/Dialog";
import { Facts, Notice, TextField } from "../ui/elements";
import { exactKeyHint, isHexKey, parseExactKey } from "./filter";
import { scanning } from "./keys";
import { producedEvent } from "./Produce";

async function startErasure(topic: string, uid: string, field: Fields): Promise<EraseKeyResponse> {
  const key = { form: { case: "data", value: parseExactKey(field("key")) } } as const;
  const markerRetention = field("retention") ? { seconds: parseDuration(field("retention")) / 10n ** 9n } : undefined;
  const request = { topic, uid, markerRetention };
  if (!isHexKey(field("key"))) {
    const search = { decodedKey: key, keyType: field("type").trim() };
    return compaction.eraseKey({ ...request, ...search }, scanning);
  }
  const { forms, warnings } = await compaction.eraseKey({ ...request, key, dryRun: true }, slow);
  const keySchemaHeader = forms[0]?.keySchemaHeader ?? new Uint8Array();
  return { ...(await compaction.eraseKey({ ...request, key, keySchemaHeader }, slow)), warnings };
}

export function EraseKey({ topic: { name: topic, uid } }: { topic: Topic }): ReactNode {
  const filtered = useParam("key"); // of the record list
  const erase = async (field: Fields): Promise<ReactNode> => {
    const { erasureId, forms, warnings, outOfReach } = await startErasure(topic, uid, field);
    dispatchEvent(new Event(producedEvent));
    return (
      <>
        <Notice tone="good">
          Erasure {String(erasureId)} has started{forms.length > 1 && `, for ${forms.length} encodings`}. The Details
          tab shows when it is complete.
        </Notice>
        <Warnings texts={warnings.map((w) => w.text)} />
        <Facts rows={[["Copies can remain in", outOfReach.map((place) => <div key={place}>{visible(place)}</div>)]]} />
      </>
    );
  };
  return (
    <ActionForm submit="Erase key" confirm={topic} action={erase}>
      <p>
        This removes all records of a key from the brokers and the bucket, and cannot be undone. It leaves a tombstone,
        which holds the key until it expires. A key with a schema is erased in every encoding, unless you enter its
        bytes in hex.
      </p>
      <TextField
        label="Key"
        name="key"
        required
        defaultValue={filtered.endsWith("*") ? "" : filtered}
        hint={exactKeyHint}
      />
      <TextField
        label="Record or message"
        name="type"
        hint="The full name (key_type), if several types have this key"
      />
      <TextField
        label="Marker retention"
        name="retention"
        hint="Such as 3d. By default, the policy's tombstone_retention, or else a week."
      />
    </ActionForm>
  );
}
