#!/usr/bin/env bash
# Runs the tests of the Proxmox VE plugin on the real PVE::Storage, which loads it from its package. Needs root.
# usage: run.sh DIR [TEST...]      default: storage disks nodes listing. PFLEX=BINARY replaces the release build
# DIR has checkouts of pve-storage and pve-common. The cluster file system and the daemons remain stand-ins.
set -euo pipefail
. "$(dirname "$0")/../../lib/lib.sh"
. "$(dirname "$0")/../../lib/cluster.sh"

[ -n "${1:-}" ] || die "name a directory with checkouts of pve-storage and pve-common: make test-proxmox PVE=DIR"
pve=$(realpath "$1")
for module in pve-storage/src/PVE/Storage.pm pve-common/src/PVE/Tools.pm; do
  [ -e "$pve/$module" ] || die "$pve/$module is missing"
done
[ "$(id -u)" = 0 ] || die "attaching volumes needs root"

# One test in a cluster of its own. The package is laid over /usr/share/perl5 for that test alone.
run() (
  local file=$root/tests/proxmox/$1.t
  [ "$1" != listing ] || file=$root/scripts/test/proxmox/$1.t
  [ -e "$file" ] || die "there is no test $1"
  cluster_start proxmox 17300 --mdm 1 --sds 2 --sdc 2 --device-size 1GiB
  unset PFLEX_MDM
  "$root/scripts/build/deb-proxmox.sh" "$cluster_dir"
  dpkg-deb --extract "$cluster_dir"/pflex-proxmox_*.deb "$cluster_dir/package"
  # shellcheck disable=SC2016  # expanded by the inner shell
  unshare --mount sh -ec 'mount -t overlay -o "lowerdir=$0:/usr/share/perl5" overlay /usr/share/perl5; exec "$@"' \
    "$cluster_dir/package/usr/share/perl5" perl -T "$file" "$(realpath "$pflex")" "$(realpath "$cluster_dir")" "$pve"
)

tests=("${@:2}")
[ ${#tests[@]} -gt 0 ] || tests=(storage disks nodes listing)
for test in "${tests[@]}"; do
  say "proxmox: $test"
  run "$test"
done
say "proxmox: passed with $(head -n 1 "$pve/pve-storage/debian/changelog" | cut -d ' ' -f 1,2)"
