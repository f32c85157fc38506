import { type ReactNode, useEffect, useRef } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { formatTime } from "../lib/format";
import { useWidth } from "../lib/useWidth";

/** Colors with enough contrast in both themes, because a canvas does not follow the style sheet. */
const [colors, axisColor, gridColor] = [["#12a182", "#6d7ff0"], "#7b8794", "#7b879426"];

/** A line chart. `data` holds Unix seconds, and then one array per label; null is a gap. */
export function Chart(props: {
  title: string;
  labels: readonly string[];
  data: uPlot.AlignedData;
  format: (value: number) => string;
  /** Puts the ticks at powers of two, for sizes. */
  binary: boolean;
}): ReactNode {
  const { labels, format, data, binary } = props;
  const [measure, width] = useWidth();
  const element = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(undefined);
  useEffect(() => {
    if (!element.current || width === 0) return;
    const axis = { stroke: axisColor, ticks: { show: false }, font: "11px system-ui" };
    const clock = (seconds: number): string => formatTime(new Date(seconds * 1000)).slice(11);
    const incrs = Array.from({ length: 48 }, (_, i) =>
      binary ? 2 ** i : ([1, 2, 5][i % 3] ?? 1) * 10 ** Math.floor(i / 3),
    );
    const options: uPlot.Options = {
      width,
      height: 170,
      cursor: { y: false, drag: { x: false } },
      scales: {
        x: {
          // The bounds that uPlot passes are wrong with fewer than two samples.
          range: ({ data: [times] }) => {
            const last = times[times.length - 1] ?? Date.now() / 1000;
            return [Math.min(times[0] ?? last, last - 30), last];
          },
        },
        y: { range: (_, __, max) => [0, Math.max(4, max * 1.15)] },
      },
      axes: [
        { ...axis, grid: { show: false }, size: 26, space: 80, values: (_, ticks) => ticks.map(clock) },
        { ...axis, grid: { stroke: gridColor, width: 1 }, size: 72, incrs, values: (_, ticks) => ticks.map(format) },
      ],
      series: [
        { value: (_, seconds: number | null) => (seconds === null ? "" : clock(seconds)), label: " " },
        ...labels.map((label, i): uPlot.Series => ({
          label,
          stroke: colors[i],
          fill: `${colors[i] ?? ""}1c`,
          width: 2,
          points: { show: false },
          value: (self, value: number | null, series, index: number | null) => {
            const shown = index === null ? self.data[series]?.[self.data[0].length - 1] : value;
            return typeof shown === "number" ? format(shown) : "unknown";
          },
        })),
      ],
    };
    const created = (plot.current = new uPlot(options, undefined, element.current));
    return () => created.destroy();
  }, [width, labels, format, binary]);
  useEffect(() => plot.current?.setData(data), [data, width]);
  return (
    <figure className="chart" aria-label={props.title}>
      <div ref={measure}>
        <div ref={element} />
      </div>
    </figure>
  );
}
