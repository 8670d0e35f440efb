#!/usr/bin/env bash
# Tests dashboards and alerts against a real cluster under load with injected faults, on three stores. One Prometheus
# scrapes the cluster. The cluster pushes its metrics at the default interval: first by gRPC through a collector to
# VictoriaMetrics, then by http/protobuf to a second Prometheus. Every panel and alert query must return data
# from each store, and each fault must trigger its alerts and annotations. The overview dashboard is rendered as an SVG.
# test-tiles.sh, test-grafana.sh and test-alerts.sh run first: the stat panels, the shipped Grafana, the other alerts.
# usage: test-telemetry.sh [PICTURE]      default: telemetry.svg beside the build. As root a disk fails, too.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/failing-disk.sh"
. "$(dirname "$0")/../lib/telemetry-tools.sh"
. "$(dirname "$0")/../lib/scrape.sh"
. "$(dirname "$0")/../lib/offsite.sh"

picture=${1:-$target_dir/telemetry.svg}
offset=14000 dashboards=$root/deploy/grafana rules=$root/deploy/prometheus
victoria=127.0.0.1:$((8428 + offset)) pushed=127.0.0.1:$((9091 + offset))
collector=127.0.0.1:$((4317 + offset)) collector_http=127.0.0.1:$((4318 + offset))
moments=() failed=0

end() {
  local status=$1
  started_end
  peer_end
  failing_disk_end || true
  cluster_end "$status"
}

# Prints every query as `WHERE <tab> QUERY`. Dashboard variables get their defaults, and alert thresholds are removed so
# that a healthy cluster returns data. Grafana's $__rate_interval is max(step + interval, 4 x interval), where the
# interval is the query's min step or else 15 s. At the default time range the step is no longer than the interval.
# A tile's fallback to "n/a" is removed, since it would hide a misspelled metric. For that reason too, both sides of an
# alert's `unless` must have data.
queries() {
  jq -r --arg volume "$1" 'def seconds: (.[:-1] | tonumber) * {s: 1, m: 60}[.[-1:]];
    (.templating.list | map({key: "$\(.name)", value: .current.value}) | from_entries) as $defaults
    | .uid as $of | .panels[] | .title as $title | .targets[]
    | (.interval // "15s" | $defaults[.] // . | 4 * seconds) as $window
    | (.expr | gsub("\\$\\{sample_interval\\}"; $defaults["$sample_interval"]) | sub(" or -count\\(.*"; "")) as $expr
    | "\($of): \($title)\t\($expr | gsub("\\$__rate_interval"; "\($window)s") | gsub("\\$volume"; $volume))"' \
    "$dashboards"/*.json
  curl -s "http://$scraped/api/v1/rules" |
    jq -r '" (>|==) [0-9.]+" as $threshold | .data.groups[].rules[]
      | (.query | split(" unless ") | if length > 1 then join(" and ") | gsub($threshold; "") else .[0] end) as $query
      | "alert \(.name)\t\($query | sub("\($threshold)$"; ""))"'
}

# expect_data NAME STORE: every query must return data from the store.
expect_data() {
  local name=$1 store=$2 missing=0 count=0 volume where query
  wait_for 200 "writes in $name" answers "$store" 'rate(pflex_sdc_io_transferred_bytes_total{pflex_operation="write"}[4m]) > 0'
  wait_for 90 "two samples of all seven processes in $name" answers "$store" \
    'count(count_over_time(process_uptime_seconds[4m]) > 1) == 7'
  volume=$(curl -s "http://$store/api/v1/label/pflex_volume_id/values" | jq -r '.data | join("|")')
  while IFS=$'\t' read -r where query; do
    # The `up` metric exists only in a store that scrapes.
    if [ "$store" != "$scraped" ] && [[ $query == "up{"* ]]; then continue; fi
    # These figures exist only for a coded pool, which this cluster lacks.
    if [[ $where == pflex-erasure:* && $query == *'(pflex_pool_'* ]]; then continue; fi
    # This gauge exists only without a leader; test-alerts.sh causes that.
    if [[ $query == *pflex_sds_grace_left_seconds* ]]; then continue; fi
    count=$((count + 1))
    wait_for 20 "$where" answers "$store" "$query" || { say "no data: $query"; missing=$((missing + 1)); }
  done < <(queries "$volume")
  say "telemetry: $((count - missing)) of $count queries return data from $name"
  failed=$((failed + missing))
}

# Prints the annotations' queries as recording rules, named like `Leader_changes`.
annotation_rules() {
  jq '{groups: [{name: "annotations", rules: [.annotations.list[] | .step as $step
    | {record: (.name | gsub(" "; "_")), expr: (.expr | gsub("\\$__interval"; $step))}]}]}' "$dashboards/overview.json"
}

# expect_annotation STORE NAME FROM TO: since $start, Grafana must show the annotation once, beginning in this period.
# Grafana joins the consecutive points of a series into one annotation.
expect_annotation() {
  local query times
  query=$(annotation_rules | jq -r --arg name "$2" '.groups[].rules[] | select(.record == $name).expr')
  times=$(curl -s "http://$1/api/v1/query_range" --data-urlencode "query=$query" -d "start=$start&end=$(date +%s)&step=15" |
    jq -c '[.data.result[].values | map(.[0]) | . - map(. + 15) | .[]]')
  jq -e --argjson from "$3" --argjson to "$4" 'length == 1 and .[0] >= $from and .[0] <= $to' <<<"$times" >/dev/null ||
    { say "telemetry: $1 has the annotation $2 at $times, expected once from $3 to $4"; failed=$((failed + 1)); }
}

# A fixed request rate, so that requests issued during a stall are delayed too, as in real applications.
start_load() {
  fio --ioengine=nbd --uri="$(nbd_uri measured)" --bs=4k --time_based --runtime=1200 --output=/dev/null \
    --name=load --rw=randrw --size=256m --iodepth=128 --rate_iops=200 \
    --name=log --rw=write --size=16m --iodepth=1 --rate_iops=10 --fsync=1 & started+=($!)
}

# happens TEXT: marks this moment in the picture.
happens() { moments+=(--moment "$(date +%s.%N)=$1"); say "telemetry: $1"; }
expect_alert() { wait_for 60 "the alert $1" raised "$1" || failed=$((failed + 1)); }

"$root/scripts/build/setup.sh" telemetry
telemetry_tools
"$root/scripts/build/dashboards.py" --check
check_dashboards "$dashboards"/*.json
check_dashboards "$root/deploy/container/dashboards"/*.json
promtool check rules "$rules/pflex-rules.yml" >&2
promtool check config "$rules/prometheus.yml" >/dev/null
promtool test rules "$rules/pflex-rules-test.yml" >&2
annotation_rules >"$tools/annotations.yml"
cp "$root/scripts/test/annotations-test.yml" "$tools/"
promtool test rules "$tools/annotations-test.yml" >&2
"$root/scripts/test/test-tiles.sh"
"$root/scripts/test/test-grafana.sh" up
"$root/scripts/test/test-grafana.sh" compose
"$root/scripts/test/test-alerts.sh"

unset "${!OTEL_@}"
cluster_start telemetry $offset --otlp "http://$collector"
trap 'end $?' EXIT
say "telemetry: the cluster is up"

compose_store_start "$victoria"
collector_start "$collector" "$collector_http" "$victoria"
scrape_start 127.0.0.1:$((9090 + offset))
volume_ready measured 256MiB || die "the volume cannot be opened"
start_load
load=$!
offsite_start
expect_data "VictoriaMetrics, by gRPC through a collector" "$victoria"

# Prometheus takes only metrics, so traces and logs go to the collector's HTTP port.
kill "$load"
wait "$load" || true
"$pflex" down --dir "$cluster_dir" >>"$cluster_dir/up.log" 2>&1 || die "the cluster did not stop"
receiver_start "$pushed" 127.0.0.1:$((8429 + offset))
export OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf OTEL_EXPORTER_OTLP_COMPRESSION=gzip
export OTEL_EXPORTER_OTLP_METRICS_ENDPOINT=$receiver_url
export OTEL_EXPORTER_OTLP_ENDPOINT=http://$collector_http
cluster_up --otlp "$OTEL_EXPORTER_OTLP_ENDPOINT"
if [ "$(id -u)" = 0 ]; then failing_disk_add sds1 || die "sds1 has no second disk"; fi
wait_for 60 "the volume" nbdinfo --size "$(nbd_uri measured)"
start_load
expect_data "Prometheus, by http/protobuf" "$pushed"
expect_data "Prometheus, by scraping" "$scraped"
answers "$pushed" 'count(sum by (pflex_signal) (pflex_telemetry_sent_total) > 0) == 3' || die "a signal was not sent by HTTP"
if answers "$pushed" 'pflex_telemetry_lost_total > 0'; then die "telemetry was lost by HTTP"; fi
offsite_end

# The scenario shown in the picture. The cluster is healthy again at its end.
if raised PflexProcessDown; then die "an alert is firing although nothing was killed"; fi
start=$(date +%s)
sleep 30
victim=$(leader)
happens "the MDM leader, $victim, is killed"
leader_killed=$(date +%s)
process_kill "$victim"
sleep 45 # an MDM counts as down after 30 s
process_start "$victim"
happens "$victim is started again"
sleep 20
if [ -n "$failing_disk" ]; then
  happens "one of two disks of the storage server sds1 fails"
  failing_disk_fail
  expect_alert PflexDeviceLost
  sleep 30
fi
happens "sds1 is killed"
server_killed=$(date +%s)
process_kill sds1
for alert in PflexProcessDown PflexGroupsDegraded; do expect_alert "$alert"; done
wait_for 120 "an export while sds1 is down" answers "$pushed" \
  'pflex_cluster_component_count{pflex_component_kind="sds", pflex_state="down"} > 0'
sleep 20
if [ -n "$failing_disk" ]; then failing_disk_work; fi
happens "sds1 is started again, and its disks work"
process_start sds1
wait_for 300 "the resync of sds1" "$pflex" status --check || failed=$((failed + 1))
sleep 30

# An annotation may lag by an election, an export interval and a step.
for store in "$scraped" "$pushed"; do
  expect_annotation "$store" Leader_changes "$leader_killed" $((leader_killed + 100))
  expect_annotation "$store" Servers_down "$server_killed" $((server_killed + 100))
done

"$root/scripts/test/telemetry-picture.py" --store "http://$scraped" --from "$start" --to "$(date +%s)" "${moments[@]}" >"$picture"
say "telemetry: the overview of this run is in $picture"
[ "$failed" = 0 ] || die "$failed queries, alerts or annotations failed"
say "telemetry: each fault triggered its alerts and annotations"
