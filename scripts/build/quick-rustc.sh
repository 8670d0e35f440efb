#!/usr/bin/env bash
# The compiler of the workspace's crates under quick.sh.
# Cargo does not notice a change of this file: run `cargo clean --workspace` afterwards.
# usage: quick-rustc.sh RUSTC ARGUMENTS...
set -euo pipefail
. "$(dirname "$0")/../lib/compiler.sh"

case ${CARGO_PKG_NAME:-} in
  pflex-base | pflex-common | pflex-erasure | pflex-proto | pflex-sdc | pflex-sds*) flags=(-C opt-level=2) ;;
  pflex-checksum) flags=(-C opt-level=3) ;;
  pflex-mdm-raft) flags=(-C opt-level=1) ;;
  *) flags=("${light_optimisation[@]}") ;;
esac
[ "${CARGO_CRATE_NAME:-}" != build_script_build ] || flags=()
# As in the full build: the state machine's assertions, for one, check all of its state after each command.
exec "$@" "${flags[@]}" -C codegen-units=1 -C debug-assertions=off -C overflow-checks=off
