import { Download, Pause, Play, RefreshCw } from "lucide-react";
import { type ReactNode, useState } from "react";
import { formatTime } from "../lib/format";
import { setParams } from "../lib/location";
import { Choice, Notice } from "../ui/elements";
import { SearchBox } from "../ui/Table";
import type { Query } from "./feed";
import { parsePosition } from "./position";
import { formatZone, parseTime } from "./time";

function seek(forwards: boolean, time: Date | undefined): void {
  const at = time?.toISOString() ?? "";
  setParams({ from: forwards ? at || "earliest" : "", until: forwards ? "" : at, live: "" });
}

export function Toolbar(props: {
  query: Query;
  live: boolean;
  onReload: () => void;
  onDownload: (() => void) | undefined;
  /** Further buttons. */
  children: ReactNode;
}): ReactNode {
  const { live, query } = props;
  const [typed, setTyped] = useState<string>();
  const [invalid, setInvalid] = useState(false);
  const directions = query.time ? ["Before", "After"] : ["Newest", "Oldest"];
  const zone = formatZone(query.time ?? new Date());
  const jump = (): void => {
    if (typed === undefined) return;
    const [time, position] = [parseTime(typed), parsePosition(typed)];
    const isValid = time !== undefined || position !== undefined || typed.trim() === "";
    setInvalid(!isValid);
    if (!isValid) return;
    if (position) setParams({ from: position, until: "", live: "" });
    else seek(query.forwards, time);
    setTyped(undefined);
  };
  return (
    <>
      <div className="card-head toolbar">
        <SearchBox param="q" label="Search values" />
        <SearchBox param="key" label="Key or prefix*" />
        <SearchBox param="header" label="Header=value" />
        <input
          className="jump"
          aria-label="Jump to"
          aria-invalid={invalid}
          placeholder="Jump to: 1h ago"
          title={`Such as 1h ago, a Kafka offset like 2@20000, or 2026-01-31 14:05 in ${zone}`}
          spellCheck={false}
          value={typed ?? (query.time ? formatTime(query.time) : (query.position ?? ""))}
          onChange={(event) => setTyped(event.target.value)}
          onKeyDown={(event) => event.key === "Enter" && jump()}
          onBlur={jump}
        />
        <div className="row">
          <Choice
            label="Direction"
            options={directions}
            value={query.position ? undefined : directions[query.forwards ? 1 : 0]}
            onChange={(choice) => seek(choice === "After" || choice === "Oldest", query.time)}
          />
          <button
            className={live ? "" : "accent"}
            onClick={() => setParams(live ? { live: "" } : { live: "1", until: "", from: "" })}
          >
            {live ? <Pause /> : <Play />} {live ? "Pause" : "Live tail"}
          </button>
          {props.children}
          <button className="icon" aria-label="Reload" title="Reload" onClick={props.onReload}>
            <RefreshCw />
          </button>
          <button
            className="icon"
            aria-label="Download as JSON Lines"
            title="Download as JSON Lines"
            disabled={!props.onDownload}
            onClick={props.onDownload}
          >
            <Download />
          </button>
        </div>
      </div>
      {invalid && (
        <Notice tone="bad">
          That is not a time: write it like 1h ago, 2026-01-31 14:05 or 2026-01-31T14:05Z. Write a Kafka offset like
          2@20000.
        </Notice>
      )}
    </>
  );
}
