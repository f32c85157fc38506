import { useQuery } from "@tanstack/react-query";
import { ChevronDown, ChevronUp, Download } from "lucide-react";
import { type ReactNode, useMemo, useState } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { download } from "../lib/download";
import { formatBytes, formatTime, visible } from "../lib/format";
import { setParams } from "../lib/location";
import { Dialog } from "../ui/Dialog";
import { Choice, Code, Empty, Facts, Notice } from "../ui/elements";
import { Loaded } from "../ui/Loaded";
import { CopyButton } from "./CopyButton";
import { toJsonLine } from "./export";
import { printKey } from "./filter";
import { decodeReadable, decodeText, hexDump, indentJson, isJson, lenient, preview } from "./payload";
import { ProduceAgain } from "./Produce";
import { findRecord, positionOf, recordsPath, referenceOf, type StoredRecord } from "./read";
import { formatZone } from "./time";

/** More than this would make the layout slow. */
const shownBytes = 32 << 10;

type View = "JSON" | "Text" | "Hex";

export function openRecord(record: StoredRecord): void {
  setParams({ record: referenceOf(record) });
}

/** Shows the record that the URL names. It reads the record unless it is one of the rows. */
export function RecordDialog(props: { topic: string; reference: string; rows: readonly StoredRecord[] }): ReactNode {
  const { topic, reference, rows } = props;
  const caller = useCaller();
  const [producing, setProducing] = useState(false);
  const index = rows.findIndex((row) => referenceOf(row) === reference || positionOf(row) === reference);
  const query = useQuery<StoredRecord | null>({
    queryKey: ["record", topic, reference],
    queryFn: ({ signal }) => findRecord(topic, reference, signal),
    initialData: () => rows[index],
    staleTime: "static",
    refetchInterval: false,
    gcTime: 0,
  });
  const step = (label: string, icon: ReactNode, to: StoredRecord | undefined): ReactNode =>
    index >= 0 && (
      <button className="icon" aria-label={label} title={label} disabled={!to} onClick={() => to && openRecord(to)}>
        {icon}
      </button>
    );
  const link = (): string => new URL(`#${recordsPath(topic, { record: reference })}`, location.href).href;
  return (
    <Dialog title={producing ? "Produce again" : "Record"} wide={!producing} onClose={() => setParams({ record: "" })}>
      <Loaded query={query}>
        {(record) =>
          !record ? (
            <Empty title="This record was not found">It has expired or was deleted, or the link is incomplete.</Empty>
          ) : producing ? (
            <ProduceAgain topic={topic} record={record} />
          ) : (
            <div className="form">
              <div className="row">
                {step("Previous record", <ChevronUp />, rows[index - 1])}
                {step("Next record", <ChevronDown />, rows[index + 1])}
                <CopyButton label="Copy link" text={link} />
                <CopyButton label="Copy record" text={() => toJsonLine(record)} />
                {caller.can("write") && <button onClick={() => setProducing(true)}>Produce again</button>}
              </div>
              <Contents key={reference} topic={topic} record={record} />
            </div>
          )
        }
      </Loaded>
    </Dialog>
  );
}

function Contents({ topic, record }: { topic: string; record: StoredRecord }): ReactNode {
  const mono = (bytes: Uint8Array): ReactNode => <span className="mono">{preview(bytes, 1024)}</span>;
  const zoned = (time: Date): string => `${formatTime(time, 23)} ${formatZone(time)}`;
  return (
    <>
      <Facts
        rows={[
          ["Key", record.key ? mono(record.key) : <span className="unknown">none</span>],
          [
            "History",
            record.key && <Link href={recordsPath(topic, { key: printKey(record.key) })}>Records with this key</Link>,
          ],
          ["Kafka partition", record.partition?.toString()],
          ["Kafka offset", record.offset?.toString()],
          ["Appended", zoned(record.appendTime)],
          ["Producer time", zoned(record.time)],
          ["ID", <span className="mono">{record.id}</span>],
        ]}
      />
      {record.headers.length > 0 && (
        <section aria-label="Headers">
          <h3>Headers</h3>
          <Facts
            rows={record.headers.map((h) => [
              visible(h.key),
              h.null ? <span className="unknown">null</span> : mono(h.value),
            ])}
          />
        </section>
      )}
      {record.tombstone ? (
        <Notice>
          {record.key
            ? "This record is a tombstone: it has no value, and marks its key as deleted."
            : "This record has a null value."}
        </Notice>
      ) : (
        <Value bytes={record.value} />
      )}
    </>
  );
}

function Value({ bytes }: { bytes: Uint8Array }): ReactNode {
  const text = useMemo(() => decodeText(bytes), [bytes]);
  const views = useMemo((): View[] => (isJson(text) ? ["JSON", "Text", "Hex"] : ["Text", "Hex"]), [text]);
  const [view, setView] = useState(() =>
    (text ?? decodeReadable(bytes.subarray(0, shownBytes))) === undefined ? "Hex" : views[0],
  );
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
        {text !== undefined && <CopyButton label="Copy value" text={() => text} />}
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
