# shellcheck shell=bash disable=SC2154  # variables set by previously sourced scripts
# Attaches a volume as a local block device. qemu-storage-daemon connects over NBD (reconnecting as needed) and exports
# a FUSE file, which backs a loop device. Source after cluster.sh. Requires root.
#
# Everything, including the cluster, runs in private mount, PID and IPC namespaces, so the kernel cleans up however the
# script exits, even on SIGKILL.

disk_daemon='' disk_root=/mnt/pflex

# Re-executes the script in private namespaces, unless it already runs in them.
disk_namespaces() { # THE SCRIPT'S ARGUMENTS...
  [ -z "${PFLEX_OWN_NAMESPACES:-}" ] || return 0
  [ "$(id -u)" = 0 ] || die "attaching a volume as a loop device requires root"
  [[ -e /dev/fuse && -e /dev/loop-control ]] || die "/dev/fuse or /dev/loop-control is missing"
  PFLEX_OWN_NAMESPACES=1 exec setpriv --pdeathsig KILL unshare --mount --pid --ipc --fork --kill-child --mount-proc "$0" "$@"
}

# disk_attach VOLUME: exposes it as the file $disk_root/disk/file.
disk_attach() {
  mountpoint -q /mnt || mount -t tmpfs -o mode=755 pflex /mnt
  mkdir -p "$disk_root/disk" "$disk_root/fs"
  touch "$disk_root/disk/file"
  qemu-storage-daemon --blockdev "driver=nbd,node-name=volume,server.type=inet,server.host=127.0.0.1,server.port=$((8005 + port_offset)),export=$1,reconnect-delay=300,discard=unmap" \
    --export "type=fuse,id=disk,node-name=volume,mountpoint=$disk_root/disk/file,writable=on" >>"$cluster_dir/disk.log" 2>&1 &
  disk_daemon=$!
  wait_for 20 "volume $1 as a file" sh -c "[ \$(stat -c %s '$disk_root/disk/file') -gt 0 ]"
}

# Waits for in-flight IO and detaches cleanly.
disk_detach() {
  # The kernel releases the file shortly after the unmount.
  wait_for 20 "the loop device to detach" sh -c "! losetup --associated '$disk_root/disk/file' | grep -q ."
  if kill -TERM "$disk_daemon"; then wait "$disk_daemon" || true; fi
  disk_daemon=''
}

disk_mount() { mount -o loop,errors=remount-ro "$disk_root/disk/file" "$disk_root/fs"; }

# Whether the file system has reported an error since it was mounted.
disk_has_errors() {
  local name; name=$(basename "$(findmnt -n -o SOURCE "$disk_root/fs")")
  [ "$(cat "/sys/fs/ext4/$name/errors_count")" != 0 ] || findmnt -n -o OPTIONS "$disk_root/fs" | grep -qE '^ro|,ro(,|$)'
}
