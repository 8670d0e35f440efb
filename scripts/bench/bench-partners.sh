#!/usr/bin/env bash
# Measures the rebuild of one disk in a pool that had all its disks before its first volume, and was then split and
# rebalanced. The policy `limit` gives each source device the same low rate, so only the number of partners counts.
# usage: bench-partners.sh [--servers 4] [--disks 8] [--gib 12] [--rate 2MiB]
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

servers=4 disks=8 gib=12 rate=2MiB
read_options 'servers disks gib rate' "$@"
cluster_start partners 23600 --sds "$servers" --devices "$disks" --device-size "$((gib * 3072 / servers / disks + 512))MiB"
volume_ready data "${gib}GiB" || die "the volume cannot be opened"

pgs() { "$pflex" pg list -o json; }
is_settled() { local before; before=$(pgs); sleep 6; [ "$before" = "$(pgs)" ]; }
has_degraded() { "$pflex" status -o json | jq -e --argjson count "$1" '.pgs_degraded == $count' >/dev/null; }

started=$(now_ms)
wait_for 900 "the splits and the rebalance" is_settled
echo "$(pgs | jq length) PGs, settled after $((($(now_ms) - started) / 1000)) s"
pgs | jq -r '[.[].copies | (.[0:2], [.[1], .[0]])] | group_by(.[0]) | map(group_by(.[1]) | map(length))
  | "each disk has at least \(map(length) | min) partners, and shares at most \(flatten | max) PGs with one"'
fio --name=fill --ioengine=nbd --uri="$(nbd_uri data)" --size="${gib}g" --rw=write --bs=1m --iodepth=4 >/dev/null
"$pflex" rebuild policy limit --pool default --rate "$rate" --concurrency 4 >/dev/null
"$pflex" pool show default | grep -i 'rebuild time' || true

# The server returns without its last disk.
replicas=$(pgs | jq '[.[].copies[]] | group_by(.) | last | length')
process_stop "sds$servers"
config=$cluster_dir/sds$servers/config.toml
last=$(grep -n '^\[\[device\]\]' "$config" | tail -n 1 | cut -d: -f1)
sed -i "$last,/^\$/d" "$config"
process_start "sds$servers"
wait_for 120 "the other disks to be in sync" has_degraded "$replicas"

started=$(now_ms)
"$pflex" settings set rebuild.delay_ms=0 >/dev/null
wait_for 900 "the rebuild" has_degraded 0
echo "$replicas replicas were rebuilt in $(($(now_ms) - started)) ms, at $rate/s from each source"
