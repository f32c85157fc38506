import { createSortedRowModel, rowSortingFeature, type RowData, tableFeatures, useTable } from "@tanstack/react-table";
import { ArrowDown, ArrowUp, ChevronLeft, ChevronRight, Search } from "lucide-react";
import { type ReactNode, useEffect, useMemo } from "react";
import { compareNaturally, formatCount } from "../lib/format";
import { setParams, useParam } from "../lib/location";

type SortKey = string | number | bigint;

export interface Column<Row> {
  header: string;
  cell: (row: Row) => ReactNode;
  /** Makes the column sortable. Unknown values come last. */
  sort?: (row: Row) => SortKey | undefined;
  numeric?: boolean;
}

const features = tableFeatures({ rowSortingFeature, sortedRowModel: createSortedRowModel() });
const pageSize = 50;

function compareKeys(a: SortKey, b: SortKey): number {
  return typeof a === "string" && typeof b === "string" ? compareNaturally(a, b) : Number(a > b) - Number(a < b);
}

/**
 * A sortable, paginated table. Its order and page are the URL parameters `NAME.sort` and `NAME.page`.
 * The first column gives the initial order, if it is sortable.
 */
export function Table<Row extends RowData>(props: {
  name: string;
  rows: readonly Row[];
  columns: Column<Row>[];
  rowId: (row: Row) => string;
  /** Called with the IDs of the rows on the current page. */
  onShow?: (ids: string[]) => void;
  empty?: ReactNode;
}): ReactNode {
  const { name, columns, onShow } = props;
  const sort = useParam(`${name}.sort`) || (columns[0]?.sort ? columns[0].header : "");
  const [sortedBy, desc] = [sort.replace(/^-/, ""), sort.startsWith("-")];
  const sortKey = columns.find((c) => c.header === sortedBy)?.sort;
  const table = useTable({
    features,
    data: props.rows,
    getRowId: props.rowId,
    columns: useMemo(
      () => [
        {
          id: "key",
          accessorFn: (row: Row) => sortKey?.(row),
          sortUndefined: "last" as const,
          sortFn: (a: { original: Row }, b: { original: Row }) =>
            compareKeys(sortKey?.(a.original) ?? 0, sortKey?.(b.original) ?? 0),
        },
      ],
      [sortKey],
    ),
    state: { sorting: useMemo(() => (sortKey ? [{ id: "key", desc }] : []), [sortKey, desc]) },
  });
  const all = table.getRowModel().rows;
  const pages = Math.max(1, Math.ceil(all.length / pageSize));
  const page = Math.min(pages, Math.max(1, parseInt(useParam(`${name}.page`)) || 1));
  const shown = all.slice((page - 1) * pageSize, page * pageSize);
  const shownIds = shown.map((row) => row.id).join("\n");
  useEffect(() => onShow?.(shownIds ? shownIds.split("\n") : []), [onShow, shownIds]);

  if (all.length === 0) return props.empty;
  const sortBy = ({ header, numeric = false }: Column<Row>): void => {
    const descending = header === sortedBy ? !desc : numeric;
    setParams({ [`${name}.sort`]: (descending ? "-" : "") + header, [`${name}.page`]: "" });
  };
  const goTo = (to: number): void => setParams({ [`${name}.page`]: to > 1 ? String(to) : "" });
  return (
    <>
      <div className="scroll" tabIndex={0} role="group" aria-label={`Table of ${name}`}>
        <table aria-label={name}>
          <thead>
            <tr>
              {columns.map((c) => (
                <th
                  key={c.header}
                  className={c.numeric ? "numeric" : ""}
                  aria-sort={c.header === sortedBy ? (desc ? "descending" : "ascending") : undefined}
                >
                  {c.sort ? (
                    <button onClick={() => sortBy(c)}>
                      {c.header} {c.header === sortedBy && (desc ? <ArrowDown /> : <ArrowUp />)}
                    </button>
                  ) : (
                    c.header
                  )}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {shown.map((row) => (
              <tr key={row.id}>
                {columns.map((c) => (
                  <td key={c.header} className={c.numeric ? "numeric" : ""}>
                    {c.cell(row.original)}
                  </td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {pages > 1 && (
        <div className="card-foot">
          <span>
            {formatCount((page - 1) * pageSize + 1)}–{formatCount((page - 1) * pageSize + shown.length)} of{" "}
            {formatCount(all.length)}
          </span>
          <div className="row">
            <button className="icon" aria-label="Previous page" disabled={page === 1} onClick={() => goTo(page - 1)}>
              <ChevronLeft />
            </button>
            <button className="icon" aria-label="Next page" disabled={page === pages} onClick={() => goTo(page + 1)}>
              <ChevronRight />
            </button>
          </div>
        </div>
      )}
    </>
  );
}

/** A search box for a URL parameter. */
export function SearchBox({ param, label, table }: { param: string; label: string; table?: string }): ReactNode {
  return (
    <div className="search">
      <Search />
      <input
        type="search"
        aria-label={label}
        placeholder={label}
        spellCheck={false}
        value={useParam(param)}
        onChange={(event) => setParams({ [param]: event.target.value, ...(table && { [`${table}.page`]: "" }) })}
      />
    </div>
  );
}
