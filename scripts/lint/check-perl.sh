#!/usr/bin/env bash
# Checks every Perl file with perlcritic.
# usage: check-perl.sh [TREE]      default: the repository
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/sources.sh"
cd "${1:-$root}"

has perlcritic || die "perlcritic is missing: 'make check' installs it"
found=$(for extension in pl pm t; do source_files $extension perl; done | sort -u)
[ -n "$found" ] || die "no Perl files found in $PWD"
mapfile -t files <<<"$found"
perlcritic --profile "$root/scripts/lint/perlcritic.ini" --quiet "${files[@]}"
