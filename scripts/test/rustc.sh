#!/usr/bin/env bash
# The compiler of the workspace's crates under cargo.sh. It is clippy, so that each crate is type-checked only once.
# Cargo does not notice a change of this file: run `cargo clean --workspace` afterwards.
# usage: rustc.sh RUSTC ARGUMENTS...
set -euo pipefail

flags=()
# Unoptimised Rust spends most of its time in calls of tiny functions. Inlining only those, and tidying up, gives most
# of the speed of opt-level 1 in a third of its compile time. At opt-level 0 inlined functions never share stack
# slots, so only small frames are inlined. The erasure kernels need the real optimiser.
if [ "${CARGO_PKG_NAME:-}" != pflex-erasure ]; then
  flags+=(-C opt-level=0 -C codegen-units=1 -C llvm-args=-inline-threshold=40 -C llvm-args=-inline-max-stacksize=128
    -C 'passes=cgscc(inline,function(sroa,early-cse,simplifycfg,memcpyopt,adce)),globaldce')
fi
# The tests start thousands of processes, and a position-independent pflex has 400,000 relocations.
if [[ -n ${CARGO_BIN_NAME:-} || " $* " = *' --test '* ]]; then flags+=(-C relocation-model=static); fi
exec clippy-driver "$@" "${flags[@]}"
