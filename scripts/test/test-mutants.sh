#!/usr/bin/env bash
# Mutation testing of the code that decides what to copy, keep or drop. It tests a clone of HEAD in `target/mutants`,
# where `runs` has each mutant's outcome, diff and output. A seed and a commit fix the sample.
# A mutant meets the tests of its own crate, and then those of pflex-sds. Survivors are listed, and fail nothing: many
# change only speed.
# usage: test-mutants.sh [--seed 1] [--count 60] [--resume]   --resume keeps the last run's commit and outcomes
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

packages=(pflex-sds-replication pflex-sds-store pflex-sds)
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
  cargo install --locked --root "$tools/cargo-mutants" "cargo-mutants@$version"
fi

mkdir -p "$target_dir/mutants"
dir=$(realpath "$target_dir/mutants")
[ -d "$dir/tree/.git" ] || git -c advice.defaultBranchName=false clone --quiet --shared --no-checkout "$root" "$dir/tree"
if ! $resume || [ ! -e "$dir/commit" ]; then
  git -C "$root" rev-parse HEAD >"$dir/commit"
  rm -rf "$dir/runs"
fi
cd "$dir/tree"
# This also removes the mutant of a run that was killed.
git checkout --quiet --force --detach "$(<"$dir/commit")"
mkdir -p .cargo
cp "$root/.cargo/config.toml" .cargo
unset CARGO_TARGET_DIR PFLEX_SEED
export CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=1 NEXTEST_PROFILE=mutants
# A mutant may allocate without end.
ulimit -d $((6 << 20))
shopt -s nullglob

# with_outcome KINDS [PACKAGE]: lists the mutants that have had one of these outcomes in the package's tests, or in any.
with_outcome() {
  local kind
  for kind in $1; do cat /dev/null "$dir/runs/${2:+$2.}"*"/mutants.out/$kind.txt"; done | sort -u
}

# A diff that adds the line of each mutant on stdin. Only that, and not --re, selects among the mutants of fields.
as_diff() {
  local file line
  cut -d : -f 1,2 | sort -u -t : -k 1,1 -k 2,2n | while IFS=: read -r file line; do
    printf -- '--- a/%s\n+++ b/%s\n@@ -%d,0 +%d,1 @@\n+' "$file" "$file" $((line - 1)) "$line"
    sed -n "${line}p" "$file"
  done
}

# test_mutants PACKAGE: runs the package's tests on those mutants on stdin that have not met them yet.
test_mutants() {
  local out patterns status=0
  grep -vxFf <(with_outcome 'caught missed timeout unviable' "$1") >"$dir/batch" || return 0
  out=$(mktemp -d "$dir/runs/$1.XXXXXX")
  as_diff <"$dir/batch" >"$out/lines.diff"
  mapfile -t patterns < <(sed -E 's/[][\\.+*?()|{}^$]/\\&/g; s/.*/--re=^&$/' "$dir/batch")
  cargo mutants "${selection[@]}" "${patterns[@]}" --in-diff "$out/lines.diff" --in-place --baseline skip --no-shuffle \
    --timeout 1800 --caught --unviable --output "$out" --test-tool nextest --test-package "$1" \
    --cargo-arg=--locked --cargo-arg=--lib >&2 || status=$?
  among "$status" '0 2 3' || die "cargo-mutants failed"
}

if [ ! -d "$dir/runs" ]; then
  say "mutants: testing the code as it is"
  for package in "${packages[@]}"; do cargo nextest run --locked --lib --package "$package"; done
  mkdir "$dir/runs"
fi

selection=("${packages[@]/#/--package=}" "${files[@]/#/--file=}")
# cargo-mutants shuffles without a seed.
cargo mutants --list "${selection[@]}" --exclude-re "(::|replace | in )($others)( ->| with |\$)" |
  while read -r mutant; do echo "$(sha256sum <<<"$seed $mutant" | cut -c 1-12) $mutant"; done |
  sort | cut -d ' ' -f 2- >"$dir/order"

# Further rounds replace the mutants that do not compile.
: >"$dir/sample"
until awk -v count="$count" 'FILENAME != ARGV[2] { unviable[$0]; next } !($0 in unviable) && count-- > 0' \
  <(with_outcome unviable) "$dir/order" >"$dir/next"; cmp -s "$dir/next" "$dir/sample"; do
  mv "$dir/next" "$dir/sample"
  test_mutants pflex-sds-replication < <(grep '^sds/replication/' "$dir/sample")
  test_mutants pflex-sds-store < <(grep '^sds/store/' "$dir/sample")
  test_mutants pflex-sds < <(grep '^sds/src/' "$dir/sample")
done
survivors() { grep -vxFf <(with_outcome 'caught timeout') "$dir/sample" || true; }
test_mutants pflex-sds < <(survivors)

survivors | sort | sed 's/^/survived: /'
echo "mutants: $(survivors | wc -l) of $(wc -l <"$dir/sample") survived, with seed $seed of $(wc -l <"$dir/order") mutants"
