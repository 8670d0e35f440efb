#!/usr/bin/env bash
# Mutation testing of the code that decides what to copy, keep or drop. It tests a clone of HEAD in `target/mutants`,
# where `outcomes` lists the results and `logs` has each mutant's diff and output. A seed and a commit fix the sample.
# A mutant meets the tests of its own crate, and then those of pflex-sds. Survivors are listed, and fail nothing: many
# change only speed.
# usage: test-mutants.sh [--seed 1] [--count 60] [--resume]   --resume keeps the last run's commit and outcomes
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

files=(
  sds/replication/src/{digests,damage,version_lists,primary/reconciliation,scrub/differences,scrub/resolution}.rs
  sds/replication/src/rebuild/{chunk_copy,comparison,joiner,source}.rs
  sds/store/src/{pg,mutations,chunk_table/salvage}.rs
  sds/store/src/layers/{mod,changes,compaction,moving}.rs
  sds/src/worker/disk/{comparisons,deltas,page}.rs
  sds/src/worker/gc/{deleted_volumes,former_replicas,purge,stale_replicas/mod}.rs
  sds/src/worker/{pg/version_lister,recovery/trees,snapshot/merger}.rs
)
# The functions in those files that only pace, count, encode, reserve space or serve tests.
others='\w*(timed_out|remaining|reserv|compaction|_units|_slots?|has_work|code_row|limits|warning|waiting)\w*'
others+='|Estimate::add|Operations::find|DigestReads::\w+|demand|upcoming|stall_reason|stats|encode|decode|shrink_to_fit'
others+='|is_short_of_space|is_ready_to_compact|is_allocated|is_journal_blocked|release_blocks|yield_sometimes|tick'

seed=1 count=60 resume=false
while [ $# -gt 0 ]; do
  case $1 in
    --seed) seed=$2; shift 2 ;;
    --count) count=$2; shift 2 ;;
    --resume) resume=true; shift ;;
    *) die "usage: test-mutants.sh [--seed N] [--count N] [--resume]" ;;
  esac
done

version=27.1.0 tools=${XDG_CACHE_HOME:-$HOME/.cache}/pflex
PATH=$tools/cargo-mutants/bin:$tools/cargo-nextest/bin:$PATH
if [ "$(cargo mutants --version 2>/dev/null)" != "cargo-mutants $version" ]; then
  say "mutants: compiling cargo-mutants $version"
  cargo install --locked --debug --root "$tools/cargo-mutants" "cargo-mutants@$version"
fi

mkdir -p "$target_dir/mutants/logs"
dir=$(realpath "$target_dir/mutants")
[ -d "$dir/tree/.git" ] || git clone --quiet --shared --no-checkout "$root" "$dir/tree"
if ! $resume || [ ! -e "$dir/commit" ]; then
  git -C "$root" rev-parse HEAD >"$dir/commit"
  : >"$dir/outcomes"
fi
cd "$dir/tree"
# This also removes the mutant of a run that was killed.
git checkout --quiet --force --detach "$(<"$dir/commit")"
mkdir -p .cargo
cp "$root/.cargo/config.toml" .cargo
unset CARGO_TARGET_DIR PFLEX_SEED
export CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=1 NEXTEST_PROFILE=mutants

digest() { sha256sum <<<"$1" | cut -c 1-12; }

# outcome MUTANT PACKAGE: prints caught, timeout, missed or unviable.
outcome() {
  local mutant=$1 package=$2 out kind pattern
  out=$dir/logs/$(digest "$mutant")-$package
  if awk -F '\t' -v key="$package $mutant" '$2 " " $3 == key { print $1; found = 1 } END { exit !found }' "$dir/outcomes"; then
    return
  fi
  pattern=$(sed -E 's/[][\\.+*?()|{}^$]/\\&/g' <<<"$mutant")
  cargo mutants --workspace --in-place --baseline skip --timeout 900 --cap-lints false --output "$out" \
    --file "${mutant%%:*}" --re "^$pattern\$" --test-tool nextest --test-package "$package" \
    --cargo-arg=--locked --cargo-arg=--lib >"$out.log" 2>&1 || true
  for kind in missed timeout caught unviable ''; do
    if grep -qsF -- "$mutant" "$out/mutants.out/$kind.txt"; then break; fi
  done
  [ -n "$kind" ] || die "cargo-mutants failed: see $out.log"
  if grep -qs '^ *TIMEOUT \[' "$out"/mutants.out/log/*; then kind=timeout; fi
  printf '%s\t%s\t%s\n' "$kind" "$package" "$mutant" | tee -a "$dir/outcomes" >&2
  echo "$kind"
}

if [ ! -s "$dir/outcomes" ]; then
  say "mutants: testing the code as it is"
  for package in pflex-sds{-replication,-store,}; do cargo nextest run --locked --lib --package "$package"; done
fi

# cargo-mutants shuffles without a seed.
cargo mutants --workspace --list "${files[@]/#/--file=}" --exclude-re "(::|replace | in )($others)( ->| with |\$)" |
  while read -r mutant; do echo "$(digest "$seed $mutant") $mutant"; done | sort | cut -d ' ' -f 2- >"$dir/order"
mapfile -t order <"$dir/order"

declare -A results=()
for mutant in "${order[@]}"; do
  [ ${#results[@]} -lt "$count" ] || break
  case $mutant in
    sds/replication/*) package=pflex-sds-replication ;;
    sds/store/*) package=pflex-sds-store ;;
    *) package=pflex-sds ;;
  esac
  result=$(outcome "$mutant" "$package")
  [ "$result" = unviable ] || results[$mutant]=$result
done
for mutant in "${order[@]}"; do
  if [ "${results[$mutant]:-}" = missed ]; then results[$mutant]=$(outcome "$mutant" pflex-sds); fi
  if [ "${results[$mutant]:-}" = missed ]; then echo "survived: $mutant"; fi
done
echo "mutants: ${#results[@]} of ${#order[@]} with seed $seed at $(git rev-parse --short HEAD):" \
  "$(printf '%s\n' "${results[@]}" | sort | uniq -c | xargs)"
