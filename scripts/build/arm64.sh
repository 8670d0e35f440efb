#!/usr/bin/env bash
# Runs cargo for arm64, with the profile `release` and the toolchain of releases.
# usage: arm64.sh build|test CARGO-ARGUMENTS...
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/toolchain.sh"
cd "$root"

target=aarch64-unknown-linux-gnu
has micromamba || die "the C toolchain for arm64 comes from conda-forge: install micromamba"
[ -d "$(rustc --print target-libdir --target $target)" ] || rustup target add $target ||
  die "Rust's standard library for $target is missing, and rustup cannot install it"
read -ra flags <<<"${RUSTFLAGS:-}"
use_toolchain aarch64
flags+=("${toolchain_flags[@]}")
CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f'; echo "${flags[*]}") exec cargo "$1" --locked --release --target $target "${@:2}"
