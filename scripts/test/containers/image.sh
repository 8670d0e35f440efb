#!/usr/bin/env bash
# Builds the whole Dockerfile with buildah, on stand-ins for its base images, as the archive CACHE/pflex.tar.
# CACHE also keeps the layers and the Dockerfile's cache mounts for the next run.
# usage: image.sh CACHE
set -euo pipefail
. "$(dirname "$0")/../../lib/lib.sh"
. "$root/scripts/lib/images.sh"

# buildah's mounts disappear with this namespace, even after a failure.
[ -n "${IN_MOUNT_NAMESPACE:-}" ] || IN_MOUNT_NAMESPACE=1 exec unshare --mount "$0" "$@"
cache=$1
mkdir -p "$cache/tmp"
# buildah 1.28 empties a container if the target of a mount, such as /root/.cache/pflex, is also a parent of buildah's
# own storage on the host. So buildah gets the cache under another path.
state=$(mktemp -d /run/pflex-buildah.XXXXXX)
mount --bind "$cache" "$state"
trap 'umount --lazy "$state" && rmdir "$state"' EXIT
# buildah keeps cache mounts in the temporary directory.
export TMPDIR=$cache/tmp

buildah() { command buildah --root "$state/storage" --runroot "$state/run" --storage-driver overlay "$@"; }
build() { buildah build --isolation chroot --pull-never --format docker "$@"; }
base_of() { grep -oP "^FROM \K$1:\S+" "$root/Dockerfile" | sed 's|^|docker.io/library/|'; }

# Has only packages that the official image has too: the build must install libclang by itself.
rust_image() {
  local name=$1 container toolchain part
  if buildah inspect --type image "$name" &>/dev/null; then return; fi
  debian_image localhost/buildpack-deps "$TMPDIR" --include=ca-certificates,g++,gcc,libc6-dev,make
  container=$(buildah from --pull-never localhost/buildpack-deps)
  toolchain=$(cd "$root" && rustup show active-toolchain | cut -d ' ' -f 1)
  for part in bin lib; do
    buildah copy --quiet "$container" "$(cd "$root" && rustc --print sysroot)/$part" \
      "/usr/local/rustup/toolchains/$toolchain/$part"
  done
  buildah copy --quiet "$container" "$(command -v rustup)" /usr/local/cargo/bin/rustup
  # Cargo must trust what this machine trusts, such as a proxy.
  buildah copy --quiet "$container" "${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}" /usr/local/cargo/ca.crt
  buildah config --env RUSTUP_HOME=/usr/local/rustup --env CARGO_HOME=/usr/local/cargo \
    --env CARGO_HTTP_CAINFO=/usr/local/cargo/ca.crt \
    --env PATH=/usr/local/cargo/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
  buildah run --isolation chroot "$container" sh -ec \
    "cd /usr/local/cargo/bin; ln -s rustup cargo; ln -s rustup rustc; rustup default $toolchain"
  buildah commit --quiet --rm "$container" "$name"
}

# Saves the compilation of RocksDB if this machine has the library.
share_rocksdb() {
  local library
  library=$("$root/scripts/build/rocksdb.sh" --print-dir)
  [ -s "$library/librocksdb.a" ] || return 0
  build --quiet --file - "$library" <<END
FROM $(base_of debian)
RUN --mount=type=cache,target=/root/.cache/pflex --mount=type=bind,target=/mnt \
    install -C -D -m 644 /mnt/librocksdb.a /root/.cache/pflex/${library##*/}/librocksdb.a
END
}

debian_image "$(base_of debian)" "$TMPDIR"
rust_image "$(base_of rust)" >/dev/null
share_rocksdb >/dev/null
say "containers: building the Dockerfile"
build --layers --tag pflex:local "$root" >&2
rm -f "$cache/pflex.tar"
buildah push --quiet pflex:local "docker-archive:$cache/pflex.tar:pflex:local"
# buildah leaves the container of the stage `binaries`, and those of an interrupted build.
buildah rm --all >/dev/null
buildah rmi --prune >/dev/null
