# shellcheck shell=bash
# Stand-ins for base images, so that the tests need no registry. The caller's `buildah` function selects the storage.

# debian_image NAME WORK-DIRECTORY [MMDEBSTRAP-OPTION...]: makes a minimal Debian 12, unless the image exists.
debian_image() {
  local name=$1 archive=$2/base.tar container
  if buildah inspect --type image "$name" &>/dev/null; then return; fi
  say "images: making a stand-in for $name"
  mmdebstrap --quiet --variant=apt --dpkgopt='path-exclude=/usr/share/doc/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/man/*' "${@:3}" \
    bookworm "$archive" http://deb.debian.org/debian
  container=$(buildah from scratch)
  buildah add --quiet "$container" "$archive" / >/dev/null
  buildah config --env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
  buildah commit --quiet --rm "$container" "$name" >/dev/null
  rm "$archive"
}
