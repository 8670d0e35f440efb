#!/usr/bin/env bash
# Builds fio-pflex.so beside a built libpflex.so. fio has no stable interface for engines and installs no headers, so the source of
# the installed version is fetched with apt, once, into the user's cache. Needs no root and leaves the system's apt state alone.
# usage: fio-engine.sh [--floor] [DIR]      default: the directory of $PFLEX
#   --floor builds the benchmarks' fio-floor.so instead.
#   FIO_SOURCE=DIR names the configured source tree of a fio that is not the distribution's.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

engine=pflex
if [ "${1:-}" = --floor ]; then engine=floor; shift; fi
dir=${1:-$(dirname "${PFLEX:-$target_dir/release/pflex}")}
[ $engine = floor ] || [ -e "$dir/libpflex.so" ] || die "$dir/libpflex.so is missing: run 'make library'"

# fetch VERSION DIR: from the repositories that offer the binary package, with private package lists.
fetch() (
  mkdir -p "${2%/*}"
  work=$(mktemp -d "$2.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  cd "$work"
  mkdir -p lists/partial parts
  apt-cache madison fio | awk '$NF == "Packages" { sub("/", " ", $6); print "deb-src", $5, $6 }' | sort -u >sources.list
  [ -s sources.list ] || die "no apt repository provides fio: run 'apt-get update', or set FIO_SOURCE"
  apt=(apt-get -qq -o "Dir::Etc::SourceList=$work/sources.list" -o "Dir::Etc::SourceParts=$work/parts"
    -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work")
  { "${apt[@]}" update && "${apt[@]}" source "fio=$1" && (cd fio-*/ && ./configure --disable-native); } >log 2>&1 ||
    { tail -n 5 log >&2; die "cannot get the source of fio $1; set FIO_SOURCE to a source tree"; }
  mv -T fio-*/ "$2"
)

source=${FIO_SOURCE:-}
if [ -z "$source" ]; then
  version=$(dpkg-query --show --showformat '${source:Version}' fio 2>/dev/null) || true
  [ "$(fio --version)" = "fio-${version%-*}" ] || die "the fio in PATH is not from a package: set FIO_SOURCE to its source tree"
  source=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/fio-$version
  if [ ! -d "$source" ]; then
    say "fio-engine: fetching the source of fio $version into $source"
    fetch "$version" "$source"
  fi
fi

if [ $engine = floor ]; then
  inputs=("$root/scripts/bench/floor.c" -luring)
else
  ln -sf libpflex.so "$dir/libpflex.so.1"
  inputs=(-I "$root/frontends/client/include" "$root/frontends/client/fio/engine.c" -L "$dir" -lpflex "-Wl,-rpath,\$ORIGIN")
fi
gcc -O2 -g -Wall -shared -fPIC -D_GNU_SOURCE -D_FILE_OFFSET_BITS=64 -DBITS_PER_LONG="$(getconf LONG_BIT)" \
  -include "$source/config-host.h" -iquote "$source" "${inputs[@]}" -o "$dir/fio-$engine.so"
say "fio-engine: $dir/fio-$engine.so"
