#!/usr/bin/env bash
# Counts and names the tests that were skipped, wholly or in part.
# usage: skipped.sh FILE      each line of FILE has a test, a tab and a reason
set -euo pipefail

echo "test: $(cut -f 1 "$1" | sort -u | wc -l) skipped for lack of a privilege, a tool or a kernel feature"
sort -u "$1" | sed 's/^/  SKIPPED /; s/\t/: /'
