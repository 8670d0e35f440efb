# shellcheck shell=bash disable=SC2154  # variables of the scripts that are sourced before
# A volume as a disk of this host, for programs that know nothing of NBD: qemu-storage-daemon connects to it, again and again if
# need be, and offers it as a file (FUSE); a loop device makes a disk of the file. Sourced after cluster.sh. Needs root.
#
# All of it lives in mount, process and IPC namespaces of the script's own, and so do the cluster's processes: whatever ends the
# script, SIGKILL too, the kernel unmounts, detaches and ends what it left behind.

disk_daemon='' disk_root=/mnt/pflex

# Runs this script anew in namespaces of its own, unless it is there already.
disk_namespaces() { # THE SCRIPT'S ARGUMENTS...
  [ -z "${PFLEX_OWN_NAMESPACES:-}" ] || return 0
  [ "$(id -u)" = 0 ] || die "a volume becomes a disk by a mount and a loop device, which needs root"
  [[ -e /dev/fuse && -e /dev/loop-control ]] || die "there is no /dev/fuse or no /dev/loop-control here"
  PFLEX_OWN_NAMESPACES=1 exec setpriv --pdeathsig KILL unshare --mount --pid --ipc --fork --kill-child --mount-proc "$0" "$@"
}

# disk_attach VOLUME: makes it the file $disk_root/disk/file.
disk_attach() {
  mountpoint -q /mnt || mount -t tmpfs -o mode=755 pflex /mnt
  mkdir -p "$disk_root/disk" "$disk_root/fs"
  touch "$disk_root/disk/file"
  qemu-storage-daemon --blockdev "driver=nbd,node-name=volume,server.type=inet,server.host=127.0.0.1,server.port=$((8005 + port_offset)),export=$1,reconnect-delay=300,discard=unmap" \
    --export "type=fuse,id=disk,node-name=volume,mountpoint=$disk_root/disk/file,writable=on" >>"$cluster_dir/disk.log" 2>&1 &
  disk_daemon=$!
  wait_for 20 "volume $1 as a file" sh -c "[ \$(stat -c %s '$disk_root/disk/file') -gt 0 ]"
}

# Waits for what is on its way, and ends in order.
disk_detach() {
  # The kernel lets go of the file a moment after the unmounting.
  wait_for 20 "the loop device to let go" sh -c "! losetup --associated '$disk_root/disk/file' | grep -q ."
  if kill -TERM "$disk_daemon"; then wait "$disk_daemon" || true; fi
  disk_daemon=''
}

disk_mount() { mount -o loop,errors=remount-ro "$disk_root/disk/file" "$disk_root/fs"; }

# Whether the file system has met an error since it was mounted.
disk_has_errors() {
  local name; name=$(basename "$(findmnt -n -o SOURCE "$disk_root/fs")")
  [ "$(cat "/sys/fs/ext4/$name/errors_count")" != 0 ] || findmnt -n -o OPTIONS "$disk_root/fs" | grep -qE '^ro|,ro(,|$)'
}
