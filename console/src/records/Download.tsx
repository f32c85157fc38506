// Saves records as JSON Lines, and says what the file lacks.
import { useMutation } from "@tanstack/react-query";
import { type ReactNode, useEffect, useRef, useState } from "react";
import { download } from "../lib/download";
import { formatBytes, plural } from "../lib/format";
import { Notice } from "../ui/elements";
import { Failure } from "../ui/Loaded";
import { toJsonLine } from "./export";
import { Feed, type FeedState, type Query, type Row } from "./feed";
import { readStored } from "./read";

/** The browser holds the whole file until it is saved. */
const maxFileBytes = 256 << 20;

interface Saved {
  text: string;
  isComplete: boolean;
}

/** Returns the lines of some rows of a feed, oldest first. */
async function toLines({ topic, forwards }: Query, rows: readonly Row[], signal: AbortSignal): Promise<Blob> {
  return new Blob((await readStored(topic, forwards ? rows : rows.toReversed(), signal)).map(toJsonLine));
}

async function saveList(query: Query, state: FeedState, signal: AbortSignal): Promise<Saved> {
  download(`${query.topic}.jsonl`, [await toLines(query, state.rows, signal)]);
  const isComplete = state.complete && !state.skippedAhead && state.droppedOlder + state.droppedNewer === 0;
  const rest = isComplete ? "" : " The topic has more: malachi consume -o json reads them all.";
  return { text: `Saved the list of ${plural(state.rows.length, "record")}.${rest}`, isComplete };
}

/** Runs the search again to its end, because the list has only some matches. An abort saves a part. */
async function saveMatches(query: Query, signal: AbortSignal, onProgress: (count: number) => void): Promise<Saved> {
  const feed = new Feed(query, signal, () => undefined);
  const pages: Blob[] = [];
  let [count, bytes, shortfall] = [0, 0, ""];
  try {
    for await (const rows of feed.readAll()) {
      if (bytes > maxFileBytes) {
        shortfall = `a download ends at ${formatBytes(maxFileBytes)}`;
        break;
      }
      const page = await toLines(query, rows, signal);
      pages.push(page);
      bytes += page.size;
      count += rows.length;
      onProgress(count);
    }
  } catch (error) {
    if (!signal.aborted) throw error;
    shortfall = "the search was stopped";
  }
  const { undecoded, hasLoss, keyWarning = "" } = feed.state;
  if (undecoded > 0) shortfall ||= `${plural(undecoded, "record")} could not be decoded`;
  if (hasLoss) shortfall ||= "some records were declared lost";
  shortfall ||= keyWarning;
  download(`${query.topic}${shortfall && ".partial"}.jsonl`, query.forwards ? pages : pages.toReversed());
  const saved = `Saved ${plural(count, "record")}`;
  return shortfall
    ? { text: `${saved}, but the file may lack matches: ${shortfall}.`, isComplete: false }
    : { text: `${saved}: every match of this search.`, isComplete: true };
}

/** `start` is undefined while there is nothing to download, or a download runs. */
export function useDownload(query: Query, state: FeedState): { start: (() => void) | undefined; status: ReactNode } {
  const stop = useRef<AbortController>(undefined);
  const [count, setCount] = useState(0);
  const save = useMutation({
    mutationFn: (asked: Query) => {
      const { signal } = (stop.current = new AbortController());
      setCount(0);
      return asked.search ? saveMatches(asked, signal, setCount) : saveList(asked, state, signal);
    },
  });
  useEffect(() => () => stop.current?.abort(), []);
  const start = (): void => save.mutate(query);
  const status = (
    <>
      {save.isPending && save.variables.search && (
        <Notice>
          <span aria-live="off">The download has {plural(count, "record")} so far. </span>
          <button className="link" onClick={() => stop.current?.abort()}>
            Stop and save
          </button>
        </Notice>
      )}
      {save.error && <Failure error={save.error} onRetry={start} />}
      {save.data && save.variables.search === query.search && (
        <Notice tone={save.data.isComplete ? "good" : "warn"}>{save.data.text}</Notice>
      )}
    </>
  );
  return { start: state.rows.length > 0 && !save.isPending ? start : undefined, status };
}
