import { timestampFromMs } from "@bufbuild/protobuf/wkt";
import { keepPreviousData, useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { admin, groups } from "../api/client";
import { formatCount, plural, visibleName } from "../lib/format";
import { setParams, useParam } from "../lib/location";
import { groupPath } from "../lib/paths";
import { Card, Choice, Empty, Known } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { tiers } from "./layout";
import "./map.css";
import { Plot } from "./Plot";
import { SpanDetails } from "./SpanDetails";

const windows = { All: 0, "7 d": 7 * 86400, "24 h": 86400, "1 h": 3600, "5 min": 300 };
const windowNames = Object.keys(windows) as (keyof typeof windows)[];
const maxGroups = 5;

function zoom(from: number, to: number): void {
  setParams({ from: String(from), to: String(to), last: "" }, { replace: false });
}

export function StorageMap({ topic }: { topic: string }): ReactNode {
  const [from = 0, to = 0, last = 0] = [useParam("from"), useParam("to"), useParam("last")].map(
    (text) => parseInt(text) || 0,
  );
  const selection = useParam("segment");
  const query = useQuery({
    queryKey: ["map", topic, from, to, last],
    queryFn: ({ signal }) => {
      const start = last ? Date.now() - last * 1000 : from;
      const window = { from: start ? timestampFromMs(start) : undefined, to: to ? timestampFromMs(to) : undefined };
      return admin.getStorageMap({ topic, ...window, intervals: Math.min(250, Math.ceil(innerWidth / 8)) }, { signal });
    },
    placeholderData: keepPreviousData,
  });
  const positions = useQuery({
    queryKey: ["positions", topic],
    queryFn: async ({ signal }) => {
      const list = await groups.listGroups({ topic, page: { pageSize: maxGroups } }, { signal });
      const shown = await Promise.all(
        list.groups.map((g) => groups.describeGroup({ topic, group: g.name }, { signal })),
      );
      return { shown, hasMore: list.nextPageToken !== "" };
    },
  });
  const shownGroups = positions.isError ? [] : (positions.data?.shown ?? []);
  // The selection is a segment, because spans change with the window.
  const [rangeId, seq] = [selection.replace(/\/\d+$/, ""), sequenceOf(selection)];
  const range = query.data?.ranges.find((r) => r.id === rangeId);
  const span = range?.spans.findLast((s) => sequenceOf(s.firstSegment) <= seq);
  const windowChoice = (
    <Choice
      label="Time window"
      options={windowNames}
      value={from || to ? undefined : windowNames.find((w) => windows[w] === last)}
      onChange={(w) => setParams({ from: "", to: "", last: windows[w] ? String(windows[w]) : "" })}
    />
  );
  return (
    <>
      <Card title="Keyspace over time" actions={windowChoice}>
        <Loaded query={query}>
          {(map) =>
            map.ranges.every((r) => r.spans.length === 0) ? (
              <Empty title={from || last ? "No segments in this time window" : "This topic has no segments yet"} />
            ) : (
              <Plot
                map={map}
                groups={shownGroups}
                isSelected={(cell) => cell.span === span}
                onZoom={zoom}
                onSelect={(cell) => setParams({ segment: cell.span.firstSegment })}
              />
            )
          }
        </Loaded>
        <ul className="legend" aria-label="Legend">
          {Object.entries(tiers).map(([tier, label]) => (
            <li key={tier}>
              <span className={`swatch tier-${tier}`} /> {label}
            </li>
          ))}
          {shownGroups.map((g, i) => (
            <li key={g.group}>
              <span className={`pin group-${i}`}>{i + 1}</span>{" "}
              <Link href={groupPath(topic, g.group)}>{visibleName(g.group)}</Link>
              <span className="muted">
                lag <Known value={g.lag} format={formatCount} />
              </span>
            </li>
          ))}
          {positions.data?.hasMore && <li className="muted">Only the first {plural(maxGroups, "group")} are shown.</li>}
          {positions.isError && <li className="unknown">Group positions are unknown.</li>}
        </ul>
      </Card>
      {range && span ? (
        <SpanDetails key={span.firstSegment} topic={topic} range={range} span={span} onZoom={zoom} />
      ) : (
        <p className="muted">Select a segment to see its replicas and its tier. Drag across the map to zoom in.</p>
      )}
    </>
  );
}

function sequenceOf(segment: string): number {
  return Number(segment.slice(segment.lastIndexOf("/") + 1));
}
