import { useVirtualizer } from "@tanstack/react-virtual";
import { type CSSProperties, memo, type ReactNode, useEffect, useMemo, useRef, useState } from "react";
import { useCaller } from "../api/caller";
import { formatBytes, formatTime, plural, visible } from "../lib/format";
import { setParams, useParam } from "../lib/location";
import { formatType } from "../schemas/Schema";
import { FirstRecord } from "../topics/FirstRecord";
import { DialogButton } from "../ui/Dialog";
import { Badge, Card, Empty, Notice } from "../ui/elements";
import { Failure, Loading } from "../ui/Loaded";
import { ChooseColumns, PinnedCells, usePinnedFields } from "./Columns";
import { useDownload } from "./Download";
import { useLatestSchema } from "./encode";
import { useErasureStamp } from "./erasures";
import { Feed, type FeedState, initialState, type Query, type Row } from "./feed";
import { compileSearch } from "./filter";
import { preview } from "./payload";
import { parsePosition } from "./position";
import { producedEvent } from "./Produce";
import { isDecoded, positionOf } from "./read";
import { openRecord, RecordDialog } from "./RecordDialog";
import { formatZone, parseTime } from "./time";
import { Toolbar } from "./Toolbar";
import "./records.css";

/** Returns which time of a record the list shows, and jumps to. */
function useTimeField(): "time" | "appendTime" {
  return useParam("by") === "timestamp" ? "time" : "appendTime";
}

function useUrlQuery(topic: string): Query {
  const [from, until] = [useParam("from"), useParam("until")];
  const [key, text, header] = [useParam("key"), useParam("q"), useParam("header")];
  const byTimestamp = useTimeField() === "time";
  const erasureStamp = useErasureStamp(topic, useCaller({ topic }).can("INSPECT_TOPIC"));
  return useMemo(
    () => ({
      topic,
      forwards: from !== "",
      time: parseTime(from || until),
      byTimestamp,
      position: parsePosition(from),
      search: compileSearch({ key, text, header }),
      erasureStamp,
    }),
    [topic, from, until, key, text, header, byTimestamp, erasureStamp],
  );
}

/** Runs the feed of a query. `reload` starts it again. */
function useFeed(query: Query, live: boolean): { state: FeedState; feed: Feed | undefined; reload: () => void } {
  const [latest, setLatest] = useState<{ query: Query; feed: Feed; state: FeedState }>();
  const [reloads, setReloads] = useState(0);
  useEffect(() => {
    const stop = new AbortController();
    const feed: Feed = new Feed(query, stop.signal, (state) => setLatest({ query, feed, state }));
    const timer = setTimeout(() => feed.loadMore(), query.search ? 250 : 0); // waits for the next keystroke
    return () => {
      clearTimeout(timer);
      stop.abort();
    };
  }, [query, reloads]);
  const { feed, state } = latest?.query === query ? latest : { feed: undefined, state: initialState };
  useEffect(() => {
    const stop = new AbortController();
    if (live) feed?.tail(stop.signal);
    else addEventListener(producedEvent, () => setReloads((n) => n + 1), stop);
    return () => stop.abort();
  }, [feed, live]);
  return { state, feed, reload: () => setReloads((n) => n + 1) };
}

export function Records(props: {
  topic: string;
  isMirror: boolean;
  /** Is offered while the list is filtered by a key. */
  keyAction: ReactNode;
}): ReactNode {
  const { topic, isMirror } = props;
  const hasKeyFilter = useParam("key") !== "";
  const query = useUrlQuery(topic);
  const { forwards, position, search } = query;
  const [live, selected] = [useParam("live") !== "" && !forwards, useParam("record")];
  const { state, feed, reload } = useFeed(query, live);
  const { rows, loading } = state;
  const [pinned, setPinned] = usePinnedFields(topic, rows);
  const isTopicEmpty = state.complete && rows.length + state.droppedOlder === 0 && !search && !query.time && !position;
  useEffect(() => {
    if (isTopicEmpty) setParams({ live: "1", from: "" }); // so that the first records appear
  }, [isTopicEmpty]);
  const download = useDownload(query, state);
  // Older records would not adjoin the list once a tail has dropped some.
  const canLoad = !state.complete && !live && (forwards || state.droppedOlder === 0);
  let order = !forwards
    ? "newest first"
    : search?.filter.key && !state.decodesKeys
      ? "oldest first"
      : "oldest first in each range";
  if (position) order = `by offset in partition ${parseInt(position)}`;
  return (
    <Card>
      <Toolbar query={query} live={live} onReload={reload} onDownload={download.start}>
        <DialogButton label="Columns" title="Show JSON fields as columns">
          <ChooseColumns rows={rows} pinned={pinned} onChange={setPinned} />
        </DialogButton>
      </Toolbar>
      {state.error !== undefined && <Failure error={state.error} onRetry={reload} />}
      {download.status}
      {state.keyWarning && <Notice tone="warn">{state.keyWarning}</Notice>}
      {state.decodesKeys && (
        <Notice>
          The key is searched in every encoding, which reads all ranges. Its stored bytes in hex are faster.
        </Notice>
      )}
      <Losses state={state} />
      {rows.length > 0 ? (
        <RecordList rows={rows} pinned={pinned} onScrollAway={() => live && setParams({ live: "" })} live={live} />
      ) : isTopicEmpty && isMirror ? (
        <Empty title="This mirror has no records" />
      ) : isTopicEmpty ? (
        <FirstRecord topic={topic} />
      ) : (
        state.error === undefined && <NoRows query={query} state={state} live={live} />
      )}
      <div className="card-foot">
        <span>
          {live && !state.error && <Badge tone="good">live</Badge>} {plural(rows.length, "record")}, {order}
          {search && describeProgress(query, state)}
        </span>
        <div className="row">
          {hasKeyFilter && props.keyAction}
          <button onClick={() => setParams({ by: query.byTimestamp ? "" : "timestamp" })}>
            Use {query.byTimestamp ? "append times" : "timestamps"}
          </button>
          {canLoad &&
            (loading && search ? (
              <button disabled={!feed} onClick={() => feed?.stop()}>
                Stop
              </button>
            ) : (
              <button disabled={loading} onClick={() => feed?.loadMore()}>
                {search ? "Search" : "Load"} {forwards ? "newer" : "older"}
              </button>
            ))}
        </div>
      </div>
      {selected && <RecordDialog query={query} isMirror={isMirror} reference={selected} rows={rows} />}
    </Card>
  );
}

function describeProgress({ forwards }: Query, { complete, scannedBytes, scannedTo }: FeedState): string {
  const searched = `; searched ${formatBytes(scannedBytes)}`;
  if (complete) return `${searched}, ${forwards ? "to the end" : "back to the start"}`;
  return scannedTo ? `${searched}, back to ${formatTime(scannedTo)} ${formatZone(scannedTo)}` : `${searched} so far`;
}

/** Only a read that left nothing out may say that there is no record. */
function NoRows({ query, state, live }: { query: Query; state: FeedState; live: boolean }): ReactNode {
  if (state.loading) return query.search ? <Empty title="Searching…" /> : <Loading />;
  if (!state.complete || state.skippedAhead || state.droppedOlder > 0) {
    return live || !query.search ? (
      <Empty title="Waiting for new records">
        {query.search && "Older records may match too. Pause to search them."}
      </Empty>
    ) : (
      <Empty title="The search is incomplete">Records that it has not read may match.</Empty>
    );
  }
  let period = query.time ? ` ${query.forwards ? "after" : "up to"} this time` : "";
  if (query.position) period = ` from ${query.position} on`;
  return query.search ? (
    <Empty title={`No record matches${period}`}>
      Searches are case-sensitive. {query.search.filter.keyPrefix && <PrefixHint topic={query.topic} />}
    </Empty>
  ) : (
    <Empty title={`No records${period}`} />
  );
}

function PrefixHint({ topic }: { topic: string }): ReactNode {
  const { data } = useLatestSchema(`${topic}-key`);
  return data && "A prefix does not find keys that have a schema: enter the whole key.";
}

function Losses({ state }: { state: FeedState }): ReactNode {
  const notes = [
    state.droppedOlder > 0 && `Dropped ${plural(state.droppedOlder, "older row")} from this page to limit its memory.`,
    state.droppedNewer > 0 && `Dropped ${plural(state.droppedNewer, "newer row")} from this page to limit its memory.`,
    state.skippedAhead && "The tail could not keep up and skipped records. Use the CLI to read them all.",
    state.gaps > 0 && "Some records no longer exist: they have expired, were compacted or were declared lost.",
    state.undecoded > 0 &&
      `${plural(state.undecoded, "record")} could not be decoded, so the search may have missed matches. ` +
        `The first reason: ${visible(state.undecodedReason ?? "")}`,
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
  pinned: readonly string[];
  live: boolean;
  onScrollAway: () => void;
}): ReactNode {
  const timeField = useTimeField();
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
  const positionWidth = useMemo(
    () => props.rows.reduce((most, row) => Math.max(most, positionOf(row)?.length ?? 0), 0),
    [props.rows],
  );
  const columns = {
    "--position-column": positionWidth ? `${Math.max(48, positionWidth * 7.5)}px` : undefined,
    "--pinned-columns": "minmax(0, 1fr) ".repeat(props.pinned.length) || undefined,
  };
  return (
    // Scrolling down pauses the tail, which would otherwise move the rows away.
    <div
      className={props.rows.some((row) => row.key) ? "records" : "records keyless"}
      style={columns as CSSProperties}
      ref={scroller}
      onScroll={(event) => event.currentTarget.scrollTop > rowHeight && props.onScrollAway()}
    >
      <div className="record head" aria-hidden>
        <span>
          <span className="detail">Time in </span>
          {formatZone(props.rows[list.range?.startIndex ?? 0]?.[timeField] ?? new Date())}
        </span>
        <span>Key</span>
        {props.pinned.map((path) => (
          <span key={path}>{visible(path)}</span>
        ))}
        <span>Value</span>
        {positionWidth > 0 && <span className="detail">Offset</span>}
        <span>{props.rows.some((row) => isDecoded(row.valueSchema)) ? "Format" : "Size"}</span>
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
              <RecordRow row={row} pinned={props.pinned} withPosition={positionWidth > 0} />
            </li>
          );
        })}
      </ol>
    </div>
  );
}

const RecordRow = memo(function RecordRow(props: {
  row: Row;
  pinned: readonly string[];
  withPosition: boolean;
}): ReactNode {
  const { row, pinned, withPosition } = props;
  const time = formatTime(row[useTimeField()], 23);
  return (
    <button className="record" onClick={() => openRecord(row)}>
      <span className="muted">
        <span className="detail">{time.slice(0, 11)}</span>
        {time.slice(11, 19)}
        <span className="detail">{time.slice(19)}</span>
      </span>
      <span className={row.key ? "key" : "unknown"}>{row.key ? preview(row.key, 100) : "none"}</span>
      <PinnedCells value={row.value} pinned={pinned} />
      <span>
        {row.valueSchema?.error && <Badge>not decoded</Badge>}
        {row.tombstone ? <Badge tone="warn">tombstone</Badge> : preview(row.value)}
      </span>
      {withPosition && <span className="muted detail">{positionOf(row)}</span>}
      <span className="muted">
        {isDecoded(row.valueSchema)
          ? formatType(row.valueSchema.type)
          : !row.tombstone && formatBytes(row.value.length)}
      </span>
    </button>
  );
});
