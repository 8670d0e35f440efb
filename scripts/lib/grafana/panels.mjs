// What a panel displays. Grafana's own code computes the step, and reduces, maps and colours the values; the request
// and the data frames imitate its Prometheus data source.
/* global fetch, URLSearchParams */
import { createRequire } from "node:module";

// Grafana expects a browser's `navigator`, which Node 20 lacks. Its ES modules need a bundler.
globalThis.navigator ??= { languages: ["en-US"] };
const grafana = createRequire(import.meta.url)("@grafana/data");
const theme = grafana.createTheme();
// Half of a wide screen. Grafana asks for one point per pixel.
const PANEL_PIXELS = 900;

export const seconds = (duration) => grafana.rangeUtil.intervalToMs(duration) / 1000;

// Returns the series of a query now. `source` has the store's address and the intervals of the data source and the samples.
export async function query(source, dashboard, target) {
  const now = Date.now();
  const minStep = (target.interval ?? target.step ?? source.timeInterval).replace("$sample_interval", source.sampleInterval);
  const range = grafana.rangeUtil.convertRawToRange(dashboard.time);
  const step = grafana.rangeUtil.calculateInterval(range, PANEL_PIXELS, minStep).intervalMs / 1000;
  const align = (time) => Math.floor(time / 1000 / step) * step;
  const [path, times] = target.instant ? ["query", { time: now / 1000 }] : ["query_range", { start: align(range.from), end: align(now), step }];
  const expr = target.expr
    .replaceAll("${sample_interval}", source.sampleInterval)
    .replaceAll("$__rate_interval", `${Math.max(step + seconds(minStep), 4 * seconds(minStep))}s`)
    .replaceAll("$__interval", `${step}s`)
    .replaceAll("$__to", now);
  const body = new URLSearchParams({ query: expr, ...times });
  const answer = await (await fetch(`http://${source.store}/api/v1/${path}`, { method: "POST", body })).json();
  if (answer.status !== "success") throw new Error(`${expr}: ${answer.error}`);
  return answer.data.result.map((series) => ({ labels: series.metric, points: series.values ?? [series.value] }));
}

// Returns what a stat panel displays now, as `TITLE: TEXT, COLOUR`.
async function tile(source, dashboard, { title, targets, fieldConfig, options }) {
  const series = (await Promise.all(targets.map((target) => query(source, dashboard, target)))).flat();
  const data = series.map(({ points }) => frame(points, fieldConfig.defaults));
  const values = grafana.getFieldDisplayValues({ ...options, data, fieldConfig, theme, replaceVariables: (text) => text });
  return values.map(({ display }) => `${title}: ${grafana.formattedValueToString(display)}, ${colourName(display.color)}`);
}

// Returns what all stat panels of the dashboards display now.
export async function tiles(source, dashboards) {
  const ofDashboard = (dashboard) => dashboard.panels.filter(({ type }) => type === "stat").map((panel) => tile(source, dashboard, panel));
  return (await Promise.all(dashboards.flatMap(ofDashboard))).flat();
}

function frame(points, config) {
  return grafana.createDataFrame({
    fields: [
      { name: "Time", type: "time", values: points.map(([time]) => time * 1000) },
      { name: "Value", type: "number", values: points.map(([, value]) => Number(value)), config },
    ],
  });
}

function colourName(colour) {
  return ["green", "orange", "red", "blue"].find((name) => theme.visualization.getColorByName(name) === colour) ?? colour;
}
