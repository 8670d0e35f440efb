#!/usr/bin/env bash
# Runs fio jobs on pflex and on other systems, in alternating rounds. The device files of pflex and Vitastor are written
# beforehand, and those of pflex leave the page cache before each round. The default run takes about 25 minutes and
# 35 GiB of disk.
# usage: bench.sh [--seconds 15] [--rounds 3] [--size 6] [--variants LIST] [--targets LIST] [--cached] [--costs]
#                 [--token-mode lease|per-io] [--vitastor BUILD-DIRECTORY] [--peer "FIO ARGUMENTS"]...
#                 [--previous BINARY] [--floor ENGINE] [--uri NBD-URI [--dir CLUSTER-DIRECTORY]] [JOB...]
#        bench.sh --erasure K+M ...    compares coded pools instead; add --help for its rows
#   --size      of the volume, in GiB
#   --variants  separated by commas; by default all, or only plain if jobs are named. Each starts new systems. Those
#               after the first have three jobs, and a third of the size and of the seconds.
#                 plain      all jobs
#                 snapshot   each write job follows a new snapshot, and rewrites a block at most once
#                 metadata   the metadata of pflex is ten times its cache
#                 tls        pflex encrypts its data connections
#                 checksums  Vitastor keeps checksums of data, as pflex always does
#   --targets   of library, nbd, attached, vitastor and peer, separated by commas. By default all, but NBD only in
#               cold4k-qd1. An attached device needs root and a driver, and runs only in plain
#   --library   measures both the library and NBD in all jobs
#   --attached  adds the attached device to --targets
#   --cached    keeps the page cache, except in the cold jobs
#   --costs     also prints a breakdown of the time and bytes per write through NBD
#   --vitastor  starts a Vitastor from that build
#   --previous  adds a cluster of another pflex to plain, through the fio-pflex.so beside that binary
#   --floor     adds the minimal program floor.c to the small jobs of plain
#   --peer      any other target, for plain: --peer "--ioengine=rbd --clientname=admin --pool=rbd --rbdname=bench"
#   --uri       measures and overwrites an existing export instead, by default its first GiB. --dir is the directory of
#               its cluster, for --costs and for dropping the page cache
# The columns are medians. cpu_us/io, its part in user code and the context switches are the whole machine's; written and
# read are disk bytes per byte of the job. All include the checkpoint after the job. The ratios are to the fastest other
# system in the same round, or else to the previous pflex.
set -euo pipefail
shopt -s inherit_errexit
. "$(dirname "$0")/../lib/bench.sh"
. "$(dirname "$0")/../lib/bench-cluster.sh"
. "$(dirname "$0")/../lib/attached.sh"
. "$(dirname "$0")/../lib/library.sh"
. "$(dirname "$0")/../lib/vitastor.sh"

# name, fio's rw, block size, depth. The fill comes first, because holes read faster than data. The large reads show
# what the overwrites between them cost later, and the last job is an overload.
all_jobs='fill write 1m 4
write4k-qd1 randwrite 4k 1
write4k-qd32 randwrite 4k 32
read4k-qd1 randread 4k 1
read4k-qd32 randread 4k 32
cold4k-qd1 randread 4k 1
cold4k-qd32 randread 4k 32
mix16k-qd16 randrw 16k 16
read1m-qd4 read 1m 4
write128k-qd16 randwrite 128k 16
reread1m-qd4 read 1m 4
write1m-qd4 write 1m 4
write1m-qd256 write 1m 256'
only_if_named='read4k-qd1 cold4k-qd32'
variant_jobs='write4k-qd32 read4k-qd32 write128k-qd16'
all_variants='plain snapshot metadata tls checksums'
fio_rounds=$root/scripts/bench/fio_rounds.py

! among --erasure "$*" || exec "$root/scripts/bench/bench-coded.sh" "$@"

plain_seconds=15 rounds=3 size='' token_mode=lease cached=false costs=false vitastor='' previous='' floor='' uri=''
jobs='' variants='' wanted='' added='' peers=()
declare -A fio_of # fio's arguments for each target, one a line
while [ $# -gt 0 ]; do
  case $1 in
    --seconds) plain_seconds=$2; shift 2 ;;
    --rounds) rounds=$2; shift 2 ;;
    --size) size=$2; shift 2 ;;
    --variants) variants=${2//,/ }; shift 2 ;;
    --targets) wanted=${2//,/ }; shift 2 ;;
    --token-mode) token_mode=$2; shift 2 ;;
    --library) added+=' library nbd'; shift ;;
    --attached) added+=' attached'; shift ;;
    --cached) cached=true; shift ;;
    --costs) costs=true; shift ;;
    --vitastor) vitastor=$(realpath "$2"); shift 2 ;;
    --previous) previous=$(realpath "$2"); shift 2 ;;
    --floor) floor=$(realpath "$2"); shift 2 ;;
    --peer) peers+=("peer${peers[0]:+$((${#peers[@]} + 1))}"); fio_of[${peers[-1]}]=$(xargs printf '%s\n' <<<"$2"); shift 2 ;;
    --uri) uri=$2; shift 2 ;;
    --dir) cluster_dir=$2; shift 2 ;;
    -h | --help) sed -n '2,/^set /s/^# \?//p' "$0"; exit ;;
    *) grep -q -- "^$1 " <<<"$all_jobs" || die "unknown job $1; the jobs are: $(cut -d' ' -f1 <<<"$all_jobs" | xargs)"
      jobs+=" $1"; shift ;;
  esac
done
if [ -n "$uri" ]; then
  [ "${variants:=plain}" = plain ] || die "the variants need the temporary cluster, not --uri"
  [ -n "$cluster_dir" ] || [[ $jobs != *cold* ]] || die "with --uri, the cold jobs need --dir"
  : "${size:=1}" "${wanted:=nbd vitastor peer}"
else
  [ -z "$cluster_dir" ] || die "--dir needs --uri"
fi
[ -z "$jobs" ] || : "${variants:=plain}"
nbd_when_cold=false
[ -n "$wanted" ] || wanted='library attached vitastor peer' nbd_when_cold=true
wanted+=$added
: "${variants:=$all_variants}" "${size:=6}"
for number in "$plain_seconds" "$rounds" "$size"; do
  [[ $number =~ ^[1-9][0-9]*$ ]] || die "--seconds, --rounds and --size take positive whole numbers, not $number"
done
for name in $variants; do among "$name" "$all_variants" || die "unknown variant $name; the variants are: $all_variants"; done
for name in $wanted; do among "$name" 'library nbd attached vitastor peer' || die "unknown target $name (see --help)"; done
among vitastor "$wanted" || vitastor=''
! among reread1m-qd4 "$jobs" || jobs+=' read1m-qd4 write128k-qd16'

# Stops both systems. After a failure their logs stay, but not their devices.
systems_end() {
  local status=$1
  vitastor_end
  attached_end
  if [ -d "$scratch/previous" ]; then (on_previous cluster_end 0); fi
  if [ "$port_offset" = 0 ] || [ -z "$cluster_dir" ]; then return 0; fi
  (cluster_end "$status") || true
  rm -f "$cluster_dir"/sds*/device*
  port_offset=0
}

bench_end() {
  trap '' INT TERM
  interrupt
  systems_end "$1"
  rm -rf "$scratch"/vitastor/{disk*,etcd} "$scratch/floor"
  if [ "$1" != 0 ] && [ -d "$scratch/vitastor" ]; then say "Vitastor's logs are in $scratch"; else rm -rf "$scratch"; fi
  exit "$1"
}

new_scratch jobs
cluster_exit=bench_end
trap 'bench_end $?' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Starts the systems for $variant, with a volume of $mib, and sets `ours` and `theirs` to their targets.
systems_start() {
  local data=$mib device_mib volume_mib=$mib options=()
  ours=() theirs=()
  [ "$variant" != snapshot ] || data=$((3 * mib))
  # Two copies fill three devices to 73 %.
  device_mib=$((data * 11 / 12 > 1536 ? data * 11 / 12 : 1536))
  if [ -n "$uri" ]; then
    ours=(nbd)
  else
    if [ "$variant" = metadata ]; then
      volume_mib=$((300 << 10))
      cluster_start bench 22000 --device-size 256GiB
    else
      cluster_start bench 22000 --device-size "${device_mib}MiB"
      prewrite_devices
    fi
    if among library "$wanted"; then
      fio_of[library]=$(library_volume bench "${volume_mib}MiB" --token-mode "$token_mode")
      ours+=(library)
    else
      "$pflex" volume create bench --size "${volume_mib}MiB" --token-mode "$token_mode" >/dev/null
    fi
    "$pflex" volume map bench sdc1 --wait --timeout 60s >/dev/null
    ! among nbd "$wanted" || ours+=(nbd)
    if [ "$variant" = plain ] && among attached "$wanted" && attached_start bench; then
      ours+=(attached)
      # fio takes a colon in a file name for a separator.
      fio_of[attached]=$(printf '%s\n' --ioengine=libaio --direct=1 --allow_file_create=0 \
        "--filename=${attached_device//:/\\:}")
    fi
    [ "$variant" != tls ] || encrypt_data
    [ "$variant" != metadata ] || shrink_caches
    wait_for 60 "all PGs to be in sync" all_in_sync
  fi
  [ ${#ours[@]} -gt 0 ] || die "variant $variant has no target of pflex: add library or nbd to --targets"
  fio_of[nbd]=$(printf '%s\n' --ioengine=nbd "--uri=${uri:-$(nbd_uri bench)}")
  if [ -n "$vitastor" ]; then
    [ "$variant" != checksums ] || options=(--data_csum_type crc32c)
    vitastor_start "$vitastor" "$scratch/vitastor" 24379 "$device_mib" "${options[@]}"
    fio_of[vitastor]=$(xargs printf '%s\n' <<<"$vitastor_fio")
    theirs+=(vitastor)
  fi
  if [ "$variant" = plain ] && [ -n "$previous" ]; then
    on_previous cluster_up --device-size "${device_mib}MiB"
    on_previous prewrite_devices
    fio_of[previous]=$(on_previous library_volume bench "${volume_mib}MiB" --token-mode "$token_mode")
    theirs+=(previous)
  fi
  if [ "$variant" = plain ] && [ -n "$floor" ]; then fio_of[floor]=$(floor_target "$floor" "$mib"); fi
  if [ "$variant" = plain ] && among peer "$wanted"; then theirs+=("${peers[@]}"); fi
}

# run RESULTS TARGET FIO-ARGUMENT...: one round.
run() {
  local arguments deferred=0
  mapfile -t arguments <<<"${fio_of[$2]}"
  # pflex checkpoints its journals after two idle seconds.
  ! among "$2" 'library nbd attached previous' || deferred=2.5
  interruptible "$fio_rounds" measure "$scratch/results/$1" "$2" "$deferred" "${arguments[@]}" --randseed="$RANDOM" "${@:3}"
}

# Writes one block of so many chunks that their metadata is ten times the caches, and sets `chunks`. A first few chunks,
# which fit, show what one takes there.
spread_chunks() {
  local sample=4096 cache used one_block=(--rw=write:1020k --bs=4k --iodepth=32)
  # fio counts bytes written, not bytes skipped, and would make many passes without a limit.
  run setup "${ours[0]}" "${one_block[@]}" --size="${sample}m" --number_ios="$sample"
  sleep 4 # the checkpoint, and then the metrics
  cache=$(server_metric pflex_sds_cache_limit_bytes)
  used=$(server_metric pflex_sds_cache_usage_bytes)
  [ "$used" -gt 0 ] || die "the metadata caches are empty after $sample writes"
  chunks=$((10 * cache * sample / used + 1))
  chunks=$((chunks < 300 << 10 ? chunks : 300 << 10))
  run setup "${ours[0]}" "${one_block[@]}" --offset="${sample}m" --size="$((chunks - sample))m" --number_ios=$((chunks - sample))
  sleep 4
  awk -v chunks="$chunks" -v row="$((used / sample))" -v cache="$cache" 'BEGIN {
    printf "pflex has one block in each of %d chunks, on sparse files: %d MiB of metadata, %.1f times the caches of %d MiB.\n",
      chunks, chunks * row / 2^20, chunks * row / cache, cache / 2^20 }'
  echo "Its 128 KiB writes include the file system's allocation."
  [ -z "$vitastor" ] || echo "Vitastor keeps all metadata in memory, and has a full volume of $mib MiB on written files."
}

# choose_extent JOB RW ROUND TARGET: sets `extent` to fio's arguments for where and how long a round runs.
choose_extent() {
  local job=$1 rw=$2 round=$3 target=$4
  local from=$((mib * (round - 1) / rounds))
  local part=(--offset="${from}m" --size="$((mib * round / rounds - from))m")
  extent=(--size="${mib}m" --runtime="$seconds" --time_based --norandommap)
  if [ "$job" = fill ]; then
    extent=("${part[@]}")
  elif [[ $job == cold* ]]; then
    # At most an eighth of the blocks, each once: with more, the kernel's readahead would have brought many of them.
    extent=(--size="${mib}m" --runtime="$(((seconds + 2) / 3))" --io_size="$((mib / 8))m")
  elif [ "$rw" = read ] && ! $cached; then
    # A second pass could come from the page cache.
    extent=(--size="${mib}m" --runtime="$seconds")
  elif [ "$variant" = snapshot ] && [ "$rw" = randwrite ]; then
    extent=("${part[@]}" --runtime="$seconds")
  elif [ "$variant" = metadata ] && [ "$target" != vitastor ]; then
    extent=(--size="${chunks}m" --blockalign=1m --norandommap --runtime="$seconds")
    # This bounds the growth of the sparse files to 12 GiB.
    [ "$job" != write128k-qd16 ] || extent+=(--io_size="$((6144 / rounds))m")
  fi
}

# run_job JOB RW BS DEPTH: runs all rounds, and prints their rows.
run_job() {
  local job=$1 rw=$2 targets=("${ours[@]}") count=$rounds round turn target epochs=''
  # The targets of pflex share a volume, so only one can be the first to fill it.
  [ "$job" != fill ] || targets=("${ours[0]}")
  if [ "$job" = cold4k-qd1 ] && $nbd_when_cold && ! among nbd "${ours[*]}"; then targets+=(nbd); fi
  targets+=("${theirs[@]}")
  if [ "$variant" = plain ] && [ -n "$floor" ] && among "$3" '4k 16k'; then targets+=(floor); fi
  [ "$job" != write1m-qd256 ] || count=1
  if [ "$variant" = snapshot ] && [ "$rw" = randwrite ]; then
    "$pflex" snapshot create "bench@$job" >/dev/null
    if [ -n "$vitastor" ]; then
      vitastor_snapshot "$mib"
      fio_of[vitastor]=$(xargs printf '%s\n' <<<"$vitastor_fio")
    fi
  fi
  [ -n "$uri" ] || epochs=$(pg_epochs)
  for round in $(seq "$count"); do
    # Each round begins with another target.
    for turn in "${!targets[@]}"; do
      target=${targets[(turn + round - 1) % ${#targets[@]}]}
      choose_extent "$job" "$rw" "$round" "$target"
      if ! $cached || [[ $job == cold* ]]; then
        if [ "$target" = previous ]; then on_previous drop_device_cache; elif [ -n "$cluster_dir" ]; then drop_device_cache; fi
      fi
      run "$job" "$target" --rw="$rw" --rwmixread=70 --bs="$3" --iodepth="$4" "${extent[@]}"
    done
  done
  "$fio_rounds" report "$scratch/results/$job" "$job" "${targets[@]}"
  [ -z "$uri" ] || return 0
  # With a replica missing, a job would also seem faster than it is.
  if ! all_in_sync || [ "$(pg_epochs)" != "$epochs" ]; then
    echo "WARNING: a PG was reconfigured or out of sync during $job"
    [ "$job" != write1m-qd256 ] || harmed=true
    wait_for 300 "all PGs to be in sync" all_in_sync
  elif [ "$job" = write1m-qd256 ]; then
    echo "every PG stayed in sync during the overload (one round)"
  fi
}

is_chosen() {
  if [ "$variant" != plain ] && ! among "$1" "$variant_jobs"; then return 1; fi
  if [ -n "$jobs" ]; then among "$1" "fill $jobs"; return; fi
  ! among "$1" "$only_if_named" && [[ -n $cluster_dir || $1 != cold* ]]
}

print_costs() {
  local job rw bs depth
  while read -r -u 4 job rw bs depth; do
    if ! among "$job" 'write4k-qd1 write4k-qd32 write1m-qd4' || ! is_chosen "$job"; then continue; fi
    printf '\n%s through NBD, %s s:\n' "$job" "$seconds"
    "$root/scripts/bench/io_costs.py" write "$cluster_dir" --name="$job" --ioengine=nbd --uri="${uri:-$(nbd_uri bench)}" \
      --rw="$rw" --bs="$bs" --iodepth="$depth" --size="${mib}m" --runtime="$seconds" --time_based
  done 4<<<"$all_jobs"
}

run_variant() {
  local job rw bs depth target hits misses
  mib=$((size << 10)) seconds=$plain_seconds
  [ "$variant" = plain ] || mib=$((((size + 2) / 3) << 10)) seconds=$(((seconds + 2) / 3))
  mkdir "$scratch/results"
  systems_start
  printf '\n%s: %s MiB, medians of %s rounds of %s s%s\n' "$variant" "$mib" "$rounds" "$seconds" \
    "${attached_volume:+, attached with ${attached_driver:-}}"
  [ "$variant" != tls ] || echo "Every server of pflex refuses plaintext data connections. Vitastor does not encrypt."
  if [ "$variant" != plain ]; then
    for target in "${ours[0]}" "${theirs[@]}"; do
      if [ "$variant" = metadata ] && [ "$target" != vitastor ]; then
        spread_chunks
        hits=$(server_metric pflex_sds_cache_hits_total)
        misses=$(server_metric pflex_sds_cache_misses_total)
      else
        run setup "$target" --rw=write --bs=1m --iodepth=4 --size="${mib}m"
      fi
    done
  fi
  "$fio_rounds" header
  while read -r -u 4 job rw bs depth; do
    if is_chosen "$job"; then run_job "$job" "$rw" "$bs" "$depth"; fi
  done 4<<<"$all_jobs"
  if [ "$variant" = metadata ]; then
    hits=$(($(server_metric pflex_sds_cache_hits_total) - hits))
    misses=$(($(server_metric pflex_sds_cache_misses_total) - misses))
    echo "lookups in the metadata caches: $hits hits, $misses misses"
  fi
  if $costs && [ "$variant" = plain ] && [ -n "$cluster_dir" ]; then print_costs; fi
  systems_end 0
  rm -rf "$scratch/vitastor" "$scratch/results"
}

# Baseline for the underlying disk: synced 4 KiB writes at depth 1.
disk_iops() {
  fio --name=disk --filename="$scratch/disk" --unlink=1 --rw=randwrite --bs=4k --size=64m --ioengine=psync --fdatasync=1 \
    --runtime=3 --time_based --output-format=json 2>/dev/null | sed -n '/^{/,$p' | jq '.jobs[0].write.iops | floor'
}

printf '%s cores, %s GiB memory' "$(nproc)" "$(awk '/^MemTotal/ { printf "%d", $2 / 1048576 }' /proc/meminfo)"
[ -n "$uri" ] || printf ', disk: %s synced 4 KiB writes/s' "$(disk_iops)"
echo
harmed=false
for variant in $variants; do
  if [ "$variant" = checksums ] && [ -z "$vitastor" ]; then say "skipping the variant checksums: it needs Vitastor"; else run_variant; fi
done
! $harmed || die "not every PG stayed in sync during the overload"
