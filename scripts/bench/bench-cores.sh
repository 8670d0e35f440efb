#!/usr/bin/env bash
# Measures thread scaling: four volumes under 4 KiB random IO, with 1, 2 and 4 devices per server (one data thread each)
# and 1, 2 and 4 client data threads. Prints IOPS and the busiest thread's CPU time per request. The reciprocal of that
# time is the IOPS limit with one core per thread and sufficiently fast disks.
# usage: bench-cores.sh [--seconds 4]
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

seconds=4
read_options seconds "$@"
allow_words ''

row() { printf '%-10s %7s %11s %7s %14s %14s %7s\n' "$@"; }

measure() (
  devices=$1 volumes=()
  cluster_start cores 22760 --devices "$devices" --device-size 4GiB
  # An automatic split would make the rows incomparable.
  "$pflex" pool set-pgs default 64 --yes >/dev/null
  # Disable busy polling, which would count as CPU time.
  for server in sds1 sds2 sds3; do
    process_stop $server
    PFLEX_SDS_BUSY_POLL_US=0 process_start $server
    wait_for 60 "$server to be back" "$pflex" status --check
  done
  for volume in v1 v2 v3 v4; do
    volume_ready $volume 128MiB || die "the volume $volume cannot be opened"
    volumes+=("--name=$volume" --ioengine=nbd "--uri=$(nbd_uri $volume)")
  done
  fio --rw=write --bs=1m --size=128m "${volumes[@]}" >/dev/null
  for threads in 1 2 4; do
    process_stop sdc1
    PFLEX_SDC_DATA_THREADS=$threads PFLEX_SDC_BUSY_POLL_US=0 process_start sdc1
    wait_for 20 "the volumes" nbdinfo --size "$(nbd_uri v4)"
    for rw in randread randwrite; do
      read -ra figures < <("$root/scripts/bench/io_costs.py" threads "$cluster_dir" --rw=$rw --bs=4k --iodepth=32 --size=128m \
        --runtime="$seconds" --time_based "${volumes[@]}")
      row $rw "$devices" $threads "${figures[@]}"
    done
  done
)

row job devices sdc_threads iops busiest_sdc_us busiest_sds_us all_us
for devices in 1 2 4; do measure $devices; done
