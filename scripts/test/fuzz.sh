#!/usr/bin/env bash
# Runs coverage-guided fuzzing (libFuzzer) on the network parsers. The corpus is kept in `target/fuzz/corpus`. An input
# that causes a panic is saved in `target/fuzz/found`, and the command to reproduce it is printed.
# usage: fuzz.sh [--minutes 60] [TARGET...]   targets: nbd nvme data messages; they share the time
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

minutes=60 targets=()
while [ $# -gt 0 ]; do
  case $1 in
    --minutes) minutes=$2; shift 2 ;;
    *) targets+=("$1"); shift ;;
  esac
done
[ ${#targets[@]} -gt 0 ] || targets=(nbd nvme data messages)

cd "$(dirname "$0")/../.."
# The same versions as the product's.
cp Cargo.lock crates/fuzz/Cargo.lock
triple=$(rustc -vV | sed -n 's/^host: //p')
# The flags of `cargo fuzz` without sanitizers, which need a nightly compiler and find little in safe code.
coverage="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters
  -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1"
say "fuzz: compiling"
RUSTFLAGS=$(xargs <<<"$coverage") cargo build --quiet --manifest-path crates/fuzz/Cargo.toml --target "$triple" --target-dir "$target_dir/fuzz/build"

for target in "${targets[@]}"; do
  corpus=$target_dir/fuzz/corpus/$target
  mkdir -p "$corpus" "$target_dir/fuzz/found"
  say "fuzz: $target, $((minutes * 60 / ${#targets[@]})) s"
  "$target_dir/fuzz/build/$triple/debug/$target" -max_total_time=$((minutes * 60 / ${#targets[@]})) -max_len=4096 -timeout=5 \
    -rss_limit_mb=1024 -print_final_stats=1 -verbosity=0 -artifact_prefix="$target_dir/fuzz/found/$target-" "$corpus" 2>&1 |
    tee "$target_dir/fuzz/$target.log" | grep -v '^INFO' || { tail -5 "$target_dir/fuzz/$target.log"; exit 1; }
done
