#!/usr/bin/env bash
# Runs cargo with the build of `make test`, which is quick from nothing; plain cargo's is quick after a small change.
# The two builds share their dependencies.
# usage: cargo.sh ARGUMENTS...
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

export RUSTC_WORKSPACE_WRAPPER=$root/scripts/test/rustc.sh
# Incremental state and line tables cost time and gigabytes. Panics still name their line, and backtraces their functions.
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=${CARGO_PROFILE_DEV_DEBUG:-false}
# Huge pages for the compiler's allocator, because page faults are expensive in virtual machines.
export MALLOC_CONF=${MALLOC_CONF:-thp:always,metadata_thp:always}
PATH=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/cargo-nextest/bin:$PATH
exec cargo "$@"
