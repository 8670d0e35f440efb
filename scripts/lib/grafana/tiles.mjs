// Prints what each stat panel displays now, as `TITLE: TEXT, COLOUR`.
// usage: tiles.mjs HOST:PORT SAMPLE-INTERVAL DASHBOARD.json...
/* global console, process */
import { readFileSync } from "node:fs";
import { tiles } from "./panels.mjs";

const [store, sampleInterval, ...files] = process.argv.slice(2);
const dashboards = files.map((file) => JSON.parse(readFileSync(file, "utf8")));
console.log((await tiles({ store, sampleInterval, timeInterval: sampleInterval }, dashboards)).join("\n"));
