#!/usr/bin/env bash
# Builds the pflex of `make up`, in which only the IO and Raft paths are optimised. `make test` reuses its dependencies.
# The binary takes the place of the full build's, until `make build` replaces it.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/compiler.sh"
cd "$root"

compile_workspace_with "$root/scripts/build/quick-rustc.sh"
# Only the intermediate files are shared, so that target/debug/pflex stays the binary of the tests.
CARGO_BUILD_BUILD_DIR=$target_dir cargo build --locked --target-dir "$target_dir/quick" \
  --package pflex --bin pflex --no-default-features --features quick-build
mkdir -p "$target_dir/release"
ln -f "$target_dir/quick/debug/pflex" "$target_dir/release/pflex"
