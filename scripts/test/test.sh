#!/usr/bin/env bash
# The steps of `make test`.
# usage: test.sh [NEXTEST-ARGUMENTS...]
set -uo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/steps.sh"
cd "$root" && mkdir -p "$target_dir" || exit

target_dir=$(realpath "$target_dir")
export PFLEX=$target_dir/debug/pflex PFLEX_SKIPPED=$target_dir/skipped-tests PFLEX_SKIPPABLE=$target_dir/skippable-tests
truncate --size 0 "$PFLEX_SKIPPED" "$PFLEX_SKIPPABLE" || exit

build=(scripts/test/cargo.sh build --locked --workspace --lib --bins --tests --examples --keep-going)

# Clippy has run as the compiler, and cargo repeats its messages.
has_no_warnings() {
  local warnings
  warnings=$("${build[@]}" --quiet --message-format json |
    jq -r 'select(.reason == "compiler-message").message.rendered') || return
  [ -z "$warnings" ] || { say "$warnings"; return 1; }
}

# The other linters use one core, so they run beside the build. A background job would ignore Ctrl-C.
env --default-signal=INT "${build[@]}" &
building=$!
step rustfmt cargo fmt --all --check
step shellcheck scripts/lint/check-shell.sh
step "ruff and mypy" scripts/lint/check-python.sh
step perlcritic scripts/lint/check-perl.sh
step "test-release on fake labs" scripts/labs/test-release-self.py
if step compiling wait "$building"; then
  step clippy has_no_warnings
  suite "all crates" target/nextest/default/junit.xml scripts/test/cargo.sh nextest run --locked --workspace "$@"
  step "a real PowerFlex client" scripts/test/test-powerflex.sh quick
  step "the gRPC example" scripts/test/test-grpc-example.sh
  step "examples in doc comments" scripts/test/cargo.sh test --quiet --locked --workspace --doc --no-fail-fast
fi
totals
