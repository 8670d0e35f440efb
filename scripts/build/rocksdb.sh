#!/usr/bin/env bash
# Compiles RocksDB once per machine instead of once per profile, target directory and clone (it takes about six
# minutes on two cores), and points cargo at the result by an untracked .cargo/config.toml.
# usage: rocksdb.sh              builds the library if needed and configures cargo to use it
#        rocksdb.sh --print-dir  only prints the directory of the library
#
# The library is built by the crate that links it (librocksdb-sys, at the version in Cargo.lock) with that crate's
# flags, so it always matches the bindings. Sources are compiled in unity batches, which RocksDB supports (`unity.cc` in
# its Makefile); compiling file by file takes four times as long because of repeated header parsing. The directory name
# includes the version and flags, so an upgrade triggers a new build. A lock and an atomic rename make concurrent and
# interrupted runs safe.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

features=lz4 # as in the workspace's Cargo.toml; checked below
opt_level=2
batch_files=11 # about 30 batches: larger ones save little more, and leave cores idle at the end

crate=$(awk '/^name = "librocksdb-sys"$/ { getline; gsub(/version = |"/, ""); print }' "$root/Cargo.lock")
[ -n "$crate" ] || die "Cargo.lock names no librocksdb-sys"
grep -qE "^rocksdb = .*default-features = false, features = \[\"$features\"\]" "$root/Cargo.toml" ||
  die "rocksdb's features in Cargo.toml are not [\"$features\"]: change 'features' in scripts/build/rocksdb.sh with them"

key=rocksdb-${crate#*+}-$features-O$opt_level
[ "$(uname -m)" = x86_64 ] || key+=-$(uname -m)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/pflex
dir=$cache/$key
if [ "${1:-}" = --print-dir ]; then echo "$dir"; exit; fi

# Reports progress while process $1 runs, because the compiler prints nothing.
progress() {
  local objects total start=$SECONDS
  total=$(find "$2/crate/rocksdb/batch" -name '*.cc' | wc -l)
  while sleep 15 && kill -0 "$1" 2>/dev/null; do
    objects=$(find "$2/target" -path '*/librocksdb-sys-*/out/*-batch*.o' 2>/dev/null | wc -l)
    say "rocksdb: $objects of $total batches compiled, $((SECONDS - start)) s"
  done
}

# Writes a package that depends only on RocksDB to directory $1; $2 is the dependency's source.
package() {
  cat >"$1/Cargo.toml" <<TOML
[package]
name = "pflex-rocksdb-build"
version = "0.0.0"
edition = "2024"
[lib]
path = "lib.rs"
[dependencies]
librocksdb-sys = { $2, default-features = false, features = ["$features"] }
[profile.release]
opt-level = $opt_level
debug = false
[workspace]
TOML
}

# Copies the crate's sources to $1/crate and replaces its source list with batches.
batches() {
  local host manifest list=$1/crate/rocksdb_lib_sources.txt
  host=$(cd "$1" && rustc -vV | awk '/^host: / { print $2 }')
  manifest=$(cd "$1" && cargo metadata --quiet --format-version 1 --filter-platform "$host" |
    grep -oE '"manifest_path":"[^"]*/librocksdb-sys[^"/]*/Cargo.toml"' | cut -d '"' -f 4) ||
    die "cargo metadata does not list the sources of librocksdb-sys $crate"
  cp -R "${manifest%/*}" "$1/crate"
  mkdir "$1/crate/rocksdb/batch"
  # The crate uses its own build_version.cc instead of RocksDB's.
  awk -v files=$batch_files -v dir="$1/crate/rocksdb/" '
    NF && $1 != "util/build_version.cc" {
      if (n++ % files == 0) { close(dir batch); batch = sprintf("batch/batch%02d.cc", n / files); print batch }
      print "#include \"" $1 "\"" >(dir batch)
    }' "$list" >"$list.new"
  mv "$list.new" "$list"
}

# Without LZ4 a library cannot open the stores that other builds wrote.
is_complete() { grep -qs LZ4_decompress_safe "$1"; }

build() {
  local work=$cache/.build-$key archive
  rm -rf "$work"
  mkdir -p "$work" "$dir"
  # The project's own lock file: the same sources, and nothing new to download.
  cp "$root/Cargo.lock" "$root/rust-toolchain.toml" "$work/"
  : >"$work/lib.rs"
  package "$work" "version = \"=$crate\""
  batches "$work"
  package "$work" "path = \"crate\""
  say "rocksdb: compiling $key, once for this machine; about six minutes on two cores"
  # The copy is a member of the workspace, so its features come from the command line and not from the package above.
  # A process group of its own, so that stopping this script stops the compilers too.
  (cd "$work" && exec env -u ROCKSDB_LIB_DIR -u ROCKSDB_STATIC -u RUSTFLAGS -u CARGO_ENCODED_RUSTFLAGS \
    CXX="$root/scripts/build/rocksdb-cxx.sh" PFLEX_CXX="${CXX:-c++}" CARGO_TARGET_DIR="$work/target" \
    setsid cargo build --quiet --release --package librocksdb-sys --features $features) >"$work/log" 2>&1 9>&- &
  pid=$! # global, as is reporter: the trap reads them after this function is gone
  progress "$pid" "$work" 9>&- &
  reporter=$!
  trap 'kill -- "-$pid" 2>/dev/null || true; kill "$reporter" 2>/dev/null || true' EXIT
  trap 'exit 130' INT
  trap 'exit 143' TERM
  wait "$pid" || { tail -n 20 "$work/log" >&2; die "RocksDB did not compile; the whole log is $work/log"; }
  archive=$(find "$work/target" -name librocksdb.a -print -quit)
  [ -s "$archive" ] || die "RocksDB compiled, but left no librocksdb.a under $work/target"
  # Add the objects of bisected batches, if any.
  find "$work/crate/rocksdb/batch" -name '*.o' -exec ar qs "$archive" {} +
  is_complete "$archive" || die "RocksDB compiled without LZ4; the log is $work/log"
  strip --strip-debug -o "$dir/.librocksdb.a.new" "$archive"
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
  rm -rf "$target_dir"/{*,*/*}/.fingerprint/librocksdb-sys-*
fi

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
