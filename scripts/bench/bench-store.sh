#!/usr/bin/env bash
# Measures a server that stores many chunks: restart time after a clean shutdown and after a kill, and memory use. Two
# servers with two copies, so each holds all data.
# usage: bench-store.sh [--chunks-of 50GiB]
#   --chunks-of  size of each of two volumes. One 4 KiB block is written per 1 MiB chunk, so the tables are as large as
#                for full volumes. The second volume shows the growth in memory
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"

size=50GiB
while [ $# -gt 0 ]; do
  case $1 in
    --chunks-of) size=$2; shift 2 ;;
    *) die "unknown argument $1 (see the usage in scripts/bench/bench-store.sh)" ;;
  esac
done

chunks=$(($(numfmt --from=iec-i "${size%B}") >> 20))
memory_kib() { awk '/^VmRSS/ { print $2 }' "/proc/$(process_pid sds1)/status"; }
rests() { "$pflex" device stats --sds sds1 -o json | jq -e '.[0].journal_percent == 0'; }
# Prints the memory use once the journal is empty and the allocator has released idle pages (after ten seconds).
memory_at_rest_kib() { wait_for 300 "the journal to be empty" rests || return; sleep 15; memory_kib; }
# Succeeds once the server has opened its device, replayed the journal and registered, and its PGs are in sync.
serves() { "$pflex" device stats --sds sds1 -o json 2>/dev/null | jq -e 'length == 1' && "$pflex" status --check; }
# Limit the number of writes: fio counts bytes written, not bytes skipped, and would make 256 passes.
fill() {
  volume_ready "$1" "$size" || die "the volume cannot be opened"
  fio --name=fill --ioengine=nbd --uri="$(nbd_uri "$1")" --size="${size%B}" --rw=write:1020k --bs=4k --iodepth=32 \
    --number_ios="$chunks" >/dev/null
}

# start_again HOW: prints milliseconds until the process responds, and until the cluster is healthy.
start_again() {
  local start answers
  start=$(now_ms)
  process_start sds1
  wait_for 120 "sds1 to respond" sh -c "'$pflex' device stats --sds sds1 -o json | jq -e 'length == 1'" >/dev/null
  answers=$(($(now_ms) - start))
  wait_for 120 "sds1 to be in sync" serves
  printf '%-34s %8s ms until it responds, %8s ms until all is in sync; then %s KiB\n' "$1" "$answers" \
    "$(($(now_ms) - start))" "$(memory_kib)"
}

cluster_start store 24000 --sds 2 --device-size 160GiB
# By default each chunk takes its whole megabyte of the disk.
for name in sds1 sds2; do
  process_kill "$name"
  sed -i '/^\[\[device\]\]/a sparse = true' "$cluster_dir/$name/config.toml"
done
cluster_up
empty=$(memory_kib)
fill first
half=$(memory_at_rest_kib)
fill second
all=$(memory_at_rest_kib)
printf '%-34s %8s KiB with nothing stored, %s with %s chunks, %s with %s: %s MiB with a TiB\n' "memory" "$empty" \
  "$half" "$chunks" "$all" "$((2 * chunks))" "$(((half + (all - half) * ((1 << 20) - chunks) / chunks) / 1024))"
pid=$(process_pid sds1)
kill -TERM "$pid"
wait_for 60 "sds1 to exit" sh -c "! kill -0 $pid 2>/dev/null"
start_again "restart after a clean shutdown"
process_kill sds1
start_again "restart after a kill"
