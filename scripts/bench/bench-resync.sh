#!/usr/bin/env bash
# Measures the resync of one of two servers that has missed random 4 KiB writes to a full volume: the time from its start
# until all PGs are in sync, and the CPU time of all daemons. The devices are not in the page cache.
# usage: bench-resync.sh [--seconds 60] [--iops 1000] [--gib 2] [--rounds 3]
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

seconds=60 iops=1000 gib=2 rounds=3
read_options 'seconds iops gib rounds' "$@"
cluster_start resync 23500 --sds 2 --device-size "$((gib + 2))GiB"
volume_ready data "${gib}GiB" || die "the volume cannot be opened"

io() { fio --name=job --ioengine=nbd --uri="$(nbd_uri data)" --size="${gib}g" --refill_buffers "$@" >/dev/null; }
is_in_sync() { "$pflex" status -o json | jq -e '.pgs_degraded == 0 and .pgs_unavailable == 0' >/dev/null; }

io --rw=write --bs=1m --iodepth=4
for round in $(seq "$rounds"); do
  process_stop sds1
  # Only the number of writes matters, so they are not paced.
  io --rw=randwrite --bs=4k --iodepth=32 --norandommap --randseed="$round" --io_size=$((seconds * iops * 4))k
  sleep 5
  for file in "$cluster_dir"/sds?/device*; do dd if="$file" iflag=nocache count=0 status=none; done
  cpu=$(cpu_us)
  started=$(now_ms)
  process_start sds1
  until is_in_sync; do sleep 0.1; done
  echo "round $round: $((seconds * iops)) writes, resync $(($(now_ms) - started)) ms, CPU $((($(cpu_us) - cpu) / 1000)) ms"
done
