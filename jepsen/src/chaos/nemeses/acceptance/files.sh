# shellcheck shell=bash disable=SC2154,SC2034  # variables shared with sandbox.rs and the other scripts
# The steps of a check: a file system on a volume survives ten graceful restarts of its client.

# Writes and syncs files and records their checksums until the stop file exists. Fails if a write fails.
files_write() {
  local n
  for ((n = 0; ; n++)); do
    [ ! -e "$cluster_dir/enough" ] || return 0
    # Reuse a small set of names so that blocks are freed and reallocated.
    head -c $((4096 + n * 7919 % 500000)) /dev/urandom >"$cluster_dir/new"
    dd if="$cluster_dir/new" of="$disk_root/fs/$((n % 200))" bs=64k conv=fsync status=none || return
    (cd "$cluster_dir" && sha256sum new) | sed "s/new/$((n % 200))/" >>"$cluster_dir/written"
  done
}
files_written() { wc -l <"$cluster_dir/written"; }
files_go_on() {
  wait_for 60 "files to be written" sh -c "[ \$(wc -l <'$cluster_dir/written') -gt $(($(files_written) + 5)) ]"
  if disk_has_errors; then die "the file system reported an error"; fi
}
# Verifies each file against its latest checksum.
files_compare() { tac "$cluster_dir/written" | sort -u -s -k2,2 | (cd "$disk_root/fs" && sha256sum --check --quiet); }

files_begin() {
  mke2fs -q -t ext4 -F "$disk_root/disk/file"
  disk_mount
  touch "$cluster_dir/written"
  files_write & writer=$!
  files_go_on
}

files_end() {
  touch "$cluster_dir/enough"
  wait "$writer" || die "a write failed"
  umount "$disk_root/fs"
  e2fsck -fn "$disk_root/disk/file" >"$cluster_dir/e2fsck" 2>&1 || die "e2fsck: $(tail -n 3 "$cluster_dir/e2fsck")"
  disk_mount
  files_compare || die "files differ from what was written"
  umount "$disk_root/fs"
  disk_detach
  result="ext4 through 10 graceful restarts of sdc1: $(files_written) files synced without an error, all checksums match"
}
