import { base64Encode } from "@bufbuild/protobuf/wire";
import { decodeText } from "./payload";
import type { StoredRecord } from "./read";

function toPayload(bytes: Uint8Array): { text: string } | { data: string } {
  const text = decodeText(bytes);
  return text === undefined ? { data: base64Encode(bytes) } : { text };
}

/** Formats a record as `malachi consume -o json` does, so `malachi produce --input json` can read it. */
export function toJsonLine({ key, value, headers, time, tombstone, partition, offset }: StoredRecord): string {
  const line = {
    key: key && toPayload(key),
    value: tombstone ? undefined : toPayload(value),
    headers:
      headers.length > 0 ? headers.map((h) => ({ key: h.key, value: toPayload(h.value), null: h.null })) : undefined,
    time: time.toISOString(),
    ...(tombstone && { tombstone }),
    partition,
    offset: offset?.toString(),
  };
  return `${JSON.stringify(line)}\n`;
}
