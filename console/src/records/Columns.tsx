// JSON fields as columns of the record list. The browser remembers them for each topic.
import { type ReactNode, useMemo, useState } from "react";
import { visible } from "../lib/format";
import { Checkbox } from "../ui/elements";
import type { Row } from "./feed";
import { listFields, maxFieldBytes } from "./fields";
import { isJson } from "./payload";

const [maxPinned, maxOffered, sampledRows] = [4, 200, 50];

type Pinned = readonly string[];

/** The values of CloudEvents all start alike, so these fields tell their rows apart. */
const cloudEventFields: Pinned = ["type", "source"];

/** Returns undefined if the user has never chosen. */
function loadPinned(item: string): Pinned | undefined {
  const text = localStorage.getItem(item) ?? "";
  const stored: unknown = isJson(text) && JSON.parse(text);
  return Array.isArray(stored) ? stored.slice(0, maxPinned).map(String) : undefined;
}

function suggestPinned(row: Row | undefined): Pinned {
  return row && listFields(row.value).has("specversion") ? cloudEventFields : [];
}

export function usePinnedFields(topic: string, rows: readonly Row[]): [Pinned, (next: Pinned) => void] {
  const item = `malachi.columns.${topic}`;
  const [pinned, setPinned] = useState(() => loadPinned(item));
  const [first] = rows;
  const suggested = useMemo(() => suggestPinned(first), [first]);
  const change = (next: Pinned): void => {
    setPinned(next);
    localStorage.setItem(item, JSON.stringify(next));
  };
  return [pinned ?? suggested, change];
}

export function ChooseColumns(props: {
  rows: readonly Row[];
  pinned: Pinned;
  onChange: (next: Pinned) => void;
}): ReactNode {
  const { pinned, onChange } = props;
  // The choices stay in place while a live tail replaces the rows.
  const [offered] = useState(() => {
    const found = props.rows.slice(0, sampledRows).flatMap((row) => [...listFields(row.value).keys()]);
    const depthOf = (path: string): number => path.split(".").length;
    const outermostFirst = [...new Set(found)].toSorted((a, b) => depthOf(a) - depthOf(b));
    return [...new Set([...pinned, ...outermostFirst])].slice(0, maxOffered);
  });
  return (
    <div className="form">
      <p>{offered.length > 0 ? `Choose up to ${maxPinned} fields.` : "The listed records have no JSON fields."}</p>
      {offered.map((path) => (
        <Checkbox
          key={path}
          label={visible(path)}
          checked={pinned.includes(path)}
          disabled={pinned.length >= maxPinned && !pinned.includes(path)}
          onChange={(event) => onChange(event.target.checked ? [...pinned, path] : pinned.filter((p) => p !== path))}
        />
      ))}
    </div>
  );
}

export function PinnedCells({ value, pinned }: { value: Uint8Array; pinned: Pinned }): ReactNode {
  if (pinned.length === 0) return null;
  const fields = listFields(value);
  const absent = value.length > maxFieldBytes ? "too large" : "none";
  return pinned.map((path) => (
    <span key={path} className={fields.has(path) ? "pinned" : "pinned unknown"}>
      {visible(fields.get(path)?.slice(0, 100) ?? absent)}
    </span>
  ));
}
