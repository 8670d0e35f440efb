#!/usr/bin/env bash
# Runs cargo with the build of `make test`, which is quick from nothing; plain cargo's is quick after a small change.
# The two builds share their dependencies.
# usage: cargo.sh ARGUMENTS...
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/compiler.sh"

compile_workspace_with "$root/scripts/test/rustc.sh"
PATH=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/cargo-nextest/bin:$PATH
exec cargo "$@"
