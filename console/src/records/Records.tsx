import { useVirtualizer } from "@tanstack/react-virtual";
import { Download, Pause, Play, RefreshCw } from "lucide-react";
import { memo, type ReactNode, useEffect, useRef, useState } from "react";
import { download } from "../lib/download";
import { formatBytes, formatCount, formatTime, plural } from "../lib/format";
import { setParams, useParam } from "../lib/location";
import { FirstRecord } from "../topics/FirstRecord";
import { Badge, Card, Empty, Notice } from "../ui/elements";
import { Failure, Loading } from "../ui/Loaded";
import { SearchBox } from "../ui/Table";
import { toJsonLine } from "./export";
import { Feed, type FeedState, type Row } from "./feed";
import { preview } from "./payload";
import { producedEvent } from "./Produce";
import { RecordDialog } from "./RecordDialog";
import "./records.css";

/** Returns undefined unless the text is a time that brokers accept. */
function parseTime(text: string): Date | undefined {
  const time = new Date(text);
  return time.getTime() > 0 && time.getFullYear() <= 2200 ? time : undefined;
}

/** Runs the feed that the URL describes. `reload` starts it again. */
function useFeed(topic: string): { state: FeedState | undefined; feed: Feed | undefined; reload: () => void } {
  const [until, key, text, live] = [useParam("until"), useParam("key"), useParam("q"), useParam("live")];
  const [feed, setFeed] = useState<Feed>();
  const [state, setState] = useState<FeedState>();
  const [reloads, setReloads] = useState(0);
  useEffect(() => {
    const stop = new AbortController();
    const query = { topic, key, text, until: parseTime(until) };
    const created = new Feed(query, stop.signal, setState);
    const start = (): void => {
      setFeed(created);
      created.loadOlder();
    };
    const timer = setTimeout(start, key || text ? 250 : 0); // waits for the next keystroke
    return () => {
      clearTimeout(timer);
      stop.abort();
    };
  }, [topic, until, key, text, reloads]);
  useEffect(() => {
    const stop = new AbortController();
    if (live) feed?.tail(stop.signal);
    else addEventListener(producedEvent, () => setReloads((n) => n + 1), stop);
    return () => stop.abort();
  }, [feed, live]);
  return { state, feed, reload: () => setReloads((n) => n + 1) };
}

export function Records({ topic }: { topic: string }): ReactNode {
  const [until, live] = [parseTime(useParam("until")), useParam("live") !== ""];
  const filtered = useParam("key") + useParam("q") !== "";
  const { state, feed, reload } = useFeed(topic);
  const [selected, setSelected] = useState<Row>();
  const rows = state?.rows ?? [];
  const jump = (local: string): void => setParams({ until: parseTime(local)?.toISOString() ?? "", live: "" });
  return (
    <Card>
      <div className="card-head toolbar">
        <button className={live ? "" : "accent"} onClick={() => setParams({ live: live ? "" : "1", until: "" })}>
          {live ? <Pause /> : <Play />} {live ? "Pause" : "Live tail"}
        </button>
        <SearchBox param="key" label="Filter by key" />
        <SearchBox param="q" label="Filter by text" />
        <TimeInput value={until ? formatTime(until).replace(" ", "T") : ""} onChange={jump} />
        <button className="icon" aria-label="Reload" title="Reload" onClick={reload}>
          <RefreshCw />
        </button>
        <button
          className="icon"
          aria-label="Download as JSON Lines"
          title="Download as JSON Lines"
          disabled={rows.length === 0}
          onClick={() => download(`${topic}.jsonl`, rows.map(toJsonLine).reverse())}
        >
          <Download />
        </button>
      </div>
      {state?.error !== undefined && <Failure error={state.error} onRetry={reload} />}
      {state && <Losses state={state} />}
      {rows.length > 0 ? (
        <RecordList
          rows={rows}
          onSelect={setSelected}
          onScrollAway={() => live && setParams({ live: "" })}
          live={live}
        />
      ) : !state || state.loading ? (
        <Loading />
      ) : state.error ? null : filtered || until || state.hasOlder || state.searched > 0 ? (
        <Empty
          title={filtered ? "No record matches" : until ? "No records up to this time" : "Waiting for new records"}
        />
      ) : (
        <FirstRecord topic={topic} />
      )}
      <div className="card-foot">
        <span>
          {live && !state?.error && <Badge tone="good">live</Badge>} {plural(rows.length, "record")}, newest first
          {filtered && state && `; searched ${formatCount(state.searched)}`}
        </span>
        {state?.hasOlder && !live && (
          <button disabled={state.loading} onClick={() => feed?.loadOlder()}>
            {filtered ? "Search older" : "Load older"}
          </button>
        )}
      </div>
      {selected && <RecordDialog record={selected} onClose={() => setSelected(undefined)} />}
    </Card>
  );
}

/** Keeps what is being typed while it is not yet a complete time. */
function TimeInput({ value, onChange }: { value: string; onChange: (value: string) => void }): ReactNode {
  const input = useRef<HTMLInputElement>(null);
  useEffect(() => {
    if (input.current && document.activeElement !== input.current) input.current.value = value;
  }, [value]);
  return (
    <label className="inline">
      Jump to
      <input
        ref={input}
        type="datetime-local"
        step={1}
        min="1970-01-02T00:00"
        max="2200-01-01T00:00"
        onChange={({ target }) => target.validity.valid && onChange(target.value)}
      />
    </label>
  );
}

function Losses({ state }: { state: FeedState }): ReactNode {
  const notes = [
    state.droppedOlder > 0 && `Dropped ${plural(state.droppedOlder, "older row")} from this page to limit its memory.`,
    state.droppedNewer > 0 && `Dropped ${plural(state.droppedNewer, "newer row")} from this page to limit its memory.`,
    state.skippedAhead && "The tail could not keep up and skipped records. Use the CLI to read them all.",
    state.gaps > 0 && "Some records no longer exist: they have expired or were declared lost.",
  ].filter(Boolean);
  // Not a live region: it changes with every page of a fast tail.
  return (
    notes.length > 0 && (
      <Notice tone="warn">
        <span aria-live="off">{notes.join(" ")}</span>
      </Notice>
    )
  );
}

const rowHeight = 34;

function RecordList(props: {
  rows: readonly Row[];
  live: boolean;
  onSelect: (row: Row) => void;
  onScrollAway: () => void;
}): ReactNode {
  const scroller = useRef<HTMLDivElement>(null);
  const list = useVirtualizer({
    count: props.rows.length,
    getScrollElement: () => scroller.current,
    estimateSize: () => rowHeight,
    overscan: 8,
  });
  useEffect(() => {
    if (props.live) scroller.current?.scrollTo({ top: 0 });
  }, [props.live]);
  return (
    // Scrolling down pauses the tail, which would otherwise move the rows away.
    <div
      className="records"
      ref={scroller}
      onScroll={(event) => event.currentTarget.scrollTop > rowHeight && props.onScrollAway()}
    >
      <div className="record head" aria-hidden>
        <span>Time</span>
        <span>Key</span>
        <span>Value</span>
        <span>Size</span>
      </div>
      <ol aria-label="Records" style={{ height: list.getTotalSize() }}>
        {list.getVirtualItems().map(({ index, start }) => {
          const row = props.rows[index] as Row;
          return (
            <li
              key={row.serial}
              style={{ translate: `0 ${start}px` }}
              aria-setsize={props.rows.length}
              aria-posinset={index + 1}
            >
              <RecordRow row={row} onSelect={props.onSelect} />
            </li>
          );
        })}
      </ol>
    </div>
  );
}

const RecordRow = memo(function RecordRow({ row, onSelect }: { row: Row; onSelect: (row: Row) => void }): ReactNode {
  const time = formatTime(row.appendTime, 23);
  return (
    <button className="record" onClick={() => onSelect(row)}>
      <span className="muted">
        <span className="detail">{time.slice(0, 11)}</span>
        {time.slice(11, 19)}
        <span className="detail">{time.slice(19)}</span>
      </span>
      <span className={row.key ? "key" : "unknown"}>{row.key ? preview(row.key, 100) : "none"}</span>
      <span>{preview(row.value)}</span>
      <span className="muted">{formatBytes(row.value.length)}</span>
    </button>
  );
});
