#!/usr/bin/env bash
# Checks every shell script with bash's parser and shellcheck.
# usage: check-shell.sh [TREE]      default: the repository
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/sources.sh"
cd "${1:-$root}"

has shellcheck || die "shellcheck is missing: 'make check' installs it"
found=$(source_files sh 'sh|bash|dash')
[ -n "$found" ] || die "no shell scripts found in $PWD"
mapfile -t scripts <<<"$found"
for script in "${scripts[@]}"; do bash -n "$script"; done
# Most scripts are run by targets outside `make test`, where a missing mode bit would go unnoticed.
for script in scripts/*/*.{sh,py}; do
  if [ -f "$script" ] && [ "$(head -c 2 "$script")" = '#!' ] && [ ! -x "$script" ]; then
    die "$script is not executable: chmod +x it"
  fi
done
shellcheck --external-sources --source-path=SCRIPTDIR "${scripts[@]}"
