// JSON fields as columns of the record list. The browser remembers them for each topic.
import { type ReactNode, useState } from "react";
import { visible } from "../lib/format";
import { Checkbox } from "../ui/elements";
import type { Row } from "./feed";
import { listFields, maxFieldBytes } from "./fields";
import { isJson } from "./payload";

const [maxPinned, maxOffered, sampledRows] = [4, 200, 50];

type Pinned = readonly string[];

function loadPinned(item: string): Pinned {
  const text = localStorage.getItem(item) ?? undefined;
  const stored: unknown = isJson(text) && JSON.parse(text);
  return Array.isArray(stored) ? stored.slice(0, maxPinned).map(String) : [];
}

export function usePinnedFields(topic: string): [Pinned, (next: Pinned) => void] {
  const item = `malachi.columns.${topic}`;
  const [pinned, setPinned] = useState(() => loadPinned(item));
  const change = (next: Pinned): void => {
    setPinned(next);
    localStorage.setItem(item, JSON.stringify(next));
  };
  return [pinned, change];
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
