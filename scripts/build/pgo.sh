#!/usr/bin/env bash
# Builds pflex, libpflex.so and pflex-csi with profile-guided optimization into target/pgo: an instrumented build, a
# training run, then the optimized build. Skips steps that are up to date. With micromamba, it uses the toolchain of
# releases.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/toolchain.sh"
cd "$root"

training=$(realpath -m "$target_dir/pgo-training")
counts=$training/counts profile=$training/pflex.profdata
# With a named target, cargo keeps the flags below away from build scripts and macros.
target=$(rustc --print host-tuple)
instrumented=$training/instrumented/$target/pgo optimised=$training/optimised/$target/pgo

# The compiler's own tool always fits its profile format. That of LLVM 19 does too, until the format changes.
profdata=$(dirname "$(rustc --print target-libdir)")/bin/llvm-profdata
if [ ! -x "$profdata" ] && ! has llvm-profdata-19 && ! rustup component add llvm-tools; then
  scripts/build/setup.sh profdata
fi
[ -x "$profdata" ] || profdata=llvm-profdata-19

# build RUSTC-FLAG [CARGO-ARGUMENTS...]: profile data is keyed by symbol names, which depend on the cargo profile and on
# the features of all dependencies, so both builds select the same packages.
build() (
  read -ra flags <<<"${RUSTFLAGS:-}"
  if has micromamba; then
    use_toolchain "$(uname -m)"
    flags+=("${toolchain_flags[@]}")
  else
    say "pgo: micromamba is missing, so this build needs the glibc and the libstdc++ of this host"
  fi
  # rustc keeps the unused sections of an instrumented build, and those of RocksDB need sources that we omit.
  flags+=("$1" "-Clink-arg=-Wl,--gc-sections")
  # The encoded form allows spaces in a path.
  CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f'; echo "${flags[*]}") \
    cargo build --locked --profile pgo --target "$target" --package pflex --package pflex-client --package pflex-bench \
    --package pflex-csi "${@:2}"
)

is_trained() {
  local input
  for input in "$instrumented"/{pflex,libpflex.so} scripts/build/pgo-train.sh; do [ "$profile" -nt "$input" ] || return 1; done
}

say "pgo: compiling the instrumented build"
# The command line, the console and the CSI driver need no profile, and optimising the whole binary at link time would
# not change one.
build "-Cprofile-generate=$counts" --target-dir "$training/instrumented" \
  --config profile.pgo.package.pflex.opt-level=0 --config profile.pgo.package.pflex-mgmt.opt-level=0 \
  --config profile.pgo.package.pflex-csi.opt-level=0

if ! is_trained; then
  say "pgo: training"
  rm -rf "$counts"
  export PFLEX=$instrumented/pflex
  scripts/build/fio-engine.sh
  # Built apart, because another package in `build` could change the features of the product's dependencies. With the
  # package pflex, it shares the dependencies of `make build`.
  cargo build --locked --release --package pflex --package pflex-jepsen --bin bench-nvme
  BENCH_NVME=$(realpath "$target_dir/release/bench-nvme")
  export BENCH_NVME
  env -u LLVM_PROFILE_FILE scripts/build/pgo-train.sh >/dev/null
  "$profdata" merge --output "$profile.new" "$counts"
  # A component without profile data would be slower than in the regular build.
  ran=$("$profdata" show --all-functions --value-cutoff=1000 "$profile.new")
  for part in pflex_sds pflex_sdc3nbd pflex_sdc4nvme pflex_erasure openraft pflex_submit; do
    grep -q "$part" <<<"$ran" || die "the training produced no profile data for $part"
  done
  # Cargo does not rebuild dependencies when the profile changes but keeps its name.
  rm -rf "$training/optimised"
  # The compiled build scripts and macros serve both builds.
  mkdir "$training/optimised"
  cp -a "$training/instrumented/pgo" "$training/optimised"
  mv "$profile.new" "$profile"
fi

say "pgo: compiling the optimised build"
build "-Cprofile-use=$profile" --target-dir "$training/optimised" --bin pflex --bin pflex-csi --lib
mkdir -p "$target_dir/pgo"
ln -f "$optimised"/{pflex,pflex-csi,libpflex.so} "$target_dir/pgo"
