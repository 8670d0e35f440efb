# shellcheck shell=bash disable=SC2154  # variables set by previously sourced scripts
# An acceptance.sh check: file systems larger than their pool fill it up; files can then be deleted and writes resume.

# Writes and syncs 8 MiB files and records their checksums until a write fails. Sets $files to the count.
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

# full_try KIND MOUNT-OPTIONS: runs on a temporary volume.
full_try() {
  local kind=$1 options=$2 files
  volume_ready "$kind" 4GiB 2>/dev/null || fail "cannot create a volume for $kind"
  disk_attach "$kind"
  "mkfs.$kind" -q "$disk_root/disk/file" || fail "mkfs.$kind"
  mount -o "loop,$options" "$disk_root/disk/file" "$disk_root/fs"
  full_write || fail "$kind did not fill up after $files files"
  wait_for 20 "status to report the full pool" sh -c "'$pflex' status | grep -q 'critical.*it is full'" || fail "a full pool is not critical"
  full_small_write || fail "$kind rejects a small write on a full pool"
  (cd "$disk_root/fs" && seq 0 2 $((files - 1)) | xargs rm) || fail "$kind cannot delete files on a full pool"
  sync -f "$disk_root/fs" 2>/dev/null || true # also reports the earlier write failure
  case $options in discard*) ;; *) fstrim "$disk_root/fs" || fail "fstrim on $kind" ;; esac
  wait_for 60 "writes to resume" full_write_again || fail "$kind does not accept writes after files were deleted"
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
  process_stop sdc1 || fail "sdc1 did not exit on SIGTERM"
  sed -i '1i full_wait_s = 2' "$cluster_dir/sdc1/config.toml"
  process_start sdc1
  # A ballast volume takes most of the space so that each file system fills up quickly.
  volume_ready ballast 1GiB 2>/dev/null || fail "cannot create the ballast volume"
  fio --name=fill --ioengine=nbd --uri="$(nbd_uri ballast)" --rw=write --bs=1m --iodepth=4 --size=900m --output=/dev/null ||
    fail "the pool cannot be filled"
  full_try ext4 discard
  full_try ext4 nodiscard,noatime
  full_try xfs noatime
  pass "${said# } no file system went read-only"
}
