#!/usr/bin/env bash
# Compares the pflex NBD server, backed by memory, with `nbdkit memory` on the same fio jobs, alternating in each round.
# Prints the median IOPS and their ratio per job; fails if a ratio is below 0.8.
# usage: bench-nbd.sh [--seconds 4] [--rounds 5] [--size-mib 256]
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

# name, fio's rw, block size, depth
jobs='read4k-qd1 randread 4k 1
write4k-qd1 randwrite 4k 1
read4k-qd32 randread 4k 32
write4k-qd32 randwrite 4k 32'

seconds=4 rounds=5 size_mib=256
read_options 'seconds rounds size_mib' "$@"
allow_words ''
ours=$(dirname "$pflex")/examples/nbd_memory
[ -x "$ours" ] || die "$ours is missing: run 'make bench NAME=nbd'"

scratch=$(mktemp -d) pids=()
# shellcheck disable=SC2329  # the trap calls it
end() { local status=$?; for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done; rm -rf "$scratch"; exit "$status"; }
trap end EXIT

"$ours" 127.0.0.1:29601 "$((size_mib << 20))" >"$scratch/ours" & pids+=($!)
nbdkit --foreground --ipaddr 127.0.0.1 --port 29602 memory "${size_mib}M" & pids+=($!)
uri_ours=nbd://127.0.0.1:29601/memory uri_nbdkit=nbd://127.0.0.1:29602/
for uri in "$uri_ours" "$uri_nbdkit"; do
  wait_for 10 "$uri" nbdinfo --size "$uri" || die "$uri does not respond"
  # Prefill, so that reads return data and writes allocate no memory.
  fio --name=fill --ioengine=nbd --uri="$uri" --rw=write --bs=1m --iodepth=4 --size="${size_mib}m" --output=/dev/null
done

# measure TARGET RW BS DEPTH: its IOPS
measure() {
  local uri=uri_$1
  fio --name=job --ioengine=nbd --uri="${!uri}" --rw="$2" --bs="$3" --iodepth="$4" --size="${size_mib}m" --norandommap=1 \
    --runtime="$seconds" --time_based --output-format=json --output="$scratch/out" >/dev/null 2>"$scratch/err" ||
    die "fio failed at $1: $(head -n 2 "$scratch/err" | tr '\n' ' ')"
  fio_report "$scratch/out" '.jobs[0] | .read.iops + .write.iops | floor'
}

printf '%-13s %9s %9s %6s\n' job pflex nbdkit ratio
failed=0
while read -r job rw bs depth; do
  for _ in $(seq "$rounds"); do
    for target in ours nbdkit; do measure "$target" "$rw" "$bs" "$depth" </dev/null >>"$scratch/$job.$target"; done
  done
  a=$(median <"$scratch/$job.ours") b=$(median <"$scratch/$job.nbdkit")
  ratio=$(awk -v a="$a" -v b="$b" 'BEGIN { printf "%.2f", a / b }')
  printf '%-13s %9s %9s %6s\n' "$job" "$a" "$b" "$ratio"
  awk -v ratio="$ratio" 'BEGIN { exit !(ratio < 0.8) }' && failed=1
done <<<"$jobs"
[ "$failed" = 0 ] || die "a ratio is below 0.8"
