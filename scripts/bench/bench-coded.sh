#!/usr/bin/env bash
# Compares a coded pool with a replicated one that survives as much, and with Vitastor's erasure coding of the same
# scheme, in alternating rounds. Each system has k+m servers of its own, on files that are written beforehand.
# usage: bench.sh --erasure K+M [--seconds 15] [--rounds 3] [--size 6] [--full 80] [--targets LIST]
#                 [--vitastor BUILD-DIRECTORY] [--floor ENGINE] [ROW...]
#   --size     of the volume in GiB, roughly: it is more if devices of 1 GiB would not be full enough
#   --full     how much of the coded pool's capacity the volume takes, in percent
#   --targets  of coded, replicated and vitastor, separated by commas; coded always runs
#   --floor    adds the minimal program floor.c to the reads of 4 KiB
# The rows, by default all:
#   write1m   1 MiB writes, while the pool seals whatever gains space
#   hot       4 KiB writes on a tenth of the volume, at depth 1 and 32
#   uniform   4 KiB overwrites of the whole volume at depth 32, once they have used up the coded pool's free space
#   space     the bytes stored for a byte, after the writes above are sealed
#   memory    of the servers
#   reads     uncached, of 4 KiB at depth 1 and 32, and of 1 MiB
#   down      the reads, and then those at depth 32 and of 1 MiB again with a server killed
# During hot and uniform the pool seals only for space, as it does under a load that never pauses. Otherwise it would
# catch up during the rounds of the other systems, and slow them down. The columns are those of bench.sh.
set -euo pipefail
shopt -s inherit_errexit
. "$(dirname "$0")/../lib/bench.sh"
. "$(dirname "$0")/../lib/bench-cluster.sh"
. "$(dirname "$0")/../lib/library.sh"
. "$(dirname "$0")/../lib/vitastor.sh"

all_rows='write1m hot uniform space memory reads down'
fio_rounds=$root/scripts/bench/fio_rounds.py
scheme='' seconds=15 rounds=3 size=6 full=80 vitastor='' floor='' wanted='replicated vitastor' rows=''
while [ $# -gt 0 ]; do
  case $1 in
    --erasure) scheme=${2:-}; shift 2 || die "--erasure needs a scheme, such as 4+2" ;;
    --seconds) seconds=$2; shift 2 ;;
    --rounds) rounds=$2; shift 2 ;;
    --size) size=$2; shift 2 ;;
    --full) full=$2; shift 2 ;;
    --targets) wanted=${2//,/ }; shift 2 ;;
    --vitastor) vitastor=$(realpath "$2"); shift 2 ;;
    --floor) floor=$(realpath "$2"); shift 2 ;;
    -h | --help) sed -n '2,/^set /s/^# \?//p' "$0"; exit ;;
    *) among "$1" "$all_rows" || die "unknown row $1; the rows are: $all_rows"; rows+=" $1"; shift ;;
  esac
done
among "$scheme" '2+1 2+2 4+1 4+2 8+2' || die "--erasure takes 2+1, 2+2, 4+1, 4+2 or 8+2"
for number in "$seconds" "$rounds" "$size" "$full"; do
  [[ $number =~ ^[1-9][0-9]*$ ]] || die "--seconds, --rounds, --size and --full take positive whole numbers, not $number"
done
[ "$full" -le 95 ] || die "--full takes at most 95"
for name in $wanted; do among "$name" 'coded replicated vitastor' || die "unknown target $name (see --help)"; done
: "${rows:=$all_rows}"
k=${scheme%+*} m=${scheme#*+}
width=$((k + m))
mapfile -t servers < <(seq -f 'sds%g' "$width")
ours=(coded)
! among replicated "$wanted" || ours+=(replicated)
targets=("${ours[@]}")
among vitastor "$wanted" || vitastor=''
[ -z "$vitastor" ] || targets+=(vitastor)
declare -A fio_of dir_of mdm_of offset_of=([coded]=22000 [replicated]=22400)

# use TARGET: directs the functions of cluster.sh to that cluster.
use() {
  cluster_dir=${dir_of[$1]} port_offset=${offset_of[$1]}
  export PFLEX_MDM=${mdm_of[$1]} XDG_CONFIG_HOME=$cluster_dir/client
}

# After a failure the logs stay, but not the devices.
bench_end() {
  local dir
  trap '' INT TERM
  interrupt
  vitastor_end
  # A cluster that did not start is only in cluster_dir.
  for dir in "${dir_of[@]}" "$cluster_dir"; do
    if [ -z "$dir" ] || [ ! -d "$dir/sds1" ] || [ -e "$dir/ended" ]; then continue; fi
    cluster_dir=$dir
    touch "$dir/ended"
    (cluster_end "$1") || true
    rm -f "$dir"/sds*/device*
  done
  rm -rf "$scratch"/vitastor/{disk*,etcd} "$scratch/floor"
  if [ "$1" != 0 ] && [ -d "$scratch/vitastor" ]; then say "Vitastor's logs are in $scratch"; else rm -rf "$scratch"; fi
  exit "$1"
}

new_scratch jobs
cluster_exit=bench_end
trap 'bench_end $?' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# pool JQ-FILTER: of the current cluster's pool. Fails if the result is false or null.
pool() { "$pflex" pool show default -o json | jq -er "$1"; }

# pflex_start TARGET DEVICE-MIB [UP-ARGUMENT...]
pflex_start() {
  cluster_start "$1" "${offset_of[$1]}" --sds "$width" --device-size "$(($2 > 1024 ? $2 : 1024))MiB" "${@:3}"
  dir_of[$1]=$cluster_dir mdm_of[$1]=$PFLEX_MDM
  prewrite_devices
}

# Starts the systems, and sets `mib` to the size of their volumes.
systems_start() {
  local target
  export PFLEX_SEAL_AGE_MS=0
  # A pool's capacity is about 84 % of its devices: they keep spare and working space.
  pflex_start coded $(((size << 10) * 10000 / (k * full * 84))) --erasure "$scheme"
  wait_for 60 "the pool's capacity" pool '.capacity_bytes > 0'
  mib=$(($(pool .capacity_bytes) * full / 100 >> 20))
  if among replicated "${ours[*]}"; then
    # Its devices are not equally full, so they get more room.
    pflex_start replicated $((mib * (m + 1) * 3 / (2 * width)))
    if [ "$m" -gt 1 ]; then
      "$pflex" pool set-copies default $((m + 1)) --yes --wait --timeout 2m >/dev/null
      "$pflex" pool set-min-in-sync default "$m" >/dev/null
    fi
  fi
  for target in "${ours[@]}"; do
    use "$target"
    fio_of[$target]=$(library_volume bench "${mib}MiB")
    wait_for 60 "all PGs to be in sync" all_in_sync
  done
  [ -z "$floor" ] || fio_of[floor]=$(floor_target "$floor" "$mib" --servers="$width" --shards="$k")
  [ -n "$vitastor" ] || return 0
  vitastor_scheme=$scheme
  vitastor_start "$vitastor" "$scratch/vitastor" 24379 $((mib * 100 / (k * full) + 128))
  fio_of[vitastor]=$(xargs printf '%s\n' <<<"$vitastor_fio")
}

# seal_age MS: restarts the coded cluster with this seal_age_ms, unless it has it.
seal_age() {
  local name
  use coded
  [ "$PFLEX_SEAL_AGE_MS" != "$1" ] || return 0
  PFLEX_SEAL_AGE_MS=$1
  "$pflex" down --dir "$cluster_dir" >>"$cluster_dir/up.log" 2>&1
  # `pflex up` would wait for fio's client, which runs only during a round.
  for name in mdm1 mdm2 mdm3 "${servers[@]}" sdc1; do process_start "$name"; done
  wait_for 120 "the primaries to report" pool .coded_bytes
  wait_for 120 "all PGs to be in sync" all_in_sync
}

is_at_rest() {
  local before
  before=$(pool .stored_bytes) && sleep 3 && pool ".stored_bytes == $before and .unsealed_bytes * 50 < .coded_bytes"
}

seal_everything() {
  seal_age 0
  wait_for $((300 + mib / 10)) "the pool to seal its data" is_at_rest || die "sealing does not end: $(pool_figures)"
}

pool_figures() {
  use coded
  pool '[.coded_bytes, .unsealed_bytes, .dead_bytes] | map((. // 0) / 1048576 | round) |
    "\(.[0]) MiB coded, \(.[1]) MiB unsealed, \(.[2]) MiB dead"'
}

# run RESULTS TARGET FIO-ARGUMENT...: one round.
run() {
  local arguments deferred=0
  mapfile -t arguments <<<"${fio_of[$2]}"
  if among "$2" "${ours[*]}"; then
    # pflex checkpoints its journals after two idle seconds.
    deferred=2.5
    use "$2"
    drop_device_cache
  fi
  interruptible "$fio_rounds" measure "$scratch/$1" "$2" "$deferred" "${arguments[@]}" --randseed="$RANDOM" "${@:3}"
}

epochs() { local target; for target in "${ours[@]}"; do use "$target"; pg_epochs; done; }

# job NAME FIO-ARGUMENT...: runs all rounds, and prints their rows.
job() {
  local round turn before targets=("${targets[@]}")
  if [[ -n $floor && $1 = cold4k* ]]; then targets+=(floor); fi
  before=$(epochs)
  for round in $(seq "$rounds"); do
    # Each round begins with another target.
    for turn in "${!targets[@]}"; do run "$1" "${targets[(turn + round - 1) % ${#targets[@]}]}" "${@:2}"; done
  done
  "$fio_rounds" report "$scratch/$1" "$1" "${targets[@]}"
  if among replicated "${ours[*]}"; then
    echo "  coded / replicated: $("$fio_rounds" ratio "$scratch/$1" coded "$scratch/$1" replicated)"
  fi
  [[ $2 != *write ]] || echo "  afterwards: $(pool_figures)"
  [ "$(epochs)" = "$before" ] || echo "WARNING: a PG was reconfigured during $1"
}

write_rows() {
  local target depth timed=(--runtime="$seconds" --time_based --norandommap)
  if among write1m "$rows"; then job write1m-qd4 --rw=write --bs=1m --iodepth=4 --size="${mib}m" "${timed[@]}"; fi
  if among hot "$rows"; then
    seal_age 3600000
    # In the steady state all hot blocks are replicated.
    for target in "${ours[@]}"; do run setup "$target" --rw=randwrite --bs=4k --iodepth=32 --size="$((mib / 10))m"; done
    for depth in 1 32; do
      job "hot4k-qd$depth" --rw=randwrite --bs=4k --iodepth="$depth" --size="$((mib / 10))m" "${timed[@]}"
    done
  fi
  if among uniform "$rows"; then
    seal_age 3600000
    # An overwrite takes m+1 blocks. These take the free and the working space, and a third more.
    run setup coded --rw=randwrite --bs=4k --iodepth=32 --size="${mib}m" \
      --io_size="$((mib * (107 - full) * width * 4 / (full * k * (m + 1) * 3)))m"
    # The ramp uses up what the pool has freed since the last round.
    job uniform4k-qd32 --rw=randwrite --bs=4k --iodepth=32 --size="${mib}m" "${timed[@]}" --ramp_time=2
  fi
}

# quotient A B [FORMAT]
quotient() { awk -v a="$1" -v b="$2" -v format="${3:-%.3f}" 'BEGIN { printf format, a / b }'; }

print_space() {
  local target
  printf '\nbytes stored for a byte, idle; (k+m)/k is %s\n' "$(quotient "$width" "$k")"
  for target in "${ours[@]}"; do
    use "$target"
    printf '  %-10s %s\n' "$target" "$(quotient "$(server_metric pflex_sds_device_usage_bytes)" $((mib << 20)))"
  done
  [ -z "$vitastor" ] || printf '  %-10s %s\n' vitastor "$(quotient "$(vitastor_used_bytes)" $((mib << 20)))"
  use coded
  echo "  the coded pool reports an overhead of $(pool .overhead): $(pool_figures)"
}

print_memory() {
  local target index
  printf '\nmemory of all %s servers, in MiB\n' "$width"
  for target in "${ours[@]}"; do
    use "$target"
    index=$(server_metric pflex_sds_index_usage_bytes)
    printf '  %-10s resident %s, cache %s, index %s, which is %s for a TiB of such volumes\n' "$target" \
      $(($(server_metric process_memory_usage_bytes) >> 20)) $(($(server_metric pflex_sds_cache_usage_bytes) >> 20)) \
      "$(quotient "$index" $((1 << 20)))" $((index / mib))
  done
  [ -z "$vitastor" ] || printf '  %-10s resident %s\n' vitastor "$(vitastor_resident_mib)"
}

# read_jobs PREFIX DEPTH...: an eighth of the blocks at most, and one pass of large reads, so that none is cached.
read_jobs() {
  local depth limits=(--size="${mib}m" --runtime="$(((seconds + 2) / 3))")
  for depth in "${@:2}"; do
    job "$1"4k-qd"$depth" --rw=randread --bs=4k --iodepth="$depth" "${limits[@]}" --io_size="$((mib / 8))m"
  done
  job "$1"1m-qd4 --rw=read --bs=1m --iodepth=4 "${limits[@]}"
}

down_rows() {
  local target name
  for target in "${ours[@]}"; do
    use "$target"
    process_kill sds1
    wait_for 60 "the failover of $target" pool '.pgs_degraded > 0 and .pgs_unavailable == 0'
  done
  [ -z "$vitastor" ] || vitastor_kill_first
  read_jobs down 32
  for name in 4k-qd32 1m-qd4; do
    for target in "${targets[@]}"; do
      echo "down$name / cold$name, $target: $("$fio_rounds" ratio "$scratch/down$name" "$target" "$scratch/cold$name" "$target")"
    done
  done
}

systems_start
printf '%s cores; %s on %s servers, replicated with %s copies; %s MiB, %s %% of the coded pool; medians of %s rounds of %s s\n' \
  "$(nproc)" "$scheme" "$width" $((m + 1)) "$mib" "$full" "$rounds" "$seconds"
for name in "${targets[@]}"; do run setup "$name" --rw=write --bs=1m --iodepth=4 --size="${mib}m"; done
seal_everything
[[ ! $rows =~ write1m|hot|uniform ]] || "$fio_rounds" header
write_rows
[[ ! $rows =~ space|memory|reads|down ]] || seal_everything
if among space "$rows"; then print_space; fi
if among memory "$rows"; then print_memory; fi
if [[ $rows =~ reads|down ]]; then
  echo
  "$fio_rounds" header
  read_jobs cold 1 32
fi
if among down "$rows"; then down_rows; fi
