#!/usr/bin/env bash
# Repeats as an ordinary user the tests that can skip, as the last `make test` listed them. Root never takes those paths.
# usage: test-unprivileged.sh [NEXTEST-ARGUMENTS...]
set -uo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/steps.sh"
cd "$root" || exit

[ "$(id -u)" = 0 ] || die "switching users needs root; your 'make test' is unprivileged already"
[ -s "$target_dir/skippable-tests" ] || die "no tests are known to skip: run 'make test' first"
filter=$(sort -u "$target_dir/skippable-tests" | awk '{ print "binary_id(=" $1 ") & test(=" $2 ")" }' | paste -sd '|')

# On a disk, which /tmp may not be.
home=$(mktemp -d /var/tmp/pflex-test.XXXXXX) || exit
export PFLEX_SKIPPED=$home/skipped-tests
touch "$PFLEX_SKIPPED"
chown -R nobody: "$home"

suite "as an ordinary user" target/nextest/default/junit.xml scripts/test/cargo.sh nextest run --locked --workspace \
  --config "target.'cfg(unix)'.runner=['unshare', '--mount', '$root/scripts/test/unprivileged.sh', '$home']" \
  --filterset "$filter" "$@"
step "the user lacks privileges" test -s "$PFLEX_SKIPPED"
totals || die "the user's files are in $home"
rm -rf "$home"
