#!/usr/bin/env bash
# Compares the erasure codec's encoding with ISA-L's in alternating rounds, and times the decoding of 4 KiB.
# usage: bench-erasure.sh [ROUNDS]      default: 15. ERASURE_SPEED: the built example erasure_speed
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

read_options '' "$@"
rounds=${1:-15}
[[ $# -le 1 && $rounds =~ ^[1-9][0-9]*$ ]] || die "usage: bench-erasure.sh [ROUNDS]"
ours=${ERASURE_SPEED:-$target_dir/release/examples/erasure_speed}
[ -x "$ours" ] || die "$ours is not built: run 'make bench NAME=erasure'"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
gcc -O2 -Wall -Wextra -o "$work/isal" "$root/scripts/bench/isal.c" -lisal

for ((round = 1; round <= rounds; round++)); do
  if ((round % 2)); then "$ours"; "$work/isal"; else "$work/isal"; "$ours"; fi >"$work/round$round"
done

# figure SCHEME EXPRESSION: the median over the rounds of an awk expression. ns[JOB] is the time of one call.
figure() {
  local file
  for file in "$work"/round*; do
    awk -v scheme="$1" '$1 == scheme { ns[$2] = $3 } END { printf "%.2f\n", '"$2"' }' "$file"
  done | median
}

row() { printf '%-7s %13s %17s %19s %18s %19s\n' "$@"; }

say "medians of $rounds rounds, by thread CPU time, with $(awk '$1 == "instructions" { print $2 }' "$work/round1")"
row scheme 'encode, GiB/s' '/ ec_encode_data' '/ xor_gen, pq_gen' 'decode 4 KiB, us' 'two shards, us'
awk '$2 == "encode" { print $1 }' "$work/round1" | while read -r scheme; do
  two=-
  if [[ $scheme = *+2 ]]; then two=$(figure "$scheme" 'ns["decode2"] / 1000'); fi
  row "$scheme" "$(figure "$scheme" '1e9 / 1024 / ns["encode"]')" "$(figure "$scheme" 'ns["isal"] / ns["encode"]')" \
    "$(figure "$scheme" 'ns["raid"] / ns["encode"]')" "$(figure "$scheme" 'ns["decode1"] / 1000')" "$two"
done
