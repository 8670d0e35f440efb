#!/usr/bin/env bash
# Packs the built binary ($PFLEX) and the libpflex.so beside it as pflex_VERSION_ARCH.deb, their debug data as pflex-dbgsym,
# and the plugin for Proxmox VE as pflex-proxmox. Needs no root.
# usage: deb.sh [DIR [REVISION]]      default: deb/ beside the build, and revision 1
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/debian.sh"

binary=$(realpath "${PFLEX:-$target_dir/release/pflex}") deploy=$root/deploy
library=${binary%/*}/libpflex.so
[ -e "$library" ] || die "$library is missing: run 'make library'"
version=$("$binary" --version | cut -d ' ' -f 2)-${2:-1}
"$root/scripts/build/deb-proxmox.sh" "$@"
source_tree "${1:-$target_dir/deb}" "$version"

main=debian/pflex debug=debian/pflex-dbgsym
mkdir -p $main/{DEBIAN,etc/pflex,usr/bin} $debug/{DEBIAN,usr/share/doc}

# put PATH [MODE]: writes stdin to that file of the main package.
put() { mkdir -p "$main/${1%/*}" && cat >"$main/$1" && chmod "${2:-644}" "$main/$1"; }

# put_stripped FILE PATH MODE: its symbols go to the debug package, where debuggers and backtraces find them by the build id.
put_stripped() {
  local id symbols
  id=$(LC_ALL=C readelf --notes "$1" | awk '/Build ID/ { print $3 }')
  [ -n "$id" ] || die "$1 has no build id"
  symbols=$debug/usr/lib/debug/.build-id/${id:0:2}/${id:2}.debug
  mkdir -p "${symbols%/*}" "$main/${2%/*}"
  objcopy --only-keep-debug "$1" "$symbols"
  chmod 644 "$symbols"
  objcopy --strip-all --remove-section=.comment --add-gnu-debuglink="$symbols" "$1" "$main/$2"
  chmod "$3" "$main/$2"
}
ln -s pflex $debug/usr/share/doc/pflex-dbgsym
put_stripped "$binary" usr/bin/pflex 755

lib=usr/lib/$(dpkg-architecture --query DEB_HOST_MULTIARCH)
put_stripped "$library" "$lib/libpflex.so.1" 644
ln -s libpflex.so.1 "$main/$lib/libpflex.so"
put usr/include/pflex.h <"$root/frontends/client/include/pflex.h"
printf 'Name: pflex\nDescription: pflex client library\nVersion: %s\nLibs: -lpflex\n' "${version%-*}" | put "$lib/pkgconfig/pflex.pc"
echo "libpflex 1 pflex (>= ${version%-*})" | put DEBIAN/shlibs
echo 'activate-noawait ldconfig' | put DEBIAN/triggers

"$binary" completions bash | put usr/share/bash-completion/completions/pflex
"$binary" completions zsh | put usr/share/zsh/vendor-completions/_pflex
"$binary" completions fish | put usr/share/fish/vendor_completions.d/pflex.fish
"$binary" man-pages $main/usr/share/man/man1
gzip -9n $main/usr/share/man/man1/*

for role in mdm sds sdc mgmt; do
  put "lib/systemd/system/pflex-$role.service" <"$deploy/systemd/pflex-$role.service"
  put "lib/systemd/system/pflex-$role.service.d/10-common.conf" <"$deploy/systemd/common.conf"
done
for role in mdm sds sdc; do
  put "lib/systemd/system/pflex-$role.service.d/15-io-path.conf" <"$deploy/systemd/io-path.conf"
done
for unit in pflex-attach.service pflex-unmount.service pflex-smart.service pflex-smart.timer; do
  put "lib/systemd/system/$unit" <"$deploy/systemd/$unit"
done
put usr/libexec/pflex/unmount-attached 755 <"$deploy/systemd/unmount-attached"
put lib/udev/rules.d/61-pflex.rules <"$deploy/systemd/udev.rules"
put lib/systemd/system-generators/pflex-generator 755 <"$deploy/systemd/pflex-generator"
put usr/lib/sysusers.d/pflex.conf <"$deploy/systemd/sysusers.conf"
put usr/lib/tmpfiles.d/pflex.conf <"$deploy/systemd/tmpfiles.conf"
put etc/default/pflex <"$deploy/debian/default"
put etc/needrestart/conf.d/pflex.conf <"$deploy/debian/needrestart.conf"
printf '%s\n' /etc/default/pflex /etc/needrestart/conf.d/pflex.conf | put DEBIAN/conffiles
install -t $main/DEBIAN "$deploy"/debian/{postinst,prerm,postrm}

doc=usr/share/doc/pflex
put $doc/copyright <"$deploy/debian/copyright"
gzip -9n <debian/changelog | put $doc/changelog.Debian.gz
mkdir $main/$doc/examples
cp -r --no-preserve=mode "$deploy"/{*.toml,grafana,prometheus} $main/$doc/examples
cp -r --no-preserve=mode "$root/docs" $main/$doc
ln -s examples $main/$doc/deploy # the target of links in the documentation

dpkg-shlibdeps $main/usr/bin/pflex "$main/$lib/libpflex.so.1"
for package in pflex pflex-dbgsym; do build_package $package "$(dpkg --print-architecture)"; done
