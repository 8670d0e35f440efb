#!/usr/bin/env bash
# Builds pflex and libpflex.so with profile-guided optimisation into target/pgo: first a build that counts its branches, then a
# training run on that, then a build that uses the counts. Steps that are up to date are left out.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
cd "$root"

training=$(realpath -m "$target_dir/pgo-training")
instrumented=$training/pgo counts=$training/counts profile=$training/pflex.profdata

# Only the tool of the compiler's own LLVM is sure to read its counts.
profdata=$(dirname "$(rustc --print target-libdir)")/bin/llvm-profdata
[ -x "$profdata" ] || rustup component add llvm-tools || die "$profdata is missing, and rustup cannot install llvm-tools"

# build RUSTC-FLAG [CARGO-ARGUMENTS...]: counts are found by symbol names, which depend on cargo's profile and on the features of
# all dependencies. So both builds select the same packages.
build() {
  local flags; read -ra flags <<<"${RUSTFLAGS:-}"
  flags+=("$1")
  # The encoded form allows blanks in a path.
  CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f'; echo "${flags[*]}") \
    cargo build --locked --profile pgo --package pflex --package pflex-client --package pflex-bench "${@:2}"
}

is_trained() {
  local input
  for input in "$instrumented"/{pflex,libpflex.so} scripts/build/pgo-train.sh; do [ "$profile" -nt "$input" ] || return 1; done
}

say "pgo: compiling the instrumented build"
build "-Cprofile-generate=$counts" --target-dir "$training"

if ! is_trained; then
  say "pgo: training"
  # Build scripts have left counts of their own.
  rm -rf "$counts"
  export PFLEX=$instrumented/pflex
  scripts/build/fio-engine.sh
  env -u LLVM_PROFILE_FILE scripts/build/pgo-train.sh >/dev/null
  "$profdata" merge --output "$profile.new" "$counts"
  # A part whose counts were lost would be slower than in the usual build.
  ran=$("$profdata" show --all-functions --value-cutoff=1000 "$profile.new")
  for part in pflex_sds pflex_sdc3nbd openraft pflex_submit; do
    grep -q "$part" <<<"$ran" || die "the training left no counts of $part"
  done
  # Cargo would not compile dependencies again for new counts under the same name.
  rm -rf "$target_dir/pgo"
  mv "$profile.new" "$profile"
fi

say "pgo: compiling the optimised build"
build "-Cprofile-use=$profile" --bin pflex --lib
