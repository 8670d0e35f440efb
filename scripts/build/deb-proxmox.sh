#!/usr/bin/env bash
# Packs the plugin for Proxmox VE as pflex-proxmox_VERSION_all.deb. Needs no root and no build.
# usage: deb-proxmox.sh [DIR [REVISION]]      default: deb/ in the build directory, and revision 1
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/debian.sh"

version=$(sed -n '/^\[workspace.package\]/,/^\[/ s/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
[ -n "$version" ] || die "Cargo.toml has no version"
source_tree "${1:-$target_dir/deb}" "$version-${2:-1}"

package=debian/pflex-proxmox doc=usr/share/doc/pflex-proxmox
modules=$package/usr/share/perl5/PVE/Storage/Custom
mkdir -p $package/{DEBIAN,$doc}
install -D -m 644 -t $modules "$root/frontends/proxmox/PflexPlugin.pm"
install -D -m 644 -t $modules/Pflex "$root"/frontends/proxmox/Pflex/*.pm
# Proxmox's own packages have its daemons reloaded by this trigger, also when they are removed.
echo 'activate-noawait pve-api-updates' >$package/DEBIAN/triggers
sed '/^Comment:/,/^$/ { /^$/!d }' "$root/deploy/debian/copyright" >$package/$doc/copyright
gzip -9n <debian/changelog >$package/$doc/changelog.Debian.gz
build_package pflex-proxmox all
