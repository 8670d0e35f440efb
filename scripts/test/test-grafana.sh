#!/usr/bin/env bash
# Checks that the shipped Grafana shows the present: the first view and each change of leader take under 15 s, and no
# election turns a tile red. The store's flags, the data source, the dashboards and the export interval are those of
# `pflex up --grafana`, or of compose.yaml. VictoriaMetrics runs without its container; watch.mjs stands in for Grafana.
# usage: test-grafana.sh up|compose      PFLEX=BINARY names the build to test
# shellcheck disable=SC2016  # the variables in single quotes are jq's
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/telemetry-tools.sh"
. "$(dirname "$0")/../lib/scrape.sh"

setup=${1:-} offset=17000 limit_ms=15000 no_quorum_limit_ms=30000 failed=0 up=''
store=127.0.0.1:$((8428 + offset))
among "$setup" "up compose" || die "usage: test-grafana.sh up|compose"

end() {
  started+=(${up:+"$up"})
  started_end
  cluster_end "$1"
}

epoch_ms() { date +%s%3N; }

# watch_start DATA-SOURCE DASHBOARDS: opens the dashboards before the first metrics arrive, which is the slowest case.
watch_start() {
  node "$tools/tiles-$grafana_version/watch.mjs" "$store" "$1" "$2" >"$views" &
  started=($! "${started[@]}") # it must end before the store
  wait_for 60 "the empty dashboards" test -s "$views"
}

# The stand-in for Docker only records the containers' commands; `up` then waits until their ports answer.
start_up() {
  local engine=$cluster_dir/engine command files
  mkdir -p "$engine/containers" "$engine/grafana/api"
  ln -s "$root/tests/kit/engine.sh" "$engine/docker"
  PATH=$engine:$PATH
  "$pflex" up --dir "$cluster_dir" --grafana >>"$cluster_dir/up.log" 2>&1 & up=$!
  wait_for 60 "Grafana's container" compgen -G "$engine/containers/*-grafana"
  command=$(cat "$engine/containers"/*-store) files=$(echo "$cluster_dir"/grafana-*)
  # shellcheck disable=SC2086  # the words after the image are the flags
  store_start "$store" "$files/otlp-relabel.yml" ${command#*/victoria-metrics:* }
  watch_start "$files/datasource.yaml" "$files"
  touch "$engine/grafana/api/health"
  python3 -m http.server --bind 127.0.0.1 --directory "$engine/grafana" $((3000 + offset)) &>/dev/null & started+=($!)
  wait "$up" || die "pflex up --grafana failed"
  up=''
}

start_compose() {
  local collector=127.0.0.1:$((4317 + offset)) variable
  "$pflex" down --dir "$cluster_dir" >>"$cluster_dir/up.log" 2>&1 || die "the cluster did not stop"
  compose_store_start "$store"
  collector_start "$collector" 127.0.0.1:$((4318 + offset)) "$store"
  watch_start "$(compose_mount /etc/grafana/provisioning/datasources/pflex.yaml)" \
    "$(compose_mount /var/lib/grafana/dashboards/pflex)"
  while read -r variable; do export "${variable?}"; done < <(sed -n 's/"//g; s/^ *\(OTEL_\w*\): /\1=/p' "$root/compose.yaml")
  export OTEL_EXPORTER_OTLP_ENDPOINT=http://$collector
  cluster_up --otlp "$OTEL_EXPORTER_OTLP_ENDPOINT"
}

# Marks the start of an event, and where its views begin.
mark() { since=$(epoch_ms) first_line=$(($(wc -l <"$views") + 1)); }

# first_view CONDITION: prints the first such view since the mark. The condition can use $leader.
first_view() { tail -n "+$first_line" "$views" | jq -cen --arg leader "$leading" "first(inputs | select($1))"; }

# expect WHAT LIMIT-MS CONDITION: waits well beyond the limit, so that a failure has a figure.
expect() {
  local took
  wait_for 150 "$1" first_view "$3" || die "the last view: $(tail -n 1 "$views")"
  took=$(($(first_view "$3" | jq .shown) - since))
  say "grafana ($setup): $1 after $took ms"
  [ "$took" -lt "$2" ] || { say "  FAILED: the limit is $2 ms"; failed=$((failed + 1)); }
}

# Succeeds once the leader is no longer $leading, and updates that.
new_leader() { local now; now=$(leader) && [ "$now" != "$leading" ] && leading=$now; }

red='(.tiles | any(endswith("red")))'
only_leader='.leaders == [$leader]'
health() { echo "(.tiles | any(startswith(\"Health: $1\")))"; }

"$root/scripts/build/setup.sh" telemetry
telemetry_tools
tile_tools

unset "${!OTEL_@}"
cluster_start grafana $offset --device-size 1GiB
trap 'end $?' EXIT
views=$cluster_dir/views.json
"start_$setup"
mark
leading=$(leader)
expect "the first view" $limit_ms "$(health ok) and ($red | not) and $only_leader and (.rates | length) == 3"
elections_line=$(wc -l <"$views")

# After a transfer, the former leader may report that it follows before the new one reports anything.
mark
"$pflex" mdm transfer-leader >/dev/null
wait_for 30 "another leader" new_leader
expect "a transferred leadership" $limit_ms "$only_leader and (.annotated | index(\$leader))"

mark
process_kill "$leading"
wait_for 30 "another leader" new_leader
expect "the successor of a killed leader" $limit_ms "$only_leader and $(health degraded)"

if tail -n "+$elections_line" "$views" | jq -cen "first(inputs | select($red))" >&2; then
  say "  FAILED: an election turned a tile red"
  failed=$((failed + 1))
fi

mark
process_kill "$leading"
expect "a lost quorum" $no_quorum_limit_ms "$(health 'No data, red') and .leaders == []"

[ "$failed" = 0 ] || die "$failed checks of the shipped Grafana failed"
say "grafana ($setup): no election turned a tile red"
