#!/usr/bin/env bash
# Clones one image many times, takes a week of snapshots of each clone, and verifies every hundredth clone's.
# usage: bench-clones.sh [CLONES]      a multiple of 100; by default 2000
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

read_options '' "$@"
clones=${1:-2000}
run() { "$pflex" "$@" --timeout 5m >/dev/null 2>"$cluster_dir/error" || die "$(<"$cluster_dir/error")"; }
io() { qemu-io -f raw "${@:2}" "$(nbd_uri "$1")" >/dev/null || die "IO on $1 failed, or found wrong data"; }
is_settled() { [[ $("$pflex" status -o json) != *'"limit-'* && -z $("$pflex" volume moves -o name) ]]; }

cluster_start bench-clones 23000 --device-size 8GiB
volume_ready golden 16MiB
io golden -c 'write -P 255 0 16M'

SECONDS=0
for number in $(seq "$clones"); do run volume clone golden "vm$number"; done
echo "$clones clones: $SECONDS s"

SECONDS=0
for day in $(seq 7); do
  for last in $(seq 100 100 "$clones"); do
    run volume map "vm$last" sdc1 --wait
    io "vm$last" -c "write -P $day 0 4k" -c "write -P $((last / 100)) ${day}M 4k"
    mapfile -t names < <(seq -f "vm%.0f@day$day" $((last - 99)) "$last")
    run snapshot create "${names[@]}"
  done
done
until is_settled; do sleep 1; done
echo "$((7 * clones)) snapshots in groups of 100, until no limit is near: $SECONDS s"

for day in $(seq 7); do
  for last in $(seq 100 100 "$clones"); do
    run volume map "vm$last@day$day" sdc1 --wait
    io "vm$last@day$day" -r -c "read -P $day 0 4k" -c "read -P $((last / 100)) ${day}M 4k" \
      -c "read -P 255 $((day + 1))M $((15 - day))M"
  done
done
time "$pflex" status
