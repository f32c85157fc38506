// Saves pictures of the dashboards, with data from Prometheus. It uses Grafana's components, but not
// its server, so it only approximates the layout.
import { mkdir, readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { parseArgs } from "node:util";
import { build } from "esbuild";
import { chromium } from "playwright-core";

const { values: flags } = parseArgs({
  options: {
    prometheus: { type: "string", default: "http://127.0.0.1:9090" },
    out: { type: "string", default: "bin/pictures" },
    minutes: { type: "string", default: "15" },
    end: { type: "string", default: new Date().toISOString() },
    only: { type: "string", default: "" }, // a regular expression for CLUSTER/DASHBOARD
  },
});
const step = 15;
const end = Math.floor(Date.parse(flags.end) / 1000 / step) * step;
const start = end - flags.minutes * 60;
const dashboards = join(import.meta.dirname, "../../grafana");

async function ask(path, form) {
  const response = await fetch(`${flags.prometheus}/api/v1/${path}?${new URLSearchParams(form)}`);
  const body = await response.json();
  if (!response.ok) throw new Error(`${JSON.stringify(form)}: ${body.error}`);
  return body.data;
}

// Gives each variable its first value, and each target its result.
async function fill(dashboard, cluster) {
  const values = {
    cluster,
    datasource: "Prometheus",
    __interval: `${step}s`,
    __range: `${end - start}s`,
    __rate_interval: "1m",
    __rate_interval_ms: 60000,
  };
  const expand = (text) => text.replace(/\$(\w+)/g, (whole, name) => values[name] ?? whole);
  for (const variable of dashboard.templating.list) {
    if (variable.type === "query" && !variable.allValue) {
      const [, series, label] = expand(variable.query.query).match(/label_values\((.*), (\w+)\)/);
      values[variable.name] ??= (await ask(`label/${label}/values`, { "match[]": series, start, end }))[0];
    }
    values[variable.name] ??= variable.allValue ?? variable.query;
    variable.shown = variable.allValue ? "All" : values[variable.name];
  }
  for (const target of dashboard.panels.flatMap((panel) => panel.targets ?? [])) {
    const form = { query: expand(target.expr), time: end, start, end, step };
    target.result = (await ask(target.instant ? "query" : "query_range", form)).result;
  }
}

const bundle = await build({
  entryPoints: [join(import.meta.dirname, "page.jsx")],
  bundle: true,
  write: false,
  outdir: "unused",
  external: ["monaco-editor"], // large, and no panel loads it
  define: { "process.env.NODE_ENV": '"production"', global: "window" },
});
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium" });
try {
  const page = await browser.newPage({ viewport: { width: 1440, height: 400 }, locale: "en-US" });
  page.setDefaultTimeout(300_000);
  page.on("pageerror", (error) => {
    console.error(error);
    process.exitCode = 1;
  });
  // The components need an origin for localStorage. No request leaves the browser.
  await page.route("**/*", (route) => route.fulfill({ contentType: "text/html", body: "<!doctype html><main></main>" }));
  await page.goto("http://localhost/");
  for (const { path, text: content } of bundle.outputFiles) {
    await (path.endsWith(".css") ? page.addStyleTag({ content }) : page.addScriptTag({ content }));
  }
  for (const cluster of await ask("label/malachi_cluster/values", { start, end })) {
    const directory = join(flags.out, encodeURIComponent(cluster));
    for (const file of await readdir(dashboards)) {
      if (!new RegExp(flags.only).test(`${cluster}/${file}`)) continue;
      const dashboard = JSON.parse(await readFile(join(dashboards, file), "utf8"));
      await fill(dashboard, cluster);
      await page.evaluate((text) => window.show(JSON.parse(text)), JSON.stringify({ dashboard, start, end, step }));
      await mkdir(directory, { recursive: true });
      const path = join(directory, file.replace(".json", ".png"));
      await page.screenshot({ path, fullPage: true });
      console.log(path);
    }
  }
} finally {
  await browser.close();
}
