#!/usr/bin/env bash
# Packs the built binary ($PFLEX) and the libpflex.so beside it as pflex_VERSION_ARCH.deb, their debug data as pflex-dbgsym,
# and the plugin for Proxmox VE as pflex-proxmox. Needs no root.
# usage: deb.sh [DIR [REVISION]]      default: deb/ beside the build, and revision 1
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/debian.sh"
. "$(dirname "$0")/../lib/package.sh"

"$root/scripts/build/deb-proxmox.sh" "$@"
source_tree "${1:-$target_dir/deb}" "$release-${2:-1}"

DEB_HOST_ARCH=$(dpkg --print-architecture)
if $is_cross_build; then DEB_HOST_ARCH=arm64; fi
export DEB_HOST_ARCH
main=debian/pflex debug=debian/pflex-dbgsym deploy=$root/deploy
lib=usr/lib/$(dpkg-architecture --host-arch "$DEB_HOST_ARCH" --query DEB_HOST_MULTIARCH 2>/dev/null)
put_program $main $debug "$lib" vendor-completions
put_services lib
mkdir -p $debug/{DEBIAN,usr/share/doc}
ln -s pflex $debug/usr/share/doc/pflex-dbgsym

echo "libpflex 1 pflex (>= $release)" | put DEBIAN/shlibs
echo 'activate-noawait ldconfig' | put DEBIAN/triggers
put etc/needrestart/conf.d/pflex.conf <"$deploy/debian/needrestart.conf"
printf '%s\n' /etc/default/pflex /etc/needrestart/conf.d/pflex.conf | put DEBIAN/conffiles
install -t $main/DEBIAN "$deploy"/debian/{postinst,prerm,postrm}
put usr/share/doc/pflex/copyright <"$deploy/debian/copyright"
gzip -9n <debian/changelog | put usr/share/doc/pflex/changelog.Debian.gz

if $is_cross_build; then
  # dpkg-shlibdeps would need Debian's libraries for arm64. dist.sh checks that these are enough.
  echo "shlibs:Depends?=libc6 (>= $oldest_glibc), libgcc-s1" >debian/substvars
else
  dpkg-shlibdeps $main/usr/bin/pflex "$main/$lib/libpflex.so.1"
fi
for package in pflex pflex-dbgsym; do build_package $package "$DEB_HOST_ARCH"; done
