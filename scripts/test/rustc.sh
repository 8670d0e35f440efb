#!/usr/bin/env bash
# The compiler of the workspace's crates under cargo.sh. It is clippy, so that each crate is type-checked only once.
# Cargo does not notice a change of this file: run `cargo clean --workspace` afterwards.
# usage: rustc.sh RUSTC ARGUMENTS...
set -euo pipefail
. "$(dirname "$0")/../lib/compiler.sh"

flags=()
# The erasure kernels need the real optimiser.
if [[ ! ${CARGO_PKG_NAME:-} =~ ^pflex-(checksum|erasure)$ ]]; then flags+=("${light_optimisation[@]}"); fi
# The tests start thousands of processes, and a position-independent pflex has 400,000 relocations.
if [[ -n ${CARGO_BIN_NAME:-} || " $* " = *' --test '* ]]; then flags+=(-C relocation-model=static); fi
exec clippy-driver "$@" "${flags[@]}"
