#!/usr/bin/env bash
# Measures the cost of IO authorization. Alternates between no authorization (a bench-no-auth build), lease mode and
# per-io mode, each on its own cluster. Prints the best mean latency of each and its overhead, in microseconds.
# usage: bench-auth.sh --without PFLEX-BINARY [--seconds 5] [--rounds 3] [JOB...]   jobs: those of bench.sh
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

without='' seconds=5 rounds=3
read_options 'without seconds rounds' "$@"
jobs=("${words[@]}")
[ -x "$without" ] || die "give --without the pflex binary that was built with --features bench-no-auth"
[ -x "$pflex" ] || die "$pflex is missing: run 'make build'"
[ ${#jobs[@]} -gt 0 ] || jobs=(write4k-qd1 read4k-qd1 write4k-qd32 read4k-qd32)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# run NAME BINARY TOKEN-MODE: one round; lines of job, variant, IOPS and mean microseconds
run() {
  PFLEX=$2 "$(dirname "$0")/bench.sh" --targets nbd --size 1 --rounds 1 --cached --seconds "$seconds" --token-mode "$3" \
    "${jobs[@]}" >"$scratch/out"
  awk -v name="$1" '$2 == "nbd" && $1 != "fill" { print $1, name, $3, $5 }' "$scratch/out" >>"$scratch/all"
}

for round in $(seq "$rounds"); do
  say "bench-auth: round $round of $rounds"
  run none "$without" lease
  run lease "$pflex" lease
  run per-io "$pflex" per-io
done
printf '%-13s %-7s %9s %9s %13s\n' job tokens iops mean_us above_none_us
for job in "${jobs[@]}"; do
  for name in none lease per-io; do
    # Use the best round, because background noise only adds latency.
    read -r iops mean < <(awk -v job="$job" -v name="$name" '$1 == job && $2 == name { print $3, $4 }' "$scratch/all" | sort -k2 -n | head -n 1)
    if [ "$name" = none ]; then base=$mean; fi
    printf '%-13s %-7s %9s %9s %13s\n' "$job" "$name" "$iops" "$mean" "$((mean - base))"
  done
done
