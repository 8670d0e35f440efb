#!/usr/bin/env bash
# Measures the cost of telemetry. Two identical clusters, one of which exports traces, metrics and logs, alternate on
# short 4 KiB jobs. Prints the median of each and the median paired overhead with its standard error, in requests per
# second and in CPU time per request.
# usage: bench-telemetry.sh [--seconds 2] [--rounds 40] [JOB...]   jobs: write4k-qd1 write4k-qd32 read4k-qd32
# shellcheck disable=SC2030,SC2031  # each cluster has its own subshell on purpose
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"
. "$(dirname "$0")/../lib/telemetry-tools.sh"

seconds=2 rounds=40 collector=''
read_options 'seconds rounds' "$@"
allow_words 'write4k-qd1 write4k-qd32 read4k-qd32'
jobs=("${words[@]}")
[ ${#jobs[@]} -gt 0 ] || jobs=(write4k-qd32 read4k-qd32 write4k-qd1)
scratch=$(mktemp -d)
declare -A dirs uris

end() {
  local status=$1 kind
  for kind in "${!dirs[@]}"; do (cluster_dir=${dirs[$kind]} && cluster_end "$status") || true; done
  [ -z "$collector" ] || { kill "$collector" && wait "$collector"; } 2>/dev/null || true
  rm -rf "$scratch"
  exit "$status"
}

# start KIND PORT-OFFSET [UP-ARGUMENTS...]
start() {
  cluster_start "telemetry-$1" "$2" --mdm 1 --sds 2 --device-size 2GiB "${@:3}"
  dirs[$1]=$cluster_dir
  trap 'end $?' EXIT
  volume_ready bench 512MiB || die "the volume bench cannot be opened"
  uris[$1]=$(nbd_uri bench)
  turn "$1" fill write 1m 4 >/dev/null
}

# turn KIND JOB RW BS DEPTH: prints requests per second and CPU microseconds per request
turn() {
  local cpu
  cluster_dir=${dirs[$1]}
  cpu=$(cpu_us)
  fio --name="$2" --ioengine=nbd --uri="${uris[$1]}" --rw="$3" --bs="$4" --iodepth="$5" --size=512m --runtime="$seconds" \
    --time_based --output="$scratch/out" --output-format=json 2>"$scratch/err" || die "fio failed: $(head -n 2 "$scratch/err")"
  cpu=$(($(cpu_us) - cpu))
  # shellcheck disable=SC2016  # the variables are those of jq
  fio_report "$scratch/out" -r --argjson cpu "$cpu" '.jobs[0] | (.read.total_ios + .write.total_ios) as $done | [.read.iops + .write.iops, $cpu / $done] | @tsv'
}

telemetry_tools
otlp=127.0.0.1:$((4317 + 20000))
rotel start --otlp-grpc-endpoint "$otlp" --otlp-http-endpoint "127.0.0.1:$((4318 + 20000))" --exporter blackhole >"$scratch/rotel" 2>&1 &
collector=$!
trap 'end $?' EXIT
start without 25000
start with 26000 --otlp "http://$otlp"

printf '%-13s %-12s %9s %9s %14s\n' job measured without with 'cost in %'
for job in "${jobs[@]}"; do
  case $job in write*) rw=randwrite ;; *) rw=randread ;; esac
  depth=${job##*qd}
  for round in $(seq "$rounds"); do
    # Alternate the order to cancel out ordering effects.
    if ((round % 2)); then order='without with'; else order='with without'; fi
    for kind in $order; do printf '%s\t%s\t%s\n' "$round" "$kind" "$(turn "$kind" "$job" $rw 4k "$depth")"; done
  done >"$scratch/turns"
  jq -rRs --arg job "$job" '
    def median: sort | (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2;
    [split("\n")[] | select(. != "") | split("\t") | {round: .[0], kind: .[1], values: (.[2:] | map(tonumber))}]
    | group_by(.round) | map({without: (map(select(.kind == "without"))[0].values), with: (map(select(.kind == "with"))[0].values)})
    | . as $pairs | [["requests/s", 0, -1], ["us of CPU", 1, 1]][] | . as [$what, $at, $sign]
    | ($pairs | map(100 * $sign * (.with[$at] / .without[$at] - 1))) as $costs | ($costs | median) as $cost
    # 1.4826 * MAD estimates the standard deviation; the standard error of a median is 1.2533 times that of a mean.
    | (1.2533 * 1.4826 * ($costs | map(. - $cost | fabs) | median) / ($costs | length | sqrt)) as $error
    | [$job, $what, ($pairs | map(.without[$at]) | median), ($pairs | map(.with[$at]) | median), $cost, $error] | @tsv' "$scratch/turns" |
    while IFS=$'\t' read -r name what without with cost error; do
      printf '%-13s %-12s %9.0f %9.0f %7.1f ± %.1f\n' "$name" "$what" "$without" "$with" "$cost" "$error"
    done
done
