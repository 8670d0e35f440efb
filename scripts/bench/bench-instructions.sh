#!/usr/bin/env bash
# Counts the instructions that each part executes in user code for a request of 4 KiB, with callgrind. SHA-256, busy
# polling and the work of an idle process are left out. Other load on the machine changes the batches, and so the count.
# usage: bench-instructions.sh [--save now] [--baseline NAME] [--functions 0] [--jobs LIST] [PART...]
#   PART         servers (both, behind a client at full speed), client (NBD), library, attach; by default all.
#                The attach service needs root, and valgrind 3.24
#   --save       keeps the counts and the profiles in target/instructions/NAME
#   --baseline   compares with the counts that were saved as NAME, usually those of another build
#   --functions  prints that many functions for each job: the most expensive, or those that changed most
#   --jobs       of read-1, read-32, write-1, write-32 and write-256, separated by commas; the number is the depth
set -euo pipefail
shopt -s inherit_errexit
. "$(dirname "$0")/../lib/bench.sh"
. "$(dirname "$0")/../lib/bench-cluster.sh"
. "$(dirname "$0")/../lib/attached.sh"
. "$(dirname "$0")/../lib/library.sh"

all_parts='servers client library attach'
declare -A requests_of=([read-1]=10000 [read-32]=40000 [write-1]=5000 [write-32]=20000 [write-256]=20000)
callgrind=$root/scripts/bench/callgrind.py

save=now baseline='' functions=0 jobs=read-1,read-32,write-1,write-32,write-256
read_options 'save baseline functions jobs' "$@"
allow_words "$all_parts"
parts=${words[*]:-$all_parts}
jobs=${jobs//,/ }
for job in $jobs; do [ -n "${requests_of[$job]:-}" ] || die "unknown job $job (see --help)"; done
[[ $save =~ ^[[:alnum:]][[:alnum:]._-]*$ && $save != "$baseline" ]] || die "--save takes a plain name, other than the baseline's"
results=$(realpath -m "$target_dir/instructions/$save")
[ -z "$baseline" ] || [ -d "${results%/*}/$baseline" ] || die "no counts were saved as $baseline"
rm -rf "$results"
mkdir -p "$results"

counted=() # the pids under callgrind

# Ends the processes under callgrind.
stop_counted() {
  local pid
  for pid in "${counted[@]}"; do kill -KILL "$pid" 2>/dev/null || true; done
  for pid in "${counted[@]}"; do wait "$pid" 2>/dev/null || true; done
  counted=()
}

finish() {
  stop_counted
  attached_end
  cluster_end "$1"
}

# start_counted NAME ARGUMENT...: runs pflex under callgrind.
start_counted() {
  "$callgrind" run "$cluster_dir/callgrind.$1" "$pflex" "${@:2}" >>"$cluster_dir/$1.counted.log" 2>&1 &
  counted+=($!)
}

is_whole() { all_in_sync && "$pflex" status --check && nbdinfo --size "$(nbd_uri bench)"; }

# After a restart the leader moves primaries back, which must not pass for the work of an idle process.
is_balanced() {
  "$pflex" pg list -o json | jq -e 'group_by(.primary_device) | map(length) | length == 2 and max - min <= 1'
}

# restart_counted NAME...: one at a time, so that the volume keeps a copy.
restart_counted() {
  local name
  for name; do
    process_stop "$name"
    start_counted "$name" "${name%%[0-9]*}" --config "$cluster_dir/$name/config.toml"
    wait_for 120 "$name to start" curl -sf "http://$(sed -n 's/^management = "\(.*\)"$/\1/p' "$cluster_dir/$name/config.toml")/metrics"
    wait_for 120 "$name to serve" is_whole
  done
  wait_for 120 "balanced primaries" is_balanced
}

# run_fio JOB REQUESTS FIO-ARGUMENT...
run_fio() {
  "${fio[@]}" --name="$1" --thread --rw="rand${1%-*}" --bs=4k --iodepth="${1#*-}" --size=256m --norandommap \
    --io_size="$(($2 * 4))k" --output="$cluster_dir/fio.log" "${@:3}" >>"$cluster_dir/fio.errors" 2>&1 ||
    die "fio failed in $1: $(tail -n 3 "$cluster_dir/fio.errors")"
}

# profile DIRECTORY COMMAND...: puts the counted processes' profiles of that time there, and sets `took_ms`.
profile() {
  local pid start
  for pid in "${counted[@]}"; do callgrind_control --zero "$pid" &>/dev/null; done
  rm -f "$cluster_dir"/callgrind.* # of processes that have ended, such as the children of a starting daemon
  start=$(now_ms)
  "${@:2}"
  took_ms=$(($(now_ms) - start))
  for pid in "${counted[@]}"; do callgrind_control --dump "$pid" &>/dev/null; done
  mkdir "$1"
  mv "$cluster_dir"/callgrind.* "$1"
}

# A server checkpoints its journal after two idle seconds, which is part of a write's cost.
run_and_checkpoint() {
  run_fio "$@"
  [[ $part != servers || $1 != write* ]] || sleep 4
}

# count_daemons FIO-ARGUMENT...
count_daemons() {
  local job idle_ms
  run_fio read-32 5000 "$@" # connects, and fills the caches
  profile "$results/$part-idle" sleep 4
  idle_ms=$took_ms
  for job in $jobs; do
    profile "$results/$part-$job" run_and_checkpoint "$job" "${requests_of[$job]}" "$@"
    "$callgrind" count "${requests_of[$job]}" "$((1000 * took_ms / idle_ms))e-3" "$results/$part-idle" "$results/$part-$job"
  done
}

# The library lives as long as fio, so a job of a few requests stands for its start and its end.
count_library() {
  local job few=256 target
  local fio=("$callgrind" run "$cluster_dir/callgrind.fio" fio)
  mapfile -t target <<<"$library"
  profile "$results/library-idle" run_fio read-32 "$few" "${target[@]}"
  for job in $jobs; do
    profile "$results/library-$job" run_fio "$job" $((few + requests_of[$job])) "${target[@]}"
    "$callgrind" count "${requests_of[$job]}" 1 "$results/library-idle" "$results/library-$job"
  done
}

count_attach() {
  if [ "$(id -u)" != 0 ] || ! printf '%s\n' valgrind-3.24 "$(valgrind --version)" | sort --check=quiet --version-sort; then
    say "skipping the attach service: it needs root, and the system calls of valgrind 3.24"
    return
  fi
  attached_start bench || return 0
  # Under valgrind, creating or removing a device would wait for the thread that serves it. So a successor is counted.
  kill "$(cat "$PFLEX_ATTACH_ROOT/run/pid")"
  start_counted attachd attachd
  wait_for 60 "the attach service" grep -q "attach service started" "$cluster_dir/attachd.counted.log"
  count_daemons --ioengine=libaio --direct=1 --allow_file_create=0 "--filename=${attached_device//:/\\:}"
  stop_counted
  attached_end
}

cluster_exit=finish
cluster_start instructions 22000 --mdm 1 --sds 2 --device-size 1GiB
export PFLEX_MDM=${PFLEX_MDM%%,*}
if among library "$parts"; then
  library=$(library_volume bench 256MiB)
  "$pflex" volume map bench sdc1 --wait >/dev/null
else
  volume_ready bench 256MiB
fi
for config in "$cluster_dir"/sd[sc]*/config.toml "$cluster_dir"/fio-*.toml; do
  [ ! -e "$config" ] || configure "$config" 'busy_poll_us = 0'
done
fio=(fio)
nbd=(--ioengine=nbd "--uri=$(nbd_uri bench)")
fio --name=fill --rw=write --bs=1m --iodepth=4 --size=256m "${nbd[@]}" >/dev/null

for part in $parts; do
  say "instructions: $part"
  cluster_up
  case $part in
    servers) restart_counted sds1 sds2; count_daemons "${nbd[@]}" ;;
    client) restart_counted sdc1; count_daemons "${nbd[@]}" ;;
    library) count_library ;;
    attach) count_attach ;;
  esac
  stop_counted
done
"$callgrind" report "$functions" "$results" ${baseline:+"${results%/*}/$baseline"}
