import type { RecordSchema } from "@malachilog/client";
import { useQuery } from "@tanstack/react-query";
import { ChevronDown, ChevronUp, Download } from "lucide-react";
import { type ReactNode, useMemo, useState } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { download } from "../lib/download";
import { formatBytes, formatTime, visible } from "../lib/format";
import { setParams } from "../lib/location";
import { SchemaLink } from "../schemas/Schema";
import { Dialog } from "../ui/Dialog";
import { Choice, Code, Empty, Facts, Notice } from "../ui/elements";
import { Failure, Loaded } from "../ui/Loaded";
import { CopyButton } from "./CopyButton";
import { toJsonLine } from "./export";
import type { Query } from "./feed";
import { isHexKey, printHexKey, printKey } from "./filter";
import { Highlighted } from "./Highlighted";
import { decodeReadable, decodeText, hexDump, indentJson, isJson, lenient, preview } from "./payload";
import { ProduceAgain } from "./Produce";
import {
  asStored,
  findRecord,
  isDecoded,
  positionOf,
  readStored,
  recordsPath,
  referenceOf,
  type ShownRecord,
  type StoredRecord,
} from "./read";
import { formatZone } from "./time";

/** More than this would make the layout slow. */
const shownBytes = 32 << 10;

type View = "JSON" | "Text" | "Hex" | "Stored bytes";

const readOnce = { staleTime: "static", refetchInterval: false, gcTime: 0 } as const;

export function openRecord(record: ShownRecord): void {
  setParams({ record: referenceOf(record) });
}

/** Shows the record that the URL names. It reads the record unless it is one of the rows. */
export function RecordDialog(props: {
  query: Query;
  isMirror: boolean;
  reference: string;
  rows: readonly ShownRecord[];
}): ReactNode {
  const { isMirror, reference, rows } = props;
  const { topic, erasureStamp } = props.query;
  const caller = useCaller();
  const [producing, setProducing] = useState(false);
  const index = rows.findIndex((row) => referenceOf(row) === reference || positionOf(row) === reference);
  const query = useQuery<ShownRecord | null>({
    queryKey: ["record", topic, reference, erasureStamp],
    queryFn: ({ signal }) => findRecord(topic, reference, signal),
    initialData: () => rows[index],
    ...readOnce,
  });
  const shown = query.data ?? undefined;
  const reread = useQuery({
    queryKey: ["stored record", topic, reference],
    queryFn: ({ signal }) => readStored(topic, shown ? [shown] : [], signal),
    enabled: shown !== undefined && !asStored(shown),
    ...readOnce,
  });
  const stored = shown && (asStored(shown) ?? reread.data?.[0]);
  const step = (label: string, icon: ReactNode, to: ShownRecord | undefined): ReactNode =>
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
          ) : producing && stored ? (
            <ProduceAgain topic={topic} isMirror={isMirror} record={stored} />
          ) : (
            <div className="form">
              <div className="row">
                {step("Previous record", <ChevronUp />, rows[index - 1])}
                {step("Next record", <ChevronDown />, rows[index + 1])}
                <CopyButton label="Copy link" text={link} />
                {stored && <CopyButton label="Copy record" text={() => toJsonLine(stored)} />}
                {stored && caller.can("WRITE_RECORDS") && (
                  <button onClick={() => setProducing(true)}>Produce again</button>
                )}
              </div>
              {reread.error && <Failure error={reread.error} onRetry={() => void reread.refetch()} />}
              <Contents key={reference} topic={topic} record={record} stored={stored} />
            </div>
          )
        }
      </Loaded>
    </Dialog>
  );
}

/** `stored` is undefined until the bytes of a decoded record have been read. */
function Contents(props: { topic: string; record: ShownRecord; stored: StoredRecord | undefined }): ReactNode {
  const { topic, record, stored } = props;
  // A decoded key finds all of its encodings. One that was not decoded is found only by its bytes.
  const text = record.keySchema?.error ? undefined : record.key && printKey(record.key);
  const keyFilter = text && !isHexKey(text) ? text : stored?.key && printHexKey(stored.key);
  const mono = (bytes: Uint8Array): ReactNode => <span className="mono">{preview(bytes, 1024)}</span>;
  const zoned = (time: Date): string => `${formatTime(time, 23)} ${formatZone(time)}`;
  return (
    <>
      <Facts
        rows={[
          ["Key", record.key ? mono(record.key) : <span className="unknown">none</span>],
          ["Key schema", record.keySchema && <SchemaFact schema={record.keySchema} />],
          [
            "Stored key",
            isDecoded(record.keySchema) && stored?.key && (
              <span className="mono">
                {printHexKey(stored.key.subarray(0, 256))}
                {stored.key.length > 256 && "…"}
              </span>
            ),
          ],
          ["History", keyFilter && <Link href={recordsPath(topic, { key: keyFilter })}>Records with this key</Link>],
          ["Value schema", record.valueSchema && <SchemaFact schema={record.valueSchema} />],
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
        <Value
          bytes={record.value}
          decoded={isDecoded(record.valueSchema)}
          stored={isDecoded(record.valueSchema) ? stored?.value : record.value}
        />
      )}
    </>
  );
}

function SchemaFact({ schema: { id, type, error, message } }: { schema: RecordSchema }): ReactNode {
  return (
    <>
      {type && <SchemaLink id={id} type={type} />}
      {message && <div className="mono">{visible(message)}</div>}
      {error && <div>Not decoded: {visible(error)}</div>}
    </>
  );
}

/** Shows `bytes`. If they are decoded, the size, the hex view and the download are of the stored ones. */
function Value(props: { bytes: Uint8Array; decoded: boolean; stored: Uint8Array | undefined }): ReactNode {
  const { bytes, decoded, stored } = props;
  const text = useMemo(() => decodeText(bytes), [bytes]);
  const views = useMemo((): View[] => {
    if (decoded) return stored ? ["JSON", "Stored bytes"] : ["JSON"];
    return isJson(text) ? ["JSON", "Text", "Hex"] : ["Text", "Hex"];
  }, [text, decoded, stored]);
  const [view, setView] = useState(() =>
    (text ?? decodeReadable(bytes.subarray(0, shownBytes))) === undefined ? "Hex" : views[0],
  );
  const isHex = view === "Hex" || view === "Stored bytes";
  const [content, complete] = useMemo((): [ReactNode, boolean] => {
    if (view === "JSON" || !stored) {
      const { tokens, complete } = indentJson(text ?? "", shownBytes);
      return [<Highlighted tokens={tokens} />, complete];
    }
    const start = stored.subarray(0, shownBytes);
    return [isHex ? hexDump(start) : visible(lenient.decode(start), { keepLines: true }), stored.length <= shownBytes];
  }, [stored, text, view, isHex]);
  return (
    <section aria-label="Value" className={isHex ? "value Hex" : "value"}>
      <div className="row">
        <h3>
          Value <small>{stored && formatBytes(stored.length)}</small>
        </h3>
        <Choice label="View" options={views} value={view} onChange={setView} />
        {text !== undefined && <CopyButton label={decoded ? "Copy JSON" : "Copy value"} text={() => text} />}
        <button
          className="icon"
          aria-label="Download the value"
          title="Download the value"
          disabled={!stored}
          onClick={() => stored && download("value.bin", [stored.slice()])}
        >
          <Download />
        </button>
      </div>
      {!complete && (
        <Notice>
          Only the beginning is shown. {decoded && !isHex ? "Copy the JSON" : "Download the value"} to see all of it.
        </Notice>
      )}
      <Code>{content}</Code>
    </section>
  );
}
