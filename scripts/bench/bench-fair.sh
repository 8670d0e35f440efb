#!/usr/bin/env bash
# Measures fairness among many volumes on one client, each under 4 KiB random IO at depth 4. Prints the minimum and
# maximum IOPS per volume and fails if their ratio exceeds 1.5. With --mixed, every second volume uses 64 KiB at depth 8
# and the ratio is not checked.
# usage: bench-fair.sh [--volumes 64] [--seconds 20] [--mixed]
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

volumes=64 seconds=20
read_options 'volumes seconds' "$@"
allow_words --mixed
mixed=${words[*]}
cluster_start fair 23000
scratch=$(mktemp -d)
trap 'status=$?; rm -rf "$scratch"; cluster_end "$status"' EXIT

job="$scratch/job"
printf '[global]\nioengine=nbd\nthread=1\nsize=32m\nruntime=%s\ntime_based=1\nramp_time=3\nrw=randrw\nbs=4k\niodepth=4\n' "$seconds" >"$job"
for n in $(seq "$volumes"); do
  volume_ready "fair$n" 32MiB || die "volume fair$n cannot be opened"
  printf '[fair%s]\nuri=%s\n' "$n" "$(nbd_uri "fair$n")" >>"$job"
  if [ -n "$mixed" ] && [ $((n % 2)) = 0 ]; then printf 'bs=64k\niodepth=8\n' >>"$job"; fi
done
fio "$job" --output="$scratch/out" --output-format=json >/dev/null 2>"$scratch/err" ||
  die "fio failed: $(head -n 2 "$scratch/err" | tr '\n' ' ')"
result=$(fio_report "$scratch/out" -r '[.jobs[] | .read.iops + .write.iops] |
  [length, min, (add / length), max, max / min] | map(. * 100 | floor / 100) | @tsv')
read -r count least mean most ratio <<<"$result"
printf '%s volumes on one client: %s to %s IOPS, mean %s, max/min %s\n' "$count" "$least" "$most" "$mean" "$ratio"
if [ -n "$mixed" ]; then exit 0; fi
awk -v ratio="$ratio" 'BEGIN { exit !(ratio < 1.5) }' || die "max/min is $ratio, and must stay under 1.5"
