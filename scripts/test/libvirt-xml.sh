#!/usr/bin/env bash
# Validates each XML example of docs/guides/libvirt.md, as a part of a domain, against libvirt's schema.
# Needs xmllint (libxml2-utils). Unless libvirt 9.2 or newer is installed, downloads the schema into the user's cache.
# usage: libvirt-xml.sh [PAGE]
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

page=${1:-$root/docs/guides/libvirt.md}
cache=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/libvirt-schemas
has xmllint || die "xmllint is missing: install libxml2-utils"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Unpacks Debian 13's schemas as $cache. Private package lists leave the system's apt sources unchanged.
fetch_schemas() {
  local mirror
  say "libvirt: fetching the schemas of Debian 13 into $cache"
  # shellcheck disable=SC2016  # the names are apt's
  mirror=$(apt-get indextargets --format '$(ORIGIN) $(REPO_URI)' 'Created-By: Packages' |
    awk '$1 == "Debian" && !found++ { print $2 }')
  [ -n "$mirror" ] || die "no Debian apt source is configured: install libvirt 9.2 or newer"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >"$work/sources.list"
  local options=(-qq -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work" -o "APT::Sandbox::User=$(id -un)")
  mkdir -p "$work/lists/partial" "$work/archives/partial" "${cache%/*}"
  (cd "$work" && apt-get "${options[@]}" update && apt-get "${options[@]}" download libvirt-common) >&2 ||
    die "apt could not download libvirt-common"
  dpkg-deb -x "$work"/libvirt-common_*.deb "$work/package"
  mv -T "$work/package/usr/share/libvirt/schemas" "$cache"
}

# libvirt 9.2 added the reconnect delay of NBD disks.
schemas=/usr/share/libvirt/schemas
if ! grep -qs 'attribute name="delay"' $schemas/domaincommon.rng; then
  schemas=$cache
  [ -d "$cache" ] || fetch_schemas
fi

# Validates the page on stdin, and prints the number of its examples.
validate() {
  local dir example part count=0
  dir=$(mktemp -d -p "$work")
  awk -v dir="$dir" '/^```/ { file = /^```xml$/ ? dir "/line-" NR : ""; next } file { print >file }'
  for example in "$dir"/line-*; do
    [ -e "$example" ] || { say "the page has no XML" && return 1; }
    part=$(cat "$example")
    [[ $part = '<memoryBacking>'* ]] || part="<devices>$part</devices>"
    printf "<domain type='kvm'><name>vm</name><memory>1048576</memory><os><type>hvm</type></os>%s</domain>" \
      "$part" | xmllint --noout --quiet --relaxng "$schemas/domain.rng" - ||
      { say "the example at ${example##*/} is invalid" && return 1; }
    count=$((count + 1))
  done
  echo "$count"
}

count=$(validate <"$page") || die "$page does not validate"

# expect_failure MESSAGE SED_SCRIPT: the page must be rejected with MESSAGE once SED_SCRIPT has changed it.
expect_failure() {
  local said
  if said=$(sed "$2" "$page" | validate 2>&1) || [[ $said != *"$1"* ]]; then
    die "a planted mistake went unnoticed: $2"
  fi
}
expect_failure 'is invalid' "s/cache='none'/cache='nothing'/"
expect_failure 'is invalid' 's/<reconnect delay=/<reconnect wait=/'
expect_failure 'has no XML' '/^```xml$/s/xml//'
say "libvirt: $count examples are valid, and 3 planted mistakes were found"
