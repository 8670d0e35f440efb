# shellcheck shell=bash disable=SC2154  # variables of the scripts that are sourced before
# A check of acceptance.sh: file systems larger than their pool are filled until it has no room; then files can be deleted, and
# writing goes on.

# Writes files of 8 MiB, each synced and noted with its checksum, until one fails. How many there are is in $files.
full_write() {
  files=0
  : >"$cluster_dir/written"
  while [ "$files" -lt 1000 ]; do
    head -c 8388608 /dev/urandom >"$cluster_dir/new"
    dd if="$cluster_dir/new" of="$disk_root/fs/$files" bs=1M conv=fsync status=none 2>"$cluster_dir/dd.err" || break
    (cd "$cluster_dir" && sha256sum new) | sed "s/new/$files/" >>"$cluster_dir/written"
    files=$((files + 1))
  done
  grep -qE 'No space left|Input/output error' "$cluster_dir/dd.err"
}
full_small_write() { dd if=/dev/urandom of="$disk_root/fs/small" bs=4k count=4 conv=fsync status=none; }
full_write_again() { dd if=/dev/urandom of="$disk_root/fs/again" bs=1M count=64 conv=fsync status=none 2>/dev/null; }

# full_try KIND MOUNT-OPTIONS: in a volume of its own, which is gone afterwards.
full_try() {
  local kind=$1 options=$2 files
  volume_ready "$kind" 4GiB 2>/dev/null || fail "there is no volume for $kind"
  disk_attach "$kind"
  "mkfs.$kind" -q "$disk_root/disk/file" || fail "mkfs.$kind"
  mount -o "loop,$options" "$disk_root/disk/file" "$disk_root/fs"
  full_write || fail "$kind was never full, after $files files"
  wait_for 20 "status to say so" sh -c "'$pflex' status | grep -q 'critical.*it is full'" || fail "a full pool is not critical"
  full_small_write || fail "$kind takes no small write on a full pool"
  (cd "$disk_root/fs" && seq 0 2 $((files - 1)) | xargs rm) || fail "$kind deletes nothing on a full pool"
  sync -f "$disk_root/fs" 2>/dev/null || true # tells of the write that failed before, too
  case $options in discard*) ;; *) fstrim "$disk_root/fs" || fail "fstrim on $kind" ;; esac
  wait_for 60 "writes to go on" full_write_again || fail "$kind does not go on after files were deleted"
  umount "$disk_root/fs"
  mount -o "loop,$options" "$disk_root/disk/file" "$disk_root/fs"
  awk '$2 % 2' "$cluster_dir/written" | (cd "$disk_root/fs" && sha256sum --check --quiet) || fail "$kind: files differ"
  umount "$disk_root/fs"
  case $kind in
    ext4) e2fsck -fn "$disk_root/disk/file" ;;
    xfs) xfs_repair -n "$disk_root/disk/file" ;;
  esac >"$cluster_dir/fsck" 2>&1 || fail "$kind is damaged: $(tail -n 3 "$cluster_dir/fsck")"
  disk_detach
  "$pflex" volume unmap "$kind" sdc1 --wait >/dev/null && "$pflex" volume delete "$kind" --yes >/dev/null 2>&1
  said="$said $kind ($options): full after $files files, half of them deleted, 64 MiB more written;"
}

check_full() {
  local said=''
  process_stop sdc1 || fail "sdc1 did not end by itself"
  sed -i '1i full_wait_s = 2' "$cluster_dir/sdc1/config.toml"
  process_start sdc1
  # Most of the room is taken by something else, so that each file system is full soon.
  volume_ready ballast 1GiB 2>/dev/null || fail "there is no volume to begin with"
  fio --name=fill --ioengine=nbd --uri="$(nbd_uri ballast)" --rw=write --bs=1m --iodepth=4 --size=900m --output=/dev/null ||
    fail "the pool cannot be filled"
  full_try ext4 discard
  full_try ext4 nodiscard,noatime
  full_try xfs noatime
  pass "${said# } no file system went read-only"
}
