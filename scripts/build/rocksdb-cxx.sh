#!/usr/bin/env bash
# C++ compiler wrapper for the unity build of rocksdb.sh, in which each batch file includes about a dozen sources.
# usage: RocksDB's build runs it, as CXX. The compiler itself is PFLEX_CXX, or c++.
#
# Sources in one batch can conflict through file-local names or macros, so a batch that fails is bisected until its
# parts compile. The additional objects are left next to the batch, where rocksdb.sh collects them.
set -euo pipefail

read -ra compiler <<<"${PFLEX_CXX:-c++}" # may be two words, such as `ccache g++`
args=("$@")
source='' object=''
for i in "${!args[@]}"; do
  case ${args[i]} in
    *batch/*.cc) source=$i ;;
    -o) object=$((i + 1)) ;;
  esac
done
if [ -z "$source" ] || [ -z "$object" ]; then exec "${compiler[@]}" "$@"; fi

# Compiles the batch $1 to the object $2. The compiler output of a bisected batch is saved next to it.
compile() {
  local unit=$1 part=${1%.cc} files
  args[source]=$1
  args[object]=$2
  files=$(wc -l <"$unit")
  if [ "$files" -le 1 ]; then "${compiler[@]}" "${args[@]}"; return; fi
  if "${compiler[@]}" "${args[@]}" 2>"$part.log"; then return; fi
  head -n $((files / 2)) "$unit" >"${part}a.cc"
  tail -n +$((files / 2 + 1)) "$unit" >"${part}b.cc"
  compile "${part}a.cc" "$2" && compile "${part}b.cc" "${part}b.o"
}
compile "${args[source]}" "${args[object]}"
