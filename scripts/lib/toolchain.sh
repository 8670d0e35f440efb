# shellcheck shell=bash disable=SC2154  # root is that of lib.sh
# The C and C++ toolchain of releases, from conda-forge. What it links runs on glibc 2.28, that of RHEL 8, and needs no
# libstdc++. Source after lib.sh.

oldest_glibc=2.28
toolchain_gcc=14.3.0

# toolchain_dir ARCHITECTURE
toolchain_dir() { echo "${XDG_CACHE_HOME:-$HOME/.cache}/pflex/gcc-$toolchain_gcc-glibc-$oldest_glibc-$1"; }

# toolchain_prefix ARCHITECTURE: what precedes gcc, objcopy and so on in the paths of its programs.
toolchain_prefix() { echo "$(toolchain_dir "$1")/bin/$1-conda-linux-gnu-"; }

# install_toolchain ARCHITECTURE DIRECTORY
install_toolchain() {
  local platform=linux-${1/x86_64/64} specs
  [ ! -e "$2/static/libstdc++.a" ] || return 0
  say "toolchain: fetching GCC $toolchain_gcc and glibc $oldest_glibc for $1 into $2"
  rm -rf "$2"
  micromamba create -y -q -p "$2" --override-channels -c conda-forge \
    "gxx_impl_$platform=$toolchain_gcc" "sysroot_$platform=$oldest_glibc" >&2 || die "cannot fetch the toolchain"
  # Its own specs would put this directory into each program's search path for libraries.
  specs=$2/lib/gcc/$1-conda-linux-gnu/$toolchain_gcc/specs
  rm -f "$specs"
  mkdir "$2/static"
  ln -s "$("$2/bin/$1-conda-linux-gnu-g++" -print-file-name=libstdc++.a)" "$2/static/libstdc++.a"
}

# use_toolchain ARCHITECTURE: makes cargo compile and link for x86_64 or aarch64 with that toolchain, which is installed
# if necessary. Sets `toolchain` to the prefix of its programs, and `toolchain_flags` to the flags that rustc needs.
# shellcheck disable=SC2034  # read by the script that sources this file
use_toolchain() {
  local dir target=$1_unknown_linux_gnu
  dir=$(toolchain_dir "$1")
  install_toolchain "$1" "$dir"
  toolchain=$(toolchain_prefix "$1")
  # The linker takes the first libstdc++ that it finds.
  toolchain_flags=("-Clinker=${toolchain}gcc" "-Lnative=$dir/static" "-Clink-arg=-Wl,--build-id")
  # Rust's own lld, because GNU ld keeps every function of an instrumented build, and some need sources that we omit.
  toolchain_flags+=("-Clink-arg=-fuse-ld=lld" "-Clink-arg=-B$(dirname "$(rustc --print target-libdir)")/bin/gcc-ld")
  ROCKSDB_LIB_DIR=$("$root/scripts/build/rocksdb.sh" --toolchain "$toolchain" "glibc-$oldest_glibc-$1")
  export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1 "CC_$target=${toolchain}gcc" "CXX_$target=${toolchain}g++" \
    "AR_$target=${toolchain}ar" "BINDGEN_EXTRA_CLANG_ARGS_$target=--sysroot=$dir/$1-conda-linux-gnu/sysroot"
}

# use_emulator ARCHITECTURE: sets `emulator` to the command that runs its programs on the toolchain's glibc.
# shellcheck disable=SC2034  # read by the script that sources this file
use_emulator() {
  local dir
  dir=$(toolchain_dir "$1")
  emulator=("qemu-$1-static" -L "$dir/$1-conda-linux-gnu/sysroot"
    -E "LD_LIBRARY_PATH=$dir/lib/gcc/$1-conda-linux-gnu/$toolchain_gcc")
}
