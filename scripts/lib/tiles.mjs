// Prints what each stat panel displays now, as `TITLE: TEXT, COLOUR`. Grafana's own code reduces, maps and colours the
// values; the request and the data frames imitate its Prometheus data source.
// usage: tiles.mjs HOST:PORT SAMPLE-INTERVAL DASHBOARD.json...
/* global console, fetch, process, URLSearchParams */
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

// Grafana expects a browser's `navigator`, which Node 20 lacks. Its ES modules need a bundler.
globalThis.navigator ??= { languages: ["en-US"] };
const grafana = createRequire(import.meta.url)("@grafana/data");
const [store, sampleInterval, ...files] = process.argv.slice(2);
const theme = grafana.createTheme();

async function query(target) {
  const now = Date.now() / 1000;
  const [path, times] = target.instant ? ["query", { time: now }] : ["query_range", { start: now - 3600, end: now, step: 2 }];
  const body = new URLSearchParams({ query: target.expr.replaceAll("${sample_interval}", sampleInterval), ...times });
  const answer = await (await fetch(`http://${store}/api/v1/${path}`, { method: "POST", body })).json();
  if (answer.status !== "success") throw new Error(`${target.expr}: ${answer.error}`);
  return answer.data.result.map((series) => series.values ?? [series.value]);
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

const panels = files.flatMap((file) => JSON.parse(readFileSync(file, "utf8")).panels);
for (const { title, targets, fieldConfig, options } of panels.filter((panel) => panel.type === "stat")) {
  const series = (await Promise.all(targets.map(query))).flat();
  const data = series.map((points) => frame(points, fieldConfig.defaults));
  const values = grafana.getFieldDisplayValues({ ...options, data, fieldConfig, theme, replaceVariables: (text) => text });
  for (const { display } of values) {
    console.log(`${title}: ${grafana.formattedValueToString(display)}, ${colourName(display.color)}`);
  }
}
