# shellcheck shell=bash disable=SC2154,SC2034  # variables shared with sandbox.rs and the other scripts
# The steps of a check: file systems larger than their pool fill it up; files can then be deleted and writes resume.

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

full_fill() {
  kind=$1 options=$2
  "mkfs.$kind" -q "$disk_root/disk/file" || die "mkfs.$kind"
  mount -o "loop,$options" "$disk_root/disk/file" "$disk_root/fs"
  full_write || die "$kind did not fill up after $files files"
}

# XFS frees deleted files in the background, and fstrim passes over blocks that are not yet free. A freeze waits for
# them, which a sync does not.
full_trim() {
  if [ "$kind" = xfs ]; then fsfreeze --freeze "$disk_root/fs" && fsfreeze --unfreeze "$disk_root/fs" || return; fi
  fstrim "$disk_root/fs"
}

full_recover() {
  full_small_write || die "$kind rejects a small write on a full pool"
  (cd "$disk_root/fs" && seq 0 2 $((files - 1)) | xargs rm) || die "$kind cannot delete files on a full pool"
  sync -f "$disk_root/fs" 2>/dev/null || true # also reports the earlier write failure
  case $options in discard*) ;; *) full_trim || die "fstrim on $kind" ;; esac
  wait_for 60 "writes to resume" full_write_again || die "$kind does not accept writes after files were deleted"
  umount "$disk_root/fs"
  mount -o "loop,$options" "$disk_root/disk/file" "$disk_root/fs"
  awk '$2 % 2' "$cluster_dir/written" | (cd "$disk_root/fs" && sha256sum --check --quiet) || die "$kind: files differ"
  umount "$disk_root/fs"
  case $kind in
    ext4) e2fsck -fn "$disk_root/disk/file" ;;
    xfs) xfs_repair -n "$disk_root/disk/file" ;;
  esac >"$cluster_dir/fsck" 2>&1 || die "$kind is damaged: $(tail -n 3 "$cluster_dir/fsck")"
  disk_detach
  result="$kind ($options): full after $files files, half of them deleted, 64 MiB more written"
}
