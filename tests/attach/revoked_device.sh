#!/usr/bin/env bash
# With each driver, a repeated attach drops the page cache, and one after a revocation makes a new device while the old
# one keeps failing. Run it with: make test-kernel ARGS="nbd ublk --script tests/attach/revoked_device.sh"
set -euo pipefail

fail() { echo "FAIL: $*" >&2; exit 1; }
pflex() { "$PFLEX" "$@" --timeout 2m; }
attach() { pflex volume attach db --driver "$DRIVER" --client-dir "$CLIENT_DIR" "$@"; }
# Writes a block that begins with a word to the standard output, bypassing the page cache.
write() { echo "$1" | dd bs=4096 conv=sync oflag=direct status=none; }
# Prints that word from the standard input, through the page cache.
word() { dd bs=4096 count=1 status=none | tr -d '\0'; }

pflex volume create db --size 16MiB >/dev/null
path=$(attach)
write first 1<>"$path"
pflex snapshot create db@first >/dev/null
write second 1<>"$path"
exec 4<"$path"
[ "$(word <"$path")" = second ] || fail "the write is lost"
# A restore changes the volume as another host would.
pflex snapshot restore db@first --while-mapped --yes >/dev/null
[ "$(word <"$path")" = second ] || fail "the block was not cached"
attach --shared >/dev/null
[ "$(word <"$path")" = first ] || fail "a repeated attach kept the cache"

for client in running frozen; do
  exec 3<>"$path"
  exec 4<"$path"
  before=$(word <"$path")
  [ $client = running ] || kill -STOP "$SDC_PID"
  pflex volume unmap db sdc1 --yes >/dev/null
  attach --take-over >/dev/null 3>&- 4>&- &
  kill -CONT "$SDC_PID"
  wait $! || fail "$client: no new device"
  ! write late >&3 || fail "$client: the old device took a write"
  [ -z "$(word <&4)" ] || fail "$client: the old device served a cached block"
  [ "$(word <"$path")" = "$before" ] || fail "$client: the volume has changed"
  write $client 1<>"$path"
  echo "$client: $(readlink /proc/self/fd/3) was replaced by $(readlink "$path")"
  # The last close of the old device must not affect the new one.
  exec 3>&- 4>&-
  [ "$(word <"$path")" = $client ] || fail "$client: the new device lost its write"
done
pflex volume resize db --size 32MiB --wait >/dev/null
[ "$(blockdev --getsize64 "$path")" = $((32 << 20)) ] || fail "the device has its old size"
