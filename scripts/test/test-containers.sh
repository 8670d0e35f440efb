#!/usr/bin/env bash
# Builds the Dockerfile, and tests the pflex services of compose.yaml in a Docker engine of its own. That engine has
# private namespaces and no route to the outside; a Docker that already runs on this machine is not used.
# usage: test-containers.sh      IMAGE: an archive of pflex:local, as `docker save` writes it, skips the build
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

cache=${XDG_CACHE_HOME:-$HOME/.cache}/pflex
[ "$(id -u)" = 0 ] || die "this test starts a container engine, which needs root"
if [ -z "${IMAGE:-}" ]; then
  "$root/scripts/test/containers/image.sh" "$cache/containers"
  IMAGE=$cache/containers/pflex.tar
fi

mkdir -p "$target_dir/scratch"
scratch=$(mktemp -d "$target_dir/scratch/containers.XXXXXX")
# The containers' control groups are all that outlives the namespaces.
cgroup=pflex-containers.$$
trap 'wait_for 30 "the containers to stop" find /sys/fs/cgroup -ignore_readdir_race -depth -type d \
  \( -name $cgroup -o -path "*/$cgroup/*" \) -delete' EXIT
PATH=$cache/docker-compose/bin:$PATH setpriv --pdeathsig KILL unshare --net --pid --fork --kill-child --mount-proc \
  "$root/scripts/test/containers/compose.sh" "$(realpath "$IMAGE")" "$(realpath "$scratch")" $cgroup ||
  die "the logs and volumes are in $scratch"
rm -rf --one-file-system "$scratch"
