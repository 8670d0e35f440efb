#!/usr/bin/env bash
# Plants bugs in a temporary tree and verifies that check-shell.sh, check-python.sh and check-perl.sh report them.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT
mkdir -p "$tree/scripts/lint" "$tree/tests"
exempt_list=$tree/scripts/lint/python-exempt.txt
: >"$exempt_list"

run() { output=$(CARGO_TARGET_DIR=$tree/target "$root/scripts/lint/check-$1.sh" "$tree" 2>&1); }
# passes CASE CHECK
passes() { run "$2" || die "$1: unexpected failure: $output"; say "ok: $1"; }
# fails CASE CHECK EXPECTED-OUTPUT
fails() {
  if run "$2" || [[ $output != *"$3"* ]]; then die "$1: expected a failure with '$3', got: $output"; fi
  say "ok: $1"
}

fails "an empty list of shell scripts fails" shell "no shell scripts"
printf '#!/bin/sh\necho fine\n' >"$tree/hook"
passes "a correct shell script passes" shell
echo "rm \$1" >>"$tree/hook"
fails "shellcheck finds an unquoted variable" shell SC2086

echo 'print(undefined)' >"$tree/tests/new.py"
fails "ruff finds an undefined name" python F821
echo tests/new.py >"$exempt_list"
passes "an exempt file is skipped" python
rm "$tree/tests/new.py"
fails "a stale exemption fails" python "does not exist"
: >"$exempt_list"

printf 'def double(n):\n    return 2 * n\n' >"$tree/tests/new.py"
passes "a test needs no annotations" python
mv "$tree/tests/new.py" "$tree/new.py"
fails "mypy requires annotations" python no-untyped-def
printf 'def double(n: int) -> str:\n    return 2 * n\n' >"$tree/new.py"
fails "mypy finds a wrong type" python return-value
# mypy's cache would take a file of the same size, written in the same second, for the previous one.
printf 'def double(n: int) -> float:\n    return 2 * n\n' >"$tree/new.py"
passes "a correct Python file passes" python

fails "an empty list of Perl files fails" perl "no Perl files"
printf 'package Plugin;\nuse strict;\nuse warnings;\n1;\n' >"$tree/Plugin.pm"
passes "a correct Perl module passes" perl
printf 'use strict;\nuse warnings;\nopen(my %sfile, "<@ARGV") or exit;\n' '$' >"$tree/tests/new.t"
fails "perlcritic finds an open that could run a command" perl ProhibitTwoArgOpen
