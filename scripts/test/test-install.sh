#!/usr/bin/env bash
# Installs the last commit with `cargo install --git`, outside the checkout, and runs the main job with that program.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/main-job.sh"

if [ -n "${IN_NAMESPACES:-}" ]; then
  ip link set lo up
  unset PFLEX_MDM XDG_CONFIG_HOME XDG_DATA_HOME
  main_job "$IN_NAMESPACES" env HOME="$IN_NAMESPACES" "$IN_NAMESPACES/bin/pflex"
  exit
fi

script=$(realpath "$0")
commit=$(git -C "$root" rev-parse HEAD)
scratch=$(mktemp -d /var/tmp/pflex-install.XXXXXX)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
# A user has none of the Makefile's shortcuts.
env -u MAKEFILES -u MAKEFLAGS -u ROCKSDB_LIB_DIR -u ROCKSDB_STATIC \
  cargo install --locked --git "file://$root" --rev "$commit" --root "$scratch" --target-dir "$scratch/build" pflex
IN_NAMESPACES=$scratch unshare --map-root-user --net --pid --fork --kill-child --mount-proc "$script"
say "install: the program of \`cargo install\` works"
