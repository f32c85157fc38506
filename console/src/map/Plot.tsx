import type { DescribeGroupResponse } from "@malachilog/client/v1/group_pb";
import type { GetStorageMapResponse } from "@malachilog/client/v1/storagemap_pb";
import { type KeyboardEvent, memo, type PointerEvent, type ReactNode, useMemo, useState } from "react";
import { formatBytes, formatTime, plural, visibleName } from "../lib/format";
import { useWidth } from "../lib/useWidth";
import { type Box, type Cell, countSegments, Layout, shareTiers, tiers } from "./layout";

const margin = { left: 46, right: 14, top: 22, bottom: 26 };
const directions: Record<string, [number, number]> = {
  ArrowLeft: [-1, 0],
  ArrowRight: [1, 0],
  ArrowUp: [0, -1],
  ArrowDown: [0, 1],
};

export function Plot(props: {
  map: GetStorageMapResponse;
  groups: readonly DescribeGroupResponse[];
  isSelected: (cell: Cell) => boolean;
  onSelect: (cell: Cell) => void;
  onZoom: (from: number, to: number) => void;
}): ReactNode {
  const { map } = props;
  const [measure, outerWidth] = useWidth();
  const layout = useMemo(() => {
    const depth = map.ranges.reduce((deepest, r) => Math.max(deepest, r.slice?.depth ?? 0), 0);
    return new Layout(
      map,
      Math.max(1, outerWidth - margin.left - margin.right),
      Math.min(640, Math.max(304, 10 * 2 ** depth)),
    );
  }, [map, outerWidth]);
  const [drag, setDrag] = useState<[number, number]>();
  const selected = layout.cells.find(props.isSelected);

  const pointOf = (event: PointerEvent): [number, number] => {
    const { left, top } = event.currentTarget.getBoundingClientRect();
    return [event.clientX - left - margin.left, event.clientY - top - margin.top];
  };
  const release = (event: PointerEvent): void => {
    const [x, y] = pointOf(event);
    setDrag(undefined);
    if (drag && Math.abs(x - drag[0]) > 8) {
      props.onZoom(layout.timeAt(Math.min(x, drag[0])), layout.timeAt(Math.max(x, drag[0])) + 1);
      return;
    }
    const cell = layout.cells.findLast((c) => x >= c.x && x <= c.x + c.width && y >= c.y && y <= c.y + c.height);
    if (drag && cell) props.onSelect(cell);
  };
  const move = (event: KeyboardEvent): void => {
    const direction = directions[event.key];
    if (!direction) return;
    event.preventDefault();
    const cell = layout.neighbor(selected, ...direction);
    if (cell) props.onSelect(cell);
  };
  return (
    <div
      className="plot"
      ref={measure}
      tabIndex={0}
      role="application"
      onKeyDown={move}
      aria-label="Segments by keyspace and time. Arrow keys select a segment."
    >
      {outerWidth > 0 && (
        <svg
          width={outerWidth}
          height={layout.height + margin.top + margin.bottom}
          aria-hidden
          onPointerDown={(event) => {
            event.currentTarget.setPointerCapture(event.pointerId);
            setDrag([pointOf(event)[0], pointOf(event)[0]]);
          }}
          onPointerMove={(event) => drag && setDrag([drag[0], pointOf(event)[0]])}
          onPointerUp={release}
          onPointerCancel={() => setDrag(undefined)}
        >
          <g transform={`translate(${margin.left} ${margin.top})`}>
            <Axes layout={layout} />
            <Segments layout={layout} />
            <Changes layout={layout} />
            {selected && <rect className="selection" {...inset(selected)} rx={2} />}
            {props.groups.map((group, i) => (
              <Positions key={group.group} layout={layout} group={group} index={i} of={props.groups.length} />
            ))}
            {drag && (
              <rect className="drag" x={Math.min(...drag)} width={Math.abs(drag[1] - drag[0])} height={layout.height} />
            )}
          </g>
        </svg>
      )}
    </div>
  );
}

/** Leaves a gap between boxes that are large enough. */
function inset({ x, y, width, height }: Box): Box {
  const [dx, dy] = [width > 3 ? 0.5 : 0, height > 12 ? 1.5 : height > 4 ? 0.5 : 0];
  return { x: x + dx, y: y + dy, width: width - 2 * dx, height: Math.max(0.5, height - 2 * dy) };
}

function Axes({ layout }: { layout: Layout }): ReactNode {
  const [times, step] = layout.ticks();
  const [start, end] =
    step >= 86_400_000 ? [0, 10] : layout.to - layout.from > 86_400_000 ? [5, 16] : [11, step >= 60_000 ? 16 : 19];
  return (
    <g className="axes">
      {[0, 25, 50, 75, 100].map((percent) => (
        <text key={percent} x={-8} y={(layout.height * percent) / 100 + 4} textAnchor="end">
          {percent}%
        </text>
      ))}
      {times.map((time) => (
        <g key={time} transform={`translate(${layout.x(time)} ${layout.height})`}>
          <line y2={5} />
          {layout.x(time) < layout.width - 16 && (
            <text y={18} textAnchor="middle">
              {formatTime(new Date(time)).slice(start, end)}
            </text>
          )}
        </g>
      ))}
    </g>
  );
}

const Segments = memo(function Segments({ layout }: { layout: Layout }): ReactNode {
  return (
    <>
      {layout.map.ranges.map((range) => (
        <rect key={range.id} className="range" {...inset(layout.box(range, range.slice))} rx={2} />
      ))}
      {layout.cells.map((cell) => {
        const box = inset(cell);
        const shares = shareTiers(cell.span);
        let x = box.x;
        return (
          <g key={cell.span.firstSegment} className="cell">
            <title>
              {`Range ${cell.range.seq}: ${plural(countSegments(cell.span), "segment")}` +
                `${cell.span.end === undefined ? "" : `, ${formatBytes(cell.span.bytes)}`}\n${shares.map(([t]) => tiers[t]).join("\n")}`}
            </title>
            {shares.map(([tier, share]) => (
              <rect
                key={tier}
                className={`tier-${tier}`}
                {...box}
                x={(x += box.width * share) - box.width * share}
                width={box.width * share}
                rx={box.width > 6 ? 2 : 0}
              />
            ))}
          </g>
        );
      })}
    </>
  );
});

/** Marks where ranges were split or merged. Labels that would overlap are left out. */
const Changes = memo(function Changes({ layout }: { layout: Layout }): ReactNode {
  const successors = new Map<number, number>();
  for (const parent of layout.map.ranges.flatMap((r) => r.parents))
    successors.set(parent, (successors.get(parent) ?? 0) + 1);
  const changed = layout.map.ranges.filter((r) => r.parents.length > 0 && layout.x(r.startTime) > 0);
  let labeled = -Infinity;
  return changed
    .toSorted((a, b) => layout.x(a.startTime) - layout.x(b.startTime))
    .map((range) => {
      const [x, { y, height }] = [layout.x(range.startTime), layout.band(range.slice)];
      const kind =
        range.parents.length > 1 ? "merge" : (successors.get(range.parents[0] ?? 0) ?? 0) > 1 ? "split" : "restore";
      const hasRoom = x - labeled > 48;
      if (hasRoom) labeled = x;
      return (
        <g key={range.id} className="change">
          <line x1={x} x2={x} y1={y} y2={y + height} />
          {hasRoom && <line className="leader" x1={x} x2={x} y1={-5} y2={y} />}
          {hasRoom && (
            <text x={Math.min(x, layout.width - 8)} y={-9} textAnchor="middle">
              {kind}
            </text>
          )}
        </g>
      );
    });
});

/** Draws a group's position in each range. Each group's pin has its own height, so none is hidden. */
function Positions(props: { layout: Layout; group: DescribeGroupResponse; index: number; of: number }): ReactNode {
  const { layout, group, index } = props;
  return (
    <g className={`position group-${index}`}>
      {group.positions.map((position, i) => {
        const x = layout.locate(position);
        if (x === undefined) return null;
        const { y, height } = layout.band(position.slice);
        const cy = y + (height * (index + 1)) / (props.of + 1);
        return (
          <g key={i}>
            <title>{`${visibleName(group.group)}: offset ${position.kafkaOffset ?? position.offset}`}</title>
            <line x1={x} x2={x} y1={y + 1} y2={y + height - 1} />
            {height > 14 && <circle cx={x} cy={cy} r={7} />}
            {height > 14 && (
              <text x={x} y={cy + 3.5} textAnchor="middle">
                {index + 1}
              </text>
            )}
          </g>
        );
      })}
    </g>
  );
}
