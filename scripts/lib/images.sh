# shellcheck shell=bash disable=SC2154  # root is that of lib.sh
# Container images that need no registry. The caller's `buildah` function selects the storage. Source after lib.sh.

debian_base=docker.io/library/debian:bookworm-slim

# debian_image NAME WORK-DIRECTORY [MMDEBSTRAP-OPTION...]: makes a minimal Debian 12, unless the image exists.
debian_image() {
  local name=$1 archive=$2/base.tar container
  if buildah inspect --type image "$name" &>/dev/null; then return; fi
  say "images: making a Debian 12 in place of $name"
  # mmdebstrap copies the name and the resolver of this host.
  # shellcheck disable=SC2016  # the hook's own argument
  mmdebstrap --quiet --variant=apt --dpkgopt='path-exclude=/usr/share/doc/*' \
    --dpkgopt='path-include=/usr/share/doc/*/copyright' \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/man/*' \
    --customize-hook='truncate --size 0 "$1"/etc/hostname "$1"/etc/resolv.conf' "${@:3}" bookworm - \
    'deb http://deb.debian.org/debian bookworm main' \
    'deb http://deb.debian.org/debian-security bookworm-security main' >"$archive"
  container=$(buildah from scratch)
  buildah add --quiet "$container" "$archive" / >/dev/null
  buildah config --env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
  buildah commit --quiet --rm "$container" "$name" >/dev/null
  rm "$archive"
}

# pflex_context DIRECTORY PFLEX PFLEX-CSI: prepares a build of the Dockerfile's final stage with these programs, which
# needs the option `--build-arg BINARIES=localhost/binaries`.
pflex_context() {
  local container
  debian_image $debian_base "$1"
  mkdir "$1/deploy"
  cp -r "$root/deploy/container" "$1/deploy"
  strip -o "$1/pflex" "$2"
  strip -o "$1/pflex-csi" "$3"
  container=$(buildah from scratch)
  buildah copy --quiet "$container" "$1"/{pflex,pflex-csi} / >/dev/null
  buildah commit --quiet --rm "$container" localhost/binaries >/dev/null
}
