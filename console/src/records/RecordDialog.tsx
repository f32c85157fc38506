import type { ConsumerRecord } from "@malachilog/client";
import { Download } from "lucide-react";
import { type ReactNode, useMemo, useState } from "react";
import { download } from "../lib/download";
import { formatBytes, formatTime, visible } from "../lib/format";
import { Dialog } from "../ui/Dialog";
import { Choice, Code, Facts, Notice } from "../ui/elements";
import { decodeText, hexDump, indentJson, isJson, lenient, preview } from "./payload";

/** More than this would make the layout slow. */
const shownBytes = 32 << 10;

type View = "JSON" | "Text" | "Hex";

export function RecordDialog({ record, onClose }: { record: ConsumerRecord; onClose: () => void }): ReactNode {
  const mono = (bytes: Uint8Array): ReactNode => <span className="mono">{preview(bytes, 1024)}</span>;
  return (
    <Dialog title="Record" wide onClose={onClose}>
      <div className="form">
        <Facts
          rows={[
            ["Key", record.key ? mono(record.key) : <span className="unknown">none</span>],
            ["Appended", formatTime(record.appendTime, 23)],
            ["Producer time", formatTime(record.time, 23)],
            ["ID", <span className="mono">{record.id}</span>],
          ]}
        />
        {record.headers.length > 0 && (
          <section aria-label="Headers">
            <h3>Headers</h3>
            <Facts rows={record.headers.map((h) => [visible(h.key), mono(h.value)])} />
          </section>
        )}
        <Value bytes={record.value} />
      </div>
    </Dialog>
  );
}

function Value({ bytes }: { bytes: Uint8Array }): ReactNode {
  const text = useMemo(() => decodeText(bytes), [bytes]);
  const views = useMemo((): View[] => (isJson(text) ? ["JSON", "Text", "Hex"] : ["Text", "Hex"]), [text]);
  const [view, setView] = useState(text === undefined ? "Hex" : views[0]);
  const [content, complete] = useMemo((): [ReactNode, boolean] => {
    if (view === "JSON") {
      const { tokens, complete } = indentJson(text ?? "", shownBytes);
      return [
        tokens.map(([kind, part], i) =>
          kind ? (
            <span key={i} className={`json-${kind}`}>
              {part}
            </span>
          ) : (
            part
          ),
        ),
        complete,
      ];
    }
    const start = bytes.subarray(0, shownBytes);
    return [
      view === "Hex" ? hexDump(start) : visible(lenient.decode(start), { keepLines: true }),
      bytes.length <= shownBytes,
    ];
  }, [bytes, text, view]);
  return (
    <section aria-label="Value" className={`value ${view ?? ""}`}>
      <div className="row">
        <h3>
          Value <small>{formatBytes(bytes.length)}</small>
        </h3>
        <Choice label="View" options={views} value={view} onChange={setView} />
        <button
          className="icon"
          aria-label="Download the value"
          title="Download the value"
          onClick={() => download("value.bin", [bytes.slice()])}
        >
          <Download />
        </button>
      </div>
      {!complete && <Notice>Only the beginning is shown. Download the value to see all of it.</Notice>}
      <Code>{content}</Code>
    </section>
  );
}
