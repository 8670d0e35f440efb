// Prints what the provisioned dashboards display, twice a second, as a line of JSON. A browser may have asked just
// before a change, so `shown` is the time of the answer plus the dashboards' refresh interval, in ms since the epoch.
// usage: watch.mjs HOST:PORT DATASOURCE.yaml DASHBOARD-DIRECTORY
/* global console, process */
import { readdirSync, readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { query, seconds, tiles } from "./panels.mjs";

const [store, dataSource, dir] = process.argv.slice(2);
const files = readdirSync(dir).filter((name) => name.endsWith(".json"));
const dashboards = files.map((name) => JSON.parse(readFileSync(`${dir}/${name}`, "utf8")));
const [overview, quorum] = ["pflex-overview", "pflex-quorum"].map((uid) => dashboards.find((one) => one.uid === uid));
const source = {
  store,
  timeInterval: readFileSync(dataSource, "utf8").match(/^ *timeInterval: (\w+)/m)?.[1] ?? "15s", // Grafana's default
  sampleInterval: overview.templating.list.find(({ name }) => name === "sample_interval").current.value,
};
// By default, Grafana allows no refresh interval below 5 s.
const refresh = Math.max(5, ...dashboards.map((one) => seconds(one.refresh)));

const graph = (title) => query(source, quorum, quorum.panels.find((panel) => panel.title === title).targets[0]);
const instances = (series) => series.map(({ labels }) => labels.instance).sort();

// The MDMs whose line is at 1 at the graph's right end.
async function leaders() {
  const series = await graph("Leader");
  const end = Math.max(...series.map(({ points }) => points.at(-1)[0]));
  return instances(series.filter(({ points }) => points.at(-1)[0] === end && points.at(-1)[1] === "1"));
}

// The store must accept every query, also those that are not watched.
for (const dashboard of dashboards) {
  for (const target of dashboard.panels.flatMap((panel) => panel.targets)) await query(source, dashboard, target);
}
for (;;) {
  const view = {
    tiles: await tiles(source, dashboards),
    leaders: await leaders(),
    rates: instances(await graph("Log syncs")),
    annotated: instances(await query(source, quorum, quorum.annotations.list.find(({ name }) => name === "Leader changes"))),
  };
  console.log(JSON.stringify({ shown: Date.now() + refresh * 1000, ...view }));
  await setTimeout(500);
}
