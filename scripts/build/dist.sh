#!/usr/bin/env bash
# Writes the files of a release into target/dist, from the built binary ($PFLEX) and the libpflex.so and pflex-csi
# beside it. A cross build for arm64 goes to target/dist-arm64, and has no image and no chart.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/package.sh"

# check_portable FILE: it may need only glibc and libgcc, in the versions of RHEL 8.
check_portable() {
  local needs others newest
  needs=$(LC_ALL=C readelf --wide --dynamic --version-info "$1")
  others=$(grep -E 'NEEDED|RPATH|RUNPATH' <<<"$needs" | grep -vE '\[(lib(c|dl|gcc_s|m|pthread|rt)\.so|ld-linux)' || true)
  [ -z "$others" ] || die "$1 was not built with the toolchain of releases, which needs micromamba: $others"
  for limit in "GLIBC_$oldest_glibc" GCC_7.0.0; do
    newest=$({ echo "$limit"; grep -oE "${limit%_*}_[0-9.]+" <<<"$needs" || true; } | sort -V | tail -n 1)
    [ "$newest" = "$limit" ] || die "$1 needs $newest, but a release may need $limit at most"
  done
}

# pack DIRECTORY NAME ARCHIVE
pack() {
  tar -C "$1" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$2" | gzip -n >"$3"
  say "dist: $3"
}

check_portable "$binary"
check_portable "$library"
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
umask 022
out=$(realpath -m "$target_dir/dist")
if $is_cross_build; then out+=-arm64; fi
name=pflex-$release-linux-$architecture
rm -rf "$out"
mkdir -p "$out"
work=$(mktemp -d "$out/.work.XXXXXX")
trap 'rm -rf "$work"' EXIT

put_program "$work/tree" "$work/symbols" usr/lib site-functions
put usr/LICENSE <"$root/LICENSE"
mv "$tree/usr" "$work/$name"
pack "$work" "$name" "$out/$name.tar.gz"
if ! $is_cross_build; then
  pack "$root/deploy/helm" pflex "$out/pflex-$release.tgz"
  "$root/scripts/build/image.sh" "$binary" "${binary%/*}/pflex-csi" "$out/$name.oci.tar" "pflex:$release"
fi
"$root/scripts/build/deb.sh" "$out"
"$root/scripts/build/rpm.sh" "$out"
"$root/scripts/build/licences.py" >"$out/dependencies.txt"
(cd "$out" && sha256sum -- * >"$work/sums" && mv "$work/sums" SHA256SUMS)
say "dist: the release is in $out"
