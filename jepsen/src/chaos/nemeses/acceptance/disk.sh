# shellcheck shell=bash disable=SC2154,SC2034  # variables shared with sandbox.rs and the other scripts
# Attaches a volume as a local block device. qemu-storage-daemon connects over NBD (reconnecting as needed) and exports
# a FUSE file, which backs a loop device.

disk_daemon='' disk_root=/mnt/pflex

# disk_attach VOLUME PORT: exposes it as the file $disk_root/disk/file.
disk_attach() {
  mountpoint -q /mnt || mount -t tmpfs -o mode=755 pflex /mnt
  mkdir -p "$disk_root/disk" "$disk_root/fs"
  touch "$disk_root/disk/file"
  qemu-storage-daemon --blockdev "driver=nbd,node-name=volume,server.type=inet,server.host=127.0.0.1,server.port=$2,export=$1,reconnect-delay=300,discard=unmap" \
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

# A loop device in memory, whose reads and writes return EIO between `disk_fail` and `disk_repair`.
disk_failing() {
  local file=$cluster_dir/failing
  touch "$file"
  nbdfuse "$file" --command nbdkit -s --filter=error memory 4G error=EIO error-rate=100% error-file="$cluster_dir/broken" &
  wait_for 10 "the disk" test -s "$file"
  result=$(losetup --find --show "$file")
  # The kernel defers the detach until the last close, so the device ends with this shell and the server.
  exec 9<"$result"
  losetup --detach "$result"
}
disk_fail() { touch "$cluster_dir/broken"; }
disk_repair() { rm "$cluster_dir/broken"; }
