#!/usr/bin/env bash
# Compiles RocksDB once per machine instead of once per profile, target directory and clone (it takes about three
# minutes on two cores), and points cargo at the result by an untracked .cargo/config.toml.
# usage: rocksdb.sh              builds the library if needed and configures cargo to use it
#        rocksdb.sh --print-dir  only prints the directory of the library
#        rocksdb.sh --toolchain PREFIX NAME  builds another library, with PREFIXg++ and so on, and prints its directory
#
# The sources are those of the crate that links the library (librocksdb-sys, at the version in Cargo.lock), so they
# always match the bindings. They are compiled in unity batches, which RocksDB supports (`unity.cc` in its Makefile);
# compiling file by file takes four times as long because of repeated header parsing. rocksdb-levels.txt says how far
# each is optimised. The directory name includes the version and features, so an upgrade triggers a new build. A lock
# and an atomic rename make concurrent and interrupted runs safe.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

features=lz4 # as in the workspace's Cargo.toml; checked below
batch_bytes=600000 # of source: larger batches save little more, and the compiler would need over 2 GB
# The options that the crate's build.rs uses on Linux; compare them when the crate is upgraded.
options=(-std=c++20 -w -fPIC -ffunction-sections -fdata-sections -include cstdint
  -DLZ4=1 -DNDEBUG=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX
  -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT
  -DROCKSDB_RANGESYNC_PRESENT)

crate=$(awk '/^name = "librocksdb-sys"$/ { getline; gsub(/version = |"/, ""); print }' "$root/Cargo.lock")
[ -n "$crate" ] || die "Cargo.lock names no librocksdb-sys"
grep -qE "^rocksdb = .*default-features = false, features = \[\"$features\"\]" "$root/Cargo.toml" ||
  die "rocksdb's features in Cargo.toml are not [\"$features\"]: change 'features' in scripts/build/rocksdb.sh with them"

key=rocksdb-${crate#*+}-$features-O2
toolchain=''
if [ "${1:-}" = --toolchain ]; then
  toolchain=$2 key+=-$3 CXX=${2}g++
elif [ "$(uname -m)" != x86_64 ]; then
  key+=-$(uname -m)
fi
cache=${XDG_CACHE_HOME:-$HOME/.cache}/pflex
dir=$cache/$key
if [ "${1:-}" = --print-dir ]; then echo "$dir"; exit; fi

# Reports progress in directory $2 while process $1 runs, because the compiler prints nothing.
progress() {
  local compiled total start=$SECONDS
  total=$(wc -l <"$2/batches")
  while sleep 15 && kill -0 "$1" 2>/dev/null; do
    compiled=$(find "$2" -name '*.done' | wc -l)
    say "rocksdb: $compiled of $total batches compiled, $((SECONDS - start)) s"
  done
}

# Prints the directory of the sources of crate $1, which cargo downloads if necessary.
sources_of() {
  local host manifest
  host=$(cd "$root" && rustc -vV | awk '/^host: / { print $2 }')
  manifest=$(cd "$root" && cargo metadata --quiet --locked --format-version 1 --filter-platform "$host" |
    grep -oE "\"manifest_path\":\"[^\"]*/$1[^\"/]*/Cargo.toml\"" | cut -d '"' -f 4) ||
    die "cargo metadata does not list the sources of $1"
  echo "${manifest%/*}"
}

# Groups the sources of the crate in $1 into batches in directory $2, and prints their names, the slowest first.
write_batches() {
  # The crate uses its own build_version.cc instead of RocksDB's.
  sed 's|^util/build_version|../build_version|' "$1/rocksdb_lib_sources.txt" |
    (cd "$1/rocksdb" && xargs stat --format '%n %s') |
    awk -v limit=$batch_bytes -v dir="$2" '
      NR == FNR { if (!/^#/) for (i = 2; i <= NF; i++) levels[$i] = $1; next }
      {
        prefix = $1
        while (prefix != "" && !(prefix in levels)) prefix = substr(prefix, 1, length(prefix) - 1)
        level = prefix == "" ? "O1" : levels[prefix]
        if (level == "omit") next
        batch = sprintf("%s-%02d.cc", level, bytes[level] / limit)
        bytes[level] += $2
        print "#include \"" $1 "\"" >(dir "/" batch)
        print batch
      }' "$root/scripts/build/rocksdb-levels.txt" - | LC_ALL=C sort -u -t - -k 1,1r -k 2
}

# Without LZ4 a library cannot open the stores that other builds wrote.
is_complete() { grep -qs LZ4_decompress_safe "$1"; }

build() {
  local work=$cache/.build-$key sources lz4 compiler
  rm -rf "$work"
  mkdir -p "$work" "$dir"
  sources=$(sources_of librocksdb-sys)
  lz4=$(sources_of lz4-sys)
  write_batches "$sources" "$work" >"$work/batches"
  read -ra compiler <<<"${CXX:-c++} ${CXXFLAGS:-}" # may be several words, such as `ccache g++`
  say "rocksdb: compiling $key, once for this machine; about three minutes on two cores"
  # A process group of its own, so that stopping this script stops the compilers too.
  (cd "$work" && exec setsid xargs --arg-file batches --max-args 1 --max-procs "${CARGO_BUILD_JOBS:-$(nproc)}" \
    "$root/scripts/build/rocksdb-batch.sh" "${compiler[@]}" "${options[@]}" \
    -I "$sources/rocksdb/include" -I "$sources/rocksdb" -I "$lz4/liblz4/lib") >"$work/log" 2>&1 9>&- &
  pid=$! # global, as is reporter: the trap reads them after this function is gone
  progress "$pid" "$work" 9>&- &
  reporter=$!
  trap 'kill -- "-$pid" 2>/dev/null || true; kill "$reporter" 2>/dev/null || true' EXIT
  trap 'exit 130' INT
  trap 'exit 143' TERM
  wait "$pid" || { tail -n 20 "$work/log" >&2; die "RocksDB did not compile; the whole log is $work/log"; }
  # When this script exits, both pids may belong to other processes.
  kill "$reporter" 2>/dev/null || true
  trap - EXIT
  # Many batches contain the same inline functions and templates, and a linker keeps the first copy that it sees.
  # Joining the objects here, the most optimised first, keeps unoptimised copies off the data path.
  (cd "$work" && "${toolchain}ld" --relocatable -o rocksdb.o O2-*.o O1-*.o O0-*.o && "${toolchain}ar" crs librocksdb.a rocksdb.o)
  is_complete "$work/librocksdb.a" || die "RocksDB compiled without LZ4; the log is $work/log"
  "${toolchain}strip" --strip-debug -o "$dir/.librocksdb.a.new" "$work/librocksdb.a"
  sync "$dir/.librocksdb.a.new"
  mv "$dir/.librocksdb.a.new" "$dir/librocksdb.a"
  rm -rf "$work"
  say "rocksdb: $dir/librocksdb.a is ready"
}

if ! is_complete "$dir/librocksdb.a"; then
  mkdir -p "$cache"
  exec 9>"$cache/.lock-$key"
  flock --nonblock 9 || { say "rocksdb: another build of $key is running; waiting for it"; flock 9; }
  is_complete "$dir/librocksdb.a" || build
  exec 9>&-
  # Cargo does not notice that a library was replaced.
  [ -n "$toolchain" ] || rm -rf "$target_dir"/{*,*/*}/.fingerprint/librocksdb-sys-*
fi
if [ -n "$toolchain" ]; then echo "$dir"; exit; fi

config=$root/.cargo/config.toml
wanted="[env]
ROCKSDB_LIB_DIR = \"$dir\"
ROCKSDB_STATIC = \"1\""
if ! grep -qxF "ROCKSDB_LIB_DIR = \"$dir\"" "$config" 2>/dev/null; then
  if [ -e "$config" ] && grep -qvE '^(\[env\]|ROCKSDB_[A-Z_]+ = .*|)$' "$config"; then
    say "rocksdb: $config has custom settings; add these three lines to use the library:
$wanted"
  else
    mkdir -p "${config%/*}"
    printf '%s\n' "$wanted" >"$config.new.$$"
    mv "$config.new.$$" "$config"
    say "rocksdb: cargo now links $dir/librocksdb.a"
  fi
fi
