// Takes erased records off the screen.
import { Erasure_State } from "@malachilog/client/v1/compaction_pb";
import { useQuery } from "@tanstack/react-query";
import { compaction } from "../api/client";
import { toHex } from "./payload";
import type { ShownRecord } from "./read";

/**
 * Returns a text that changes whenever the topic has lost records to an erasure, whoever has asked
 * for it. It stays empty for a caller who may not list the erasures.
 */
export function useErasureStamp(topic: string, mayList: boolean): string {
  const { data } = useQuery({
    queryKey: ["compaction", topic],
    queryFn: ({ signal }) => compaction.getCompaction({ topic }, { signal }),
    enabled: mayList,
  });
  const pending = [Erasure_State.SEARCHING, Erasure_State.REWRITING];
  const erased = data?.erasures.filter((e) => !pending.includes(e.state)) ?? [];
  // A failed erasure keeps its state while it removes the plain key's records.
  return erased.map((e) => `${String(e.id)} ${String(e.removedRecords)}`).join();
}

/** Leaves out the records that an erase marker in the list stands for. The list is newest first. */
export function dropErased<T extends ShownRecord>(records: T[]): T[] {
  if (!records.some((r) => r.eraseMarker)) return records;
  const erased = new Set<string>();
  return records.filter(({ key, partition, eraseMarker }) => {
    if (!key) return true;
    const place = `${partition} ${toHex(key)}`;
    if (eraseMarker) erased.add(place);
    return eraseMarker || !erased.has(place);
  });
}
