// Draws a dashboard whose targets have their results.
import { createDataFrame, createTheme, dateTime, getDisplayProcessor, ThemeContext } from "@grafana/data";
import { BigValue, PanelChrome, TimeSeries } from "@grafana/ui";
import React from "react";
import { flushSync } from "react-dom";
import { createRoot } from "react-dom/client";

const theme = createTheme();
const cell = { width: 60, height: 38, gap: 8 };

function listSeries(panel) {
  return panel.targets.flatMap((target) =>
    target.result.map((series) => ({
      ...series,
      name: target.legendFormat.replace(/{{(\w+)}}/g, (_, label) => series.metric[label] ?? ""),
    })),
  );
}

function Stat({ panel, width, height }) {
  const config = { ...structuredClone(panel.fieldConfig.defaults), color: { mode: "thresholds" } };
  config.thresholds.steps[0].value = -Infinity;
  const display = getDisplayProcessor({ field: { type: "number", config }, theme });
  const values = listSeries(panel).map(({ name, value }) => ({ ...display(Number(value[1])), title: name }));
  if (values.length === 0) values.push(display(null));
  return values.map((value, i) => (
    <BigValue key={i} {...panel.options} theme={theme} width={width} height={height / values.length} value={value} />
  ));
}

function Graph({ panel, width, height, start, end, step }) {
  const times = Array.from({ length: (end - start) / step + 1 }, (_, i) => start + i * step);
  const { defaults } = panel.fieldConfig;
  const frames = listSeries(panel).map(({ name, values }, seriesIndex) => {
    const points = new Map(values.filter(([, value]) => value !== "NaN").map(([time, value]) => [time, Number(value)]));
    const custom = { drawStyle: "line", lineWidth: 1, ...defaults.custom };
    const config = { ...defaults, custom, displayName: name, color: { mode: "palette-classic" } };
    const frame = createDataFrame({
      fields: [
        { name: "Time", type: "time", values: times.map((time) => time * 1000) },
        { name, type: "number", config, values: times.map((time) => points.get(time) ?? null) },
      ],
    });
    frame.fields[1].state = { seriesIndex };
    for (const field of frame.fields) field.display = getDisplayProcessor({ field, theme });
    return frame;
  });
  if (frames.length === 0) return "No data";
  const raw = { from: dateTime(start * 1000), to: dateTime(end * 1000) };
  const { options } = panel;
  return (
    <TimeSeries {...{ frames, width, height, options }} legend={options.legend} timeRange={{ ...raw, raw }} timeZone="utc" />
  );
}

function Panel({ panel, ...range }) {
  if (panel.type === "row") return <h3 style={{ margin: 6 }}>{panel.title}</h3>;
  const Body = panel.type === "stat" ? Stat : Graph;
  return (
    <PanelChrome
      title={panel.title}
      width={panel.gridPos.w * cell.width - cell.gap}
      height={panel.gridPos.h * cell.height - cell.gap}
      padding={Body === Stat ? "none" : "md"}
    >
      {(width, height) => <Body {...{ panel, width, height }} {...range} />}
    </PanelChrome>
  );
}

const style = `
  * { box-sizing: border-box }
  body { background: ${theme.colors.background.canvas}; color: ${theme.colors.text.primary}; font: 14px sans-serif }
  ul { margin: 0; padding: 0 }
  button { color: inherit }`;
const root = createRoot(document.querySelector("main"));

window.show = async ({ dashboard, ...range }) => {
  flushSync(() => root.render(null));
  flushSync(() =>
    root.render(
      <ThemeContext.Provider value={theme}>
        <style>{style}</style>
        <b>{dashboard.title}</b>
        {dashboard.templating.list.map((variable) => ` | ${variable.label}: ${variable.shown}`)}
        {dashboard.panels.map(({ id, gridPos: { x, y } }, i) => (
          <div key={id} style={{ position: "absolute", left: x * cell.width, top: (y + 1) * cell.height }}>
            <Panel panel={dashboard.panels[i]} {...range} />
          </div>
        ))}
      </ThemeContext.Provider>,
    ),
  );
  // A graph is drawn only after its legend has been measured.
  const graphs = dashboard.panels.filter((panel) => panel.type === "timeseries" && listSeries(panel).length > 0);
  for (let frame = 0; document.querySelectorAll("canvas").length < graphs.length; frame++) {
    if (frame === 600) throw new Error(`${dashboard.title}: a graph was not drawn`);
    await new Promise(requestAnimationFrame);
  }
};
