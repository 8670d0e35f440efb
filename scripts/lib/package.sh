# shellcheck shell=bash disable=SC2034,SC2154  # root is that of lib.sh; the scripts that source this file read its variables
# The files of the package pflex: the one description behind the deb, the RPM and the tarball. Source after lib.sh.

. "$root/scripts/lib/toolchain.sh"

binary=$(realpath "${PFLEX:-$target_dir/release/pflex}")
library=${binary%/*}/libpflex.so
[ -e "$library" ] || die "$library is missing: run 'make library'"
architecture=$(uname -m)
objcopy=objcopy
emulator=()
is_cross_build=false
if [ "$architecture" != aarch64 ] && [[ $(LC_ALL=C readelf --file-header "$binary") = *AArch64* ]]; then
  is_cross_build=true
  architecture=aarch64
  objcopy=$(toolchain_prefix $architecture)objcopy
  use_emulator $architecture
fi

run_binary() { "${emulator[@]}" "$binary" "$@"; }
release=$(run_binary --version | cut -d ' ' -f 2)

# put PATH [MODE]: writes stdin to that file of the tree.
put() { mkdir -p "$tree/${1%/*}" && cat >"$tree/$1" && chmod "${2:-644}" "$tree/$1"; }

# put_stripped FILE PATH MODE: its symbols go below $symbols_tree, where debuggers and backtraces find them by the build id.
put_stripped() {
  local id symbols
  # readelf warns of other notes, which RHEL's start files have.
  id=$(LC_ALL=C readelf --notes "$1" 2>/dev/null | awk '/Build ID/ { print $3 }')
  [ -n "$id" ] || die "$1 has no build id"
  symbols=$symbols_tree/usr/lib/debug/.build-id/${id:0:2}/${id:2}.debug
  mkdir -p "${symbols%/*}" "$tree/${2%/*}"
  "$objcopy" --only-keep-debug "$1" "$symbols"
  chmod 644 "$symbols"
  "$objcopy" --strip-all --remove-section=.comment --add-gnu-debuglink="$symbols" "$1" "$tree/$2"
  chmod "$3" "$tree/$2"
}

# put_program TREE SYMBOLS-TREE LIBRARY-DIRECTORY ZSH-DIRECTORY: the program, the library and their documentation.
put_program() {
  tree=$1 symbols_tree=$2
  local lib=$3 doc=usr/share/doc/pflex
  put_stripped "$binary" usr/bin/pflex 755
  put_stripped "$library" "$lib/libpflex.so.1" 644
  ln -s libpflex.so.1 "$tree/$lib/libpflex.so"
  put usr/include/pflex.h <"$root/frontends/client/include/pflex.h"
  printf 'Name: pflex\nDescription: pflex client library\nVersion: %s\nLibs: -lpflex\n' "$release" | put "$lib/pkgconfig/pflex.pc"

  run_binary completions bash | put usr/share/bash-completion/completions/pflex
  run_binary completions zsh | put "usr/share/zsh/$4/_pflex"
  run_binary completions fish | put usr/share/fish/vendor_completions.d/pflex.fish
  run_binary man-pages "$tree/usr/share/man/man1"
  gzip -9n "$tree"/usr/share/man/man1/*

  "$root/scripts/build/licences.py" | gzip -9n | put $doc/dependencies.txt.gz
  mkdir "$tree/$doc/examples"
  cp -r --no-preserve=mode "$root"/deploy/{*.toml,grafana,prometheus} "$tree/$doc/examples"
  cp -r --no-preserve=mode "$root/docs" "$root/CHANGELOG.md" "$tree/$doc"
  ln -s examples "$tree/$doc/deploy" # the target of links in the documentation
}

# put_services SYSTEM-DIRECTORY: the files of systemd and udev, which a distribution keeps in lib or in usr/lib.
put_services() {
  local units=$1/systemd/system from=$root/deploy/systemd role unit
  mkdir -p "$tree/etc/pflex"
  for role in mdm sds sdc mgmt; do
    put "$units/pflex-$role.service" <"$from/pflex-$role.service"
    put "$units/pflex-$role.service.d/10-common.conf" <"$from/common.conf"
  done
  for role in mdm sds sdc; do
    put "$units/pflex-$role.service.d/15-io-path.conf" <"$from/io-path.conf"
  done
  for unit in pflex-attach.service pflex-unmount.service pflex-smart.service pflex-smart.timer; do
    put "$units/$unit" <"$from/$unit"
  done
  put usr/libexec/pflex/unmount-attached 755 <"$from/unmount-attached"
  put "$1/udev/rules.d/61-pflex.rules" <"$from/udev.rules"
  put "$1/systemd/system-generators/pflex-generator" 755 <"$from/pflex-generator"
  put usr/lib/sysusers.d/pflex.conf <"$from/sysusers.conf"
  put usr/lib/tmpfiles.d/pflex.conf <"$from/tmpfiles.conf"
  put etc/default/pflex <"$root/deploy/debian/default"
}
