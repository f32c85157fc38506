/** React hooks. This entry point needs the optional peer dependency `react`. */
import { useCallback, useEffect, useRef, useState } from "react";
import type { Client } from "./client.js";
import { invalid } from "./errors.js";
import type { Feed, FeedOptions, FeedStatus } from "./feed.js";
import { copyBytes } from "./filter.js";
import type { ConsumerRecord } from "./types.js";

export type UseFeedOptions = Pick<FeedOptions, "key" | "keys" | "keyPrefix" | "last" | "decode" | "onGap">;

export interface UseFeedResult {
  /** In order per key. */
  records: readonly ConsumerRecord[];
  /** It is `connecting` until the first page has arrived. After `failed`, new options start again. */
  status: "connecting" | FeedStatus | "failed";
  /** Why the feed is reconnecting, or has failed. */
  error: unknown;
  /** Puts older records before the others, and returns their number: see {@link Feed.older}. */
  older: (count: number, key?: Uint8Array | string) => Promise<number>;
}

/** The state of one selection. It outlives the effect that fills it, so a later one can continue. */
interface View extends Omit<UseFeedResult, "older"> {
  client: Client;
  /** Identifies the options, apart from the members of `keys`. */
  source: string;
  cursor: string;
  /** Identifies the keys that the cursor has. */
  names?: string;
}

/**
 * Follows a feed while the component is mounted. If `keys` changes, the remaining keys keep their
 * records and continue. Any other change begins again. The client must stay the same between renders.
 */
export function useFeed(client: Client, topic: string, options: UseFeedOptions): UseFeedResult {
  const { key, keys, keyPrefix, last, decode } = options;
  const source = JSON.stringify([topic, nameKey(key), nameKey(keyPrefix), last, decode]);
  const names = JSON.stringify(keys?.map(nameKey) ?? null);
  const empty: View = { client, source, cursor: "", records: [], status: "connecting", error: undefined };
  const [view, setView] = useState(empty);
  const latest = useRef({ view, options, feed: undefined as Feed | undefined });
  const update = useCallback((change: Partial<View>) => {
    setView((latest.current.view = { ...latest.current.view, ...change }));
  }, []);
  useEffect(() => {
    latest.current.options = options;
  });

  useEffect(() => {
    const stop = new AbortController();
    const state = latest.current;
    const continues = state.view.client === client && state.view.source === source;
    update(continues ? { status: "connecting", error: undefined } : empty);
    const wanted = keys && new Set(keys.map(nameKey));
    // A key that returns later has no place in the cursor, so it must have no records either.
    if (wanted?.size === 0) update({ records: [], cursor: "", status: "connected" });

    async function read(): Promise<void> {
      const feed = client.feed(topic, {
        ...{ key, keys, keyPrefix, last, ...(decode && { decode }) },
        cursor: state.view.cursor,
        signal: stop.signal,
        ...(options.onGap && { onGap: (gap) => state.options.onGap?.(gap) }),
        onStatus(status, error) {
          // A feed that continues the same keys has no first page until there is news.
          if (status === "connected" && state.view.cursor !== "" && state.view.names === names) state.feed = feed;
          if (state.feed === feed || status === "reconnecting") update({ status, error });
        },
        onRefusedCursor: () => update({ records: [], cursor: "" }),
      });
      for await (const { records, cursor } of feed.pages()) {
        if (stop.signal.aborted) return;
        const isFirst = state.feed !== feed;
        state.feed = feed;
        if (!isFirst && records.length === 0) {
          state.view.cursor = cursor; // a heartbeat renders nothing
          continue;
        }
        // The removed keys leave the cursor with the first page, so their records go in that step.
        const kept = isFirst ? selectKeys(state.view.records, wanted) : state.view.records;
        update({ records: [...kept, ...records], cursor, names, status: "connected", error: undefined });
      }
    }
    if (wanted?.size !== 0) {
      read().catch((error: unknown) => {
        if (!stop.signal.aborted) update({ status: "failed", error });
      });
    }
    return () => {
      stop.abort();
      state.feed = undefined;
    };
  }, [client, source, names]);

  const older = useCallback(
    async (count: number, key?: Uint8Array | string) => {
      const state = latest.current;
      const { feed } = state;
      if (!feed) throw invalid("the feed has not begun yet: call older while the status is connected");
      let found = 0;
      // A feed that has continued from a cursor first goes back over the records that are shown.
      for (let isEnd = false; !isEnd && found < count;) {
        const wanted = count - found;
        const page = await feed.older(wanted, key);
        if (state.feed !== feed) break;
        // Each page is added at once, so neither a concurrent call nor a later failure can disturb the order.
        const shown = new Set(state.view.records.map(({ id }) => id));
        const added = page.filter(({ id }) => !shown.has(id));
        update({ records: [...added, ...state.view.records] });
        found += added.length;
        isEnd = page.length < wanted;
      }
      return found;
    },
    [update],
  );

  // Effects run after a render, which must not show the records of the previous options.
  const { records, status, error } = view.client === client && view.source === source ? view : empty;
  return { records, status, error, older };
}

function nameKey(key: Uint8Array | string | undefined): string | undefined {
  return key === undefined ? key : copyBytes("key", key).join();
}

function selectKeys(records: readonly ConsumerRecord[], names: Set<string | undefined> | undefined) {
  return names ? records.filter(({ key }) => names.has(nameKey(key))) : records;
}
