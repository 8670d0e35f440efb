#!/usr/bin/env bash
# Compiles one unity batch of rocksdb.sh, a file that includes other sources, to an object next to it.
# usage: rocksdb-batch.sh COMPILER [OPTION...] O<LEVEL>-<NUMBER>.cc
#
# Sources in one batch can conflict through file-local names or macros, so a batch that fails is bisected until its
# parts compile. The compiler output of a bisected batch is saved next to it.
set -euo pipefail

batch=${!#}
compiler=("${@:1:$#-1}" "-${batch%%-*}")

compile() {
  local part=${1%.cc} files
  files=$(wc -l <"$1")
  if [ "$files" -le 1 ]; then "${compiler[@]}" -c "$1" -o "$part.o"; return; fi
  if "${compiler[@]}" -c "$1" -o "$part.o" 2>"$part.log"; then return; fi
  head -n $((files / 2)) "$1" >"${part}a.cc"
  tail -n +$((files / 2 + 1)) "$1" >"${part}b.cc"
  compile "${part}a.cc" && compile "${part}b.cc"
}
# Status 255 stops xargs from starting further batches.
compile "$batch" || exit 255
touch "$batch.done"
