#!/usr/bin/env bash
# The steps of test-ublk.sh, which run under the kernel that has the driver.
# usage: ublk-steps.sh CLUSTER-DIR PORT-OFFSET SHARED-DIR      the last has the client's configuration, and gets its log
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"

[ -e /dev/ublk-control ] || modprobe ublk_drv || die "this kernel has no ublk_drv: give KERNEL=LINUX-IMAGE.deb"
cluster_dir=$1
port_offset=$2
shared=$3
config=$shared/app.toml
mounted=$cluster_dir/mounted
server=''
cluster_select
mkdir -p "$mounted"
trap 'umount -q "$mounted" || true; [ -z "$server" ] || detach || true' EXIT

attach() {
  : >"$cluster_dir/path"
  "$(dirname "$pflex")/pflex-ublk" --config "$config" "$1" >"$cluster_dir/path" 2>>"$shared/ublk.log" & server=$!
  wait_for 60 "the device" test -s "$cluster_dir/path" || die "$(tail -n 5 "$shared/ublk.log")"
  device=$(<"$cluster_dir/path")
}
detach() { local pid=$server; server=''; kill "-${1:-TERM}" "$pid" && wait "$pid"; }
passes() { "${@:2}" >"$cluster_dir/step.log" 2>&1 || { cat "$cluster_dir/step.log" >&2; die "check failed: $1"; }; say "ok: $1"; }
fails() { ! "$@"; }
job() { fio --name=job --iodepth=96 --rw=randwrite --bsrange=512-128k --size=16m --verify=crc32c --verify_state_save=0 "$@"; }
on_device() { job --ioengine=libaio --direct=1 --filename="$device" "$@"; }

attach disk
passes "the device has the volume's size" test "$(blockdev --getsize64 "$device")" = $((128 << 20))
passes "requests end at chunk boundaries" test "$(<"/sys/block/${device##*/}/queue/chunk_sectors")" = 2048
passes "more requests than the queue holds" on_device
passes "the same data through NBD" job --ioengine=nbd "--uri=$(nbd_uri disk)" --verify_only
blkdiscard --force --length 1MiB "$device" 2>/dev/null
blkdiscard --force --zeroout --offset 1MiB --length 1MiB "$device" 2>/dev/null
passes "discarded and zeroed ranges read as zeros" cmp --bytes=2MiB "$device" /dev/zero
passes "the verification notices that" fails on_device --verify_only
passes "requests larger than a buffer, with FUA" on_device --bsrange=4m-4m --iodepth=2 --sync=dsync

head -c 8M /dev/urandom >"$cluster_dir/file"
mke2fs -qF -t ext4 "$device"
mount "$device" "$mounted"
touch "$shared/kill-server"
wait_for 60 "the server to be killed" test -e "$shared/server-killed" || die "no server was killed"
passes "a file is written while a server is down" dd if="$cluster_dir/file" of="$mounted/file" bs=1M conv=fsync
detach KILL 2>/dev/null || true
passes "after a kill IO fails, and does not hang" fails dd if="$mounted/file" of=/dev/null iflag=direct bs=4k
umount "$mounted"

attach disk
mount "$device" "$mounted"
passes "the file has survived the kill" cmp "$cluster_dir/file" "$mounted/file"
umount "$mounted"
passes "the file system is consistent" e2fsck -fn "$device"
passes "SIGTERM ends the process with status 0" detach
passes "the device is gone" test ! -e "$device" -a ! -e "${device/ublkb/ublkc}"

{ "$pflex" snapshot create disk@kept && "$pflex" volume map disk@kept app; } >/dev/null
attach disk@kept
passes "a snapshot is read-only" test "$(blockdev --getro "$device")" = 1
passes "it has the file system" e2fsck -fn "$device"
