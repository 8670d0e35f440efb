#!/usr/bin/env bash
# Checks the text and colour of every stat panel while a real cluster is healthy, loses its quorum, and loses its
# servers. One Prometheus scrapes the cluster; another receives its pushed metrics, which outlive their process.
# usage: test-tiles.sh      PFLEX=BINARY names the build to test
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/telemetry-tools.sh"
. "$(dirname "$0")/../lib/scrape.sh"

offset=16000 dashboards=$root/deploy/grafana
pushed=127.0.0.1:$((9091 + offset)) relay=127.0.0.1:$((8429 + offset))

healthy='Objectives missed: n/a, blue
Split brain: n/a, blue
Peers unreachable: n/a, blue
Backups overdue: n/a, blue
Failed jobs: n/a, blue
Targets unusable: n/a, blue
Health: ok, green
Unavailable PGs: 0, green
Degraded PGs: 0, green
Unreadable chunks: 0, green
Stale or down processes: 0, green
Devices down: 0, green'
# The servers report unreadable chunks themselves.
no_quorum=$(sed '/^Unreadable chunks/!s/:.*/: No data, red/' <<<"$healthy")
no_servers=${no_quorum/0, green/No data, red}

end() {
  started_end
  cluster_end "$1"
}

# Prints the queries of three panels as recording rules, at the default sample interval.
panel_rules() {
  jq -s '{groups: [{name: "panels", rules: [.[].panels[] | select(.title | IN("Health", "Devices down", "Leader"))
    | {record: (.title | gsub(" "; "_")), expr: (.targets[0].expr | gsub("\\$\\{sample_interval\\}"; "1m"))}]}]}' \
    "$dashboards"/{overview,quorum}.json
}

# displays STORE TILES FILE...
displays() { diff <(echo "$2") <(tiles "$1" 2s "${@:3}"); }

# expect STATE TILES: series take two sample intervals and 15 s to expire.
expect() {
  local store
  for store in "$scraped" "$pushed"; do
    wait_for 60 "the tiles of $store" displays "$store" "$2" "$dashboards"/*.json ||
      displays "$store" "$2" "$dashboards"/*.json >&2 || die "wrong tiles $1"
  done
  say "tiles: correct in both stores $1"
}

# is_green STORE JQ-FILTER: whether Health, as the filter changes it, is green.
is_green() {
  jq ".panels |= map(select(.title == \"Health\") | $2)" "$dashboards/overview.json" >"$cluster_dir/planted.json"
  displays "$1" 'Health: ok, green' "$cluster_dir/planted.json"
}

# expect_planted BUG STORE JQ-FILTER: with the bug, Health must be green although there is no quorum.
expect_planted() {
  is_green "$2" "$3" >&2 || die "the planted bug was not found: $1"
  say "tiles: found the planted bug: $1"
}

"$root/scripts/build/setup.sh" telemetry
telemetry_tools
tile_tools
panel_rules >"$tools/panels.yml"
cp "$root/scripts/test/elections-test.yml" "$tools/"
promtool test rules "$tools/elections-test.yml" >&2

unset "${!OTEL_@}"
cluster_start tiles $offset --device-size 1GiB
trap 'end $?' EXIT
# The receiver needs the cluster's directory, and the processes need the receiver's URL.
"$pflex" down --dir "$cluster_dir" >>"$cluster_dir/up.log" 2>&1 || die "the cluster did not stop"
receiver_start "$pushed" "$relay"
export OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf OTEL_EXPORTER_OTLP_METRICS_ENDPOINT=$receiver_url
export OTEL_METRIC_EXPORT_INTERVAL=2000 OTEL_TRACES_EXPORTER=none OTEL_LOGS_EXPORTER=none
cluster_up --otlp "$receiver_url"
scrape_start 127.0.0.1:$((9090 + offset))
expect "with a healthy cluster" "$healthy"

plain='.targets[0].expr = "max(pflex_cluster_health)"'
range='del(.targets[0] | .instant, .range) | .fieldConfig.defaults.thresholds.steps[0].color = "green"'
# A range has a point only at each step, and a fast machine would end the healthy period between two of them.
wait_for 60 "a healthy point in the range" is_green "$scraped" "$plain | $range"

# The leader dies first, so its last report is "ok".
victim=$(leader)
process_kill "$victim"
if [ "$victim" = mdm1 ]; then process_kill mdm2; else process_kill mdm1; fi
expect "without a quorum" "$no_quorum"

expect_planted "the last value of the range" "$scraped" "$plain | $range"
expect_planted "the last value that a dead leader pushed" "$pushed" "$plain"

for server in sds1 sds2 sds3; do process_kill "$server"; done
expect "without servers" "$no_servers"
