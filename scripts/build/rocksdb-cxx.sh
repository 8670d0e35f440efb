#!/usr/bin/env bash
# The C++ compiler of scripts/build/rocksdb.sh, which has RocksDB's sources compiled in batches: one unit that includes a dozen.
# usage: RocksDB's build runs it, as CXX. The compiler itself is PFLEX_CXX, or c++.
#
# Files that are included together can clash: by names that are private to each, or by macros. A batch that does not compile
# is therefore halved until its parts do. Objects of such parts, beyond the one that was asked for, lie beside the
# batch, where rocksdb.sh finds them.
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

# Compiles the batch $1 to the object $2. What the compiler says of a batch that is halved is kept beside it.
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
