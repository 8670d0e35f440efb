# shellcheck shell=bash disable=SC2154  # root is that of lib.sh
# The steps that all Debian packages share. Source after lib.sh.

# source_tree DIR VERSION: enters a temporary directory with the layout that Debian's tools expect. Packages go to DIR.
source_tree() {
  deb_dir=$(realpath -m "$1") deb_version=$2
  umask 022
  SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || date +%s)}
  export SOURCE_DATE_EPOCH
  mkdir -p "$deb_dir"
  deb_work=$(mktemp -d "$deb_dir/.work.XXXXXX")
  trap 'rm -rf "$deb_work"' EXIT
  cd "$deb_work" || exit
  mkdir debian
  cp "$root/deploy/debian/control" debian/
  printf 'pflex (%s) unstable; urgency=medium\n\n  * See /usr/share/doc/pflex/docs/guides/upgrades.md.\n\n -- %s  %s\n' \
    "$deb_version" "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -uRd "@$SOURCE_DATE_EPOCH")" >debian/changelog
}

# build_package NAME ARCHITECTURE: packs debian/NAME.
build_package() {
  local file=$deb_dir/${1}_${deb_version}_$2.deb
  (cd "debian/$1" && find . -type f ! -path './DEBIAN/*' ! -path './etc/*' -printf '%P\n' | sort | xargs md5sum >DEBIAN/md5sums)
  dpkg-gencontrol "-p$1" "-Pdebian/$1"
  dpkg-deb --root-owner-group --build "debian/$1" "$file" >/dev/null
  say "deb: $file ($(du -h "$file" | cut -f 1))"
}
