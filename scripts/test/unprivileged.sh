#!/usr/bin/env bash
# Runs a test as the user `nobody`, without the tools in root's cache. Mounts, so it needs a namespace of its own.
# usage: unshare --mount unprivileged.sh HOME TEST [ARGUMENTS...]
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

home=$1
as_user=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups)

# expose DIRECTORY DESCRIPTOR: test binaries contain absolute paths, which may lead through a private directory such as
# /root. Covers that directory with one that has only the entries of DIRECTORY, which DESCRIPTOR still reaches.
expose() {
  local private='' dir=$1 entry
  until "${as_user[@]}" test -x "$dir"; do private=$dir dir=$(dirname "$dir"); done
  [ -n "$private" ] || return 0
  mkdir -p "$private"
  mount -t tmpfs -o mode=755 none "$private"
  mkdir -p "$1"
  for entry in "/proc/$$/fd/$2"/*; do
    if [ -d "$entry" ]; then mkdir "$1/${entry##*/}"; else touch "$1/${entry##*/}"; fi
    mount --no-canonicalize --bind "$entry" "$1/${entry##*/}"
  done
}

target_dir=$(cd "$root" && realpath --no-symlinks "$target_dir")
exec 8<"$root" 9<"$target_dir"
expose "$root" 8
expose "$target_dir" 9
exec 8<&- 9<&-
mount --bind "$home" "$target_dir/tmp"
cd "$PWD"
exec "${as_user[@]}" env -u CI -u TMPDIR -u XDG_CACHE_HOME -u XDG_CONFIG_HOME -u XDG_RUNTIME_DIR \
  HOME="$home" USER=nobody PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin "${@:2}"
