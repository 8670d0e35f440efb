#!/usr/bin/env bash
# Builds the lab's images as archives in DIRECTORY, unless they are up to date: pflex, the load, and the sidecars
# or their stand-in.
# The pflex image is the Dockerfile's final stage, with the given binaries, on a Debian 12 that mmdebstrap makes.
# usage: images.sh DIRECTORY PFLEX PFLEX_CSI [SIDECAR...]
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../lib/lib.sh"
. "$here/../../lib/images.sh"

# buildah's mounts disappear with this namespace, even after a failure.
[ -n "${IN_MOUNT_NAMESPACE:-}" ] || IN_MOUNT_NAMESPACE=1 exec unshare --mount "$0" "$@"
images=$1 pflex=$2 pflex_csi=$3
shift 3
cache=${XDG_CACHE_HOME:-$HOME/.cache}/pflex/kubernetes
mkdir -p "$images" "$cache"
exec 9>"$cache/lock"
flock 9
context=$(mktemp -d "$cache/context.XXXXXX")
trap 'rm -rf "$context"' EXIT

storage=(--root "$cache/storage" --runroot "$cache/run" --storage-driver overlay)
buildah() { command buildah "${storage[@]}" "$@"; }

# is_current NAME FILE...: whether the image was built from these files as they are now.
is_current() {
  local name=$1
  shift
  stat --dereference --format '%n %s %Y' "$@" >"$context/stamp"
  [ -e "$images/$name.tar" ] && cmp --silent "$context/stamp" "$images/$name.stamp"
}

# build NAME [OPTION...]: builds the Dockerfile on stdin in $context.
build() {
  local name=$1
  shift
  say "kubernetes: building the image $name"
  cat >"$context/Dockerfile"
  buildah build --isolation chroot --pull-never --format docker --tag "localhost/$name:test" "$@" "$context" \
    >"$context/log" 2>&1 || die "buildah failed: $(tail -n 20 "$context/log")"
  save "$name"
}

save() {
  local name=$1
  rm -f "$images/$name.new"
  buildah push --quiet "localhost/$name:test" "docker-archive:$images/$name.new:localhost/$name:test"
  mv "$images/$name.new" "$images/$name.tar"
  mv "$context/stamp" "$images/$name.stamp"
}

if ! is_current load "$here/load.c"; then
  gcc -static -O2 -Wall -Wextra -Werror -o "$context/load" "$here/load.c"
  cp "$(command -v busybox)" "$context"
  # This is also the image of the pods' sandboxes, which run its default command.
  build load <<'END'
FROM scratch
COPY busybox load /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
CMD ["/bin/sleep", "2147483647"]
END
fi

for sidecar; do
  name=${sidecar##*/}
  if is_current "$name" "$sidecar"; then continue; fi
  cp "$sidecar" "$context"
  printf 'FROM scratch\nCOPY %s /\nENTRYPOINT ["/%s"]\n' "$name" "$name" | build "$name"
done

if [ $# = 0 ] && ! is_current stand-in "$here"/sidecars/* "$root"/frontends/csi/proto/*; then
  debian_image $debian_base "$context"
  say "kubernetes: building the image stand-in"
  "$here/sidecars/build.sh" $debian_base localhost/stand-in:test "${storage[@]}" >"$context/log" 2>&1 ||
    die "buildah failed: $(tail -n 20 "$context/log")"
  save stand-in
fi

if ! is_current pflex "$pflex" "$pflex_csi" "$root/Dockerfile" "$root"/deploy/container/*; then
  pflex_context "$context" "$pflex" "$pflex_csi"
  build pflex --layers --build-arg BINARIES=localhost/binaries <"$root/Dockerfile"
  # An interrupted build leaves its containers.
  buildah rm --all >/dev/null
  buildah rmi --prune >/dev/null
fi
