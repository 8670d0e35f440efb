#!/usr/bin/env bash
# Tests dashboards and alerts against a real cluster under load with injected faults. Prometheus scrapes the cluster;
# VictoriaMetrics receives the same metrics over OTLP through a collector. Every panel and alert query must return data
# from both, and each fault must trigger its alerts. The overview dashboard of the run is rendered as an SVG.
# test-alerts.sh runs first and covers the remaining alerts.
# usage: test-telemetry.sh [PICTURE]      default: telemetry.svg beside the build. As root a disk fails, too.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/failing-disk.sh"
. "$(dirname "$0")/../lib/telemetry-tools.sh"
. "$(dirname "$0")/../lib/scrape.sh"

picture=${1:-$target_dir/telemetry.svg}
offset=14000 dashboards=$root/deploy/grafana rules=$root/deploy/prometheus
pushed=127.0.0.1:$((8428 + offset)) collector=127.0.0.1:$((4317 + offset))
moments=() failed=0

end() {
  local status=$1
  started_end
  failing_disk_end || true
  cluster_end "$status"
}

# Prints every query as `WHERE <tab> QUERY`. Dashboard variables are substituted, and alert thresholds are removed so
# that a healthy cluster returns data.
queries() {
  jq -r --arg volume "$1" '.uid as $of | .panels[] | .title as $title | .targets[]
    | "\($of): \($title)\t\(.expr | gsub("\\$__rate_interval"; "20s") | gsub("\\$volume"; $volume))"' "$dashboards"/*.json
  curl -s "http://$scraped/api/v1/rules" |
    jq -r '.data.groups[].rules[] | "alert \(.name)\t\(.query | sub(" (>|==) [0-9.]+$"; ""))"'
}

# happens TEXT: marks this moment in the picture.
happens() { moments+=(--moment "$(date +%s.%N)=$1"); say "telemetry: $1"; }
expect_alert() { wait_for 60 "the alert $1" raised "$1" || failed=$((failed + 1)); }

"$root/scripts/build/setup.sh" telemetry
telemetry_tools
"$root/scripts/build/dashboards.py" --check
check_dashboards "$dashboards"/*.json
promtool check rules "$rules/pflex-rules.yml" >&2
promtool check config "$rules/prometheus.yml" >/dev/null
promtool test rules "$rules/pflex-rules-test.yml" >&2
"$root/scripts/test/test-alerts.sh"

export OTEL_METRIC_EXPORT_INTERVAL=2000
cluster_start telemetry $offset --otlp "http://$collector"
trap 'end $?' EXIT
say "telemetry: the cluster is up"
mkdir "$cluster_dir/stores"

scrape_start 127.0.0.1:$((9090 + offset))
victoria-metrics -storageDataPath="$cluster_dir/stores/pushed" -httpListenAddr="$pushed" -opentelemetry.usePrometheusNaming \
  -relabelConfig="$rules/otlp-relabel.yml" -search.latencyOffset=1ms 2>"$cluster_dir/stores/victoria.log" & started+=($!)
export ROTEL_EXPORTER_STORE_PROTOCOL=http ROTEL_EXPORTER_STORE_METRICS_ENDPOINT=http://$pushed/opentelemetry/v1/metrics
rotel start --pid-file "$cluster_dir/stores/rotel.pid" --otlp-grpc-endpoint "$collector" \
  --otlp-http-endpoint "127.0.0.1:$((4318 + offset))" --exporters store:otlp,nowhere:blackhole \
  --exporters-metrics store --exporters-traces nowhere --exporters-logs nowhere >"$cluster_dir/stores/rotel.log" 2>&1 & started+=($!)
wait_for 30 "series of all seven processes by OTLP" answers "$pushed" 'count(process_uptime_seconds) == 7'

if [ "$(id -u)" = 0 ]; then failing_disk_add sds1 || die "sds1 has no second disk"; fi
volume_ready measured 256MiB || die "the volume cannot be opened"
# A fixed request rate, so that requests issued during a stall are delayed too, as in real applications.
fio --ioengine=nbd --uri="$(nbd_uri measured)" --bs=4k --time_based --runtime=1200 --output=/dev/null \
  --name=load --rw=randrw --size=256m --iodepth=128 --rate_iops=200 \
  --name=log --rw=write --size=16m --iodepth=1 --rate_iops=10 --fsync=1 & started+=($!)
for store in "$scraped" "$pushed"; do
  wait_for 60 "writes in the store" answers "$store" 'rate(pflex_sdc_io_transferred_bytes_total{pflex_operation="write"}[20s]) > 0'
done
volume=$(curl -s "http://$scraped/api/v1/label/pflex_volume_id/values" | jq -r '.data | join("|")')

for store in "$scraped" "$pushed"; do
  missing=0 count=0
  while IFS=$'\t' read -r where query; do
    # The `up` metric exists only in a store that scrapes.
    if [ "$store" = "$pushed" ] && [[ $query == "up{"* ]]; then continue; fi
    count=$((count + 1))
    wait_for 20 "$where" answers "$store" "$query" || { say "no data: $query"; missing=$((missing + 1)); }
  done < <(queries "$volume")
  say "telemetry: $((count - missing)) of $count queries return data from $([ "$store" = "$scraped" ] && echo Prometheus || echo VictoriaMetrics)"
  failed=$((failed + missing))
done

# The scenario shown in the picture. The cluster is healthy again at its end.
if raised PflexProcessDown; then die "an alert is firing although nothing was killed"; fi
start=$(date +%s)
sleep 30
victim=$(leader)
happens "the MDM leader, $victim, is killed"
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
process_kill sds1
for alert in PflexProcessDown PflexGroupsDegraded; do expect_alert "$alert"; done
sleep 20
if [ -n "$failing_disk" ]; then failing_disk_work; fi
happens "sds1 is started again, and its disks work"
process_start sds1
wait_for 60 "status --check" "$pflex" status --check || failed=$((failed + 1))
sleep 30

"$root/scripts/test/telemetry-picture.py" --store "http://$pushed" --from "$start" --to "$(date +%s)" "${moments[@]}" >"$picture"
say "telemetry: the overview of this run is in $picture"
[ "$failed" = 0 ] || die "$failed queries or alerts failed"
say "telemetry: each fault triggered its alerts"
