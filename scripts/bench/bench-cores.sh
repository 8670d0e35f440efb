#!/usr/bin/env bash
# Measures thread scaling: four volumes under 4 KiB random IO, on clusters that differ in their devices per server (one
# data thread each), in alternating rounds. Prints medians: IOPS, their ratio to the first cluster's, and the busiest
# thread's CPU time per request. The reciprocal of that time is the IOPS limit with one core per thread and sufficiently
# fast disks.
# usage: bench-cores.sh [--seconds 2] [--rounds 5] [--devices 1,2,4] [--threads 1,2,4] [--depths 8,32] [--floor ENGINE]
#   --threads  the client's data threads
#   --depths   of each volume, at most 32 with --floor
#   --floor    also measures the reads of floor.c, whose devices share nothing, a loop, or their connections too
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

seconds=2 rounds=5 devices=1,2,4 threads=1,2,4 depths=8,32 floor=''
read_options 'seconds rounds devices threads depths floor' "$@"
allow_words ''
devices=${devices//,/ } threads=${threads//,/ } depths=${depths//,/ }
declare -A dir_of=() offset_of=()

# use DEVICES: directs the functions of cluster.sh to that cluster.
use() { cluster_dir=${dir_of[$1]} port_offset=${offset_of[$1]}; cluster_select; }

bench_end() {
  trap '' INT TERM
  # A cluster that did not start is only in cluster_dir.
  for cluster_dir in $(printf '%s\n' "${dir_of[@]}" "$cluster_dir" | sort -u); do (cluster_end "$1") || true; done
  rm -rf "$scratch"
  exit "$1"
}

fio_jobs() { for volume in v1 v2 v3 v4; do printf '%s\n' "--name=$volume" --ioengine=nbd "--uri=$(nbd_uri $volume)"; done; }

start() {
  offset_of[$1]=$((22000 - 2000 * ${#offset_of[@]}))
  cluster_start cores "${offset_of[$1]}" --devices "$1" --device-size 4GiB
  dir_of[$1]=$cluster_dir
  # An automatic split would make the rows incomparable.
  "$pflex" pool set-pgs default 64 >/dev/null
  # Disable busy polling, which would count as CPU time.
  for server in sds1 sds2 sds3; do
    process_stop $server
    PFLEX_SDS_BUSY_POLL_US=0 process_start $server
    wait_for 60 "$server to be back" "$pflex" status --check
  done
  for volume in v1 v2 v3 v4; do volume_ready $volume 256MiB || die "the volume $volume cannot be opened"; done
  fio_jobs | xargs fio --rw=write --bs=1m --size=256m >/dev/null
}

# The functions that measure print the IOPS first.
measure_pflex() {
  use "$1"
  fio_jobs | xargs "$root/scripts/bench/io_costs.py" threads "$cluster_dir" --rw="$rw" --bs=4k --iodepth="$depth" \
    --size=256m --runtime="$seconds" --time_based
  # Lets the checkpoint end.
  [ "$rw" = randread ] || sleep 3
}

measure_floor() {
  floor_target "$floor" 1024 --devices="$1" --layout="$layout" | xargs fio --name=floor --rw="$rw" --bs=4k \
    --iodepth=$((4 * depth)) --runtime="$seconds" --time_based --output-format=json --output="$scratch/fio.json"
  fio_report "$scratch/fio.json" '.jobs[0].read.iops | round'
}

row() { printf '%-10s %6s %-17s %7s %7s %6s %14s %14s %7s\n' "$@"; }

# compare LABEL MEASURE: prints a row for each number of devices.
compare() {
  local round count field figures
  rm -f "$scratch"/rounds*
  for ((round = 0; round < rounds; round++)); do for count in $devices; do "$2" "$count" >>"$scratch/rounds$count"; done; done
  for count in $devices; do
    figures=("$(cut -d' ' -f1 "$scratch/rounds$count" | median)")
    figures+=("$(paste "$scratch/rounds$count" "$scratch/rounds${devices%% *}" | awk '{ printf "%.2f\n", $1 / $(NF / 2 + 1) }' | median)")
    for field in $(seq 2 "$(awk '{ print NF; exit }' "$scratch/rounds$count")"); do
      figures+=("$(cut -d' ' -f"$field" "$scratch/rounds$count" | median)")
    done
    row "$rw" $((4 * depth)) "$1" "$count" "${figures[@]}"
  done
}

new_scratch cores
cluster_exit=bench_end
for count in $devices; do start "$count"; done
row job depth system devices iops ratio busiest_sdc_us busiest_sds_us all_us
for rw in randread randwrite; do
  for client_threads in $threads; do
    for count in $devices; do
      use "$count"
      process_stop sdc1
      PFLEX_SDC_DATA_THREADS=$client_threads PFLEX_SDC_BUSY_POLL_US=0 process_start sdc1
      wait_for 20 "the volumes" nbdinfo --size "$(nbd_uri v4)"
    done
    for depth in $depths; do compare "client threads: $client_threads" measure_pflex; done
  done
done
rw=randread
for depth in $depths; do
  for layout in ${floor:+thread loop connection}; do compare "floor: $layout" measure_floor; done
done
