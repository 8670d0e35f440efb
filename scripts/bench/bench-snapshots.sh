#!/usr/bin/env bash
# Measures snapshots and clones on a thin volume of 1 TiB whose first GiB is written. Times cover the whole command.
# usage: bench-snapshots.sh [--seconds 8] [--written 1024] [--ceph-pool POOL]
#   --written    MiB that are filled and used
#   --ceph-pool  measures the same on a running Ceph cluster (see CEPH_CONF), in a temporary image
set -euo pipefail
shopt -s inherit_errexit
. "$(dirname "$0")/../lib/bench.sh"

seconds=8 written=1024 ceph_pool=''
read_options 'seconds written ceph_pool' "$@"
allow_words ''
image=bench-snapshots-$$ layers=64

# The operations of each system. `system` says which one is measured.
on_pflex() {
  case $1 in
    create) volume_ready "$image" 1TiB ;;
    fio) fio --name=job --ioengine=nbd --uri="$(nbd_uri "$image")" "${@:2}" ;;
    snapshot) "$pflex" snapshot create "$image@$2" ;;
    clone) "$pflex" volume clone "$image@$2" "$image-clone" ;;
    delete-clone) "$pflex" volume delete "$image-clone" --yes 2>&1 ;;
    delete) ;; # deleted with the cluster
  esac
}
on_ceph() {
  case $1 in
    create) rbd create --size 1T --image-feature layering "$ceph_pool/$image" && rbd config image set "$ceph_pool/$image" rbd_cache false ;;
    fio) fio --name=job --ioengine=rbd --clientname=admin --pool="$ceph_pool" --rbdname="$image" "${@:2}" ;;
    snapshot) rbd snap create --no-progress "$ceph_pool/$image@$2" ;;
    clone) rbd clone --rbd-default-clone-format 2 "$ceph_pool/$image@$2" "$ceph_pool/$image-clone" ;;
    delete-clone) rbd rm --no-progress "$ceph_pool/$image-clone" ;;
    delete) rbd snap purge --no-progress "$ceph_pool/$image" && rbd rm --no-progress "$ceph_pool/$image" ;;
  esac
}
run() { if [ "$system" = pflex ]; then on_pflex "$@"; else on_ceph "$@"; fi >/dev/null; }
timed_ms() { local start=${EPOCHREALTIME/[.,]/}; run "$@"; echo $(((${EPOCHREALTIME/[.,]/} - start) / 1000)); }
ratio() { awk -v a="$1" -v b="$2" 'BEGIN { printf "%.2f (%d / %d)", a / b, a, b }'; }
row() { printf '%-6s %-58s %-24s %s\n' "$system" "$@"; }

# job RW DEPTH FIGURE: random 4 KiB IO; prints one value of fio's report.
job() {
  run fio --rw="rand$1" --bs=4k --iodepth="$2" --size="${written}m" --runtime="$seconds" --time_based \
    --output-format=json --output="$cluster_dir/job.json"
  fio_report "$cluster_dir/job.json" ".jobs[0].$1$3 | floor"
}

# Runs a command on a control volume without snapshots. The two alternate because machine speed drifts.
on_twin() { local image=$image-twin; "$@"; }
fill() { run create; run fio --rw=write --bs=1m --iodepth=4 --size="${written}m"; }
# Keeps the checkpoints of one job from slowing the next.
rest() { sleep 3; }

measure() {
  local p99='.clat_ns.percentile["99.000000"] / 1000' quiet now n load with=$cluster_dir/with without=$cluster_dir/without
  fill
  on_twin fill

  for n in 1 2 3; do
    on_twin job write 32 .iops >&3; rest
    run snapshot "s$n"
    job write 32 .iops; rest
  done >"$with" 3>"$without"
  row "4 KiB random writes/s, right after a snapshot / without" "$(ratio "$(median <"$with")" "$(median <"$without")")" "0.6 or more"

  quiet=$(on_twin job write 8 "$p99"); rest
  job write 8 "$p99" >"$cluster_dir/p99" &
  load=$!
  now=$(for n in 4 5 6 7 8; do sleep "$(awk "BEGIN { print $seconds / 7 }")"; timed_ms snapshot "s$n"; done | median)
  wait "$load"
  row "snapshot under load, ms, median of 5" "$now" "under 50"
  row "p99 of writes in us, with these snapshots / without" "$(ratio "$(cat "$cluster_dir/p99")" "$quiet")" "2 or less"

  # Each further layer gets about four blocks of every MiB.
  for n in $(seq 9 "$layers"); do
    run fio --rw=randwrite --bs=4k --iodepth=32 --size="${written}m" --number_ios=$((4 * written)) --randrepeat=0 --randseed="$n"
    run snapshot "s$n"
  done
  rest
  # Many short runs, because the difference is smaller than the run-to-run variance.
  for n in $(seq 21); do seconds=1 on_twin job read 32 .iops >&3; seconds=1 job read 32 .iops; done >"$with" 3>"$without"
  row "4 KiB random reads/s, through $layers layers / none" "$(ratio "$(median <"$with")" "$(median <"$without")")" "0.9 or more"

  now=$(for n in 1 2 3 4 5; do timed_ms clone "s$layers"; run delete-clone; done | median)
  row "clone, ms, median of 5" "$now" "under 100"
  run delete
  on_twin run delete
}

# Sparse files, large enough for the pool to provision 3 TiB.
cluster_start bench-snapshots 22640 --device-size 480GiB
system=system; row measure result goal
system=pflex; measure
if [ -n "$ceph_pool" ]; then system=ceph; measure; fi
