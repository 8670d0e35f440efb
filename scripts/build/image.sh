#!/usr/bin/env bash
# Packs built programs as the Dockerfile's image, into an OCI archive. The base is a Debian 12 that mmdebstrap makes, so
# the build needs no registry and no container engine. An ordinary user needs a range in /etc/subuid.
# usage: image.sh PFLEX PFLEX-CSI ARCHIVE NAME:TAG
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/images.sh"

[ $# = 4 ] || die "usage: image.sh PFLEX PFLEX-CSI ARCHIVE NAME:TAG"
remove=(rm -rf)
if [ "$(id -u)" != 0 ]; then
  grep -qsE "^($(id -un)|$(id -u)):" /etc/subuid ||
    die "building the image needs subordinate ids: give $(id -un) a range with usermod --add-subuids and --add-subgids"
  # The image's files belong to those ids.
  remove=(command buildah unshare "${remove[@]}")
fi
work=$(mktemp -d /var/tmp/pflex-image.XXXXXX)
# vfs needs no mounts.
buildah() { command buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs "$@"; }
trap '"${remove[@]}" "$work"' EXIT

mkdir "$work/context"
pflex_context "$work/context" "$1" "$2"
# buildah would name the stand-in as the base.
buildah build --isolation chroot --pull-never --build-arg BINARIES=localhost/binaries --tag "localhost/$4" \
  --annotation org.opencontainers.image.base.name= --annotation org.opencontainers.image.base.digest= \
  --file "$root/Dockerfile" "$work/context" >"$work/log" 2>&1 || die "buildah failed: $(tail -n 20 "$work/log")"
buildah push --quiet "localhost/$4" "oci-archive:$3:$4"
say "image: $3"
