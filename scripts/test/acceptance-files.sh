# shellcheck shell=bash disable=SC2154  # variables of the scripts that are sourced before
# A check of acceptance.sh: a file system on a volume lives through ten orderly restarts of the client that serves it.

# Writes files, each synced and then noted with its checksum, until told to stop; ends with a failure if one fails.
files_write() {
  local n
  for ((n = 0; ; n++)); do
    [ ! -e "$cluster_dir/enough" ] || return 0
    # The same few names again and again: blocks are freed and used anew.
    head -c $((4096 + n * 7919 % 500000)) /dev/urandom >"$cluster_dir/new"
    dd if="$cluster_dir/new" of="$disk_root/fs/$((n % 200))" bs=64k conv=fsync status=none || return
    (cd "$cluster_dir" && sha256sum new) | sed "s/new/$((n % 200))/" >>"$cluster_dir/written"
  done
}
files_written() { wc -l <"$cluster_dir/written"; }
files_go_on() { local before; before=$(files_written); wait_for 60 "files to be written" sh -c "[ \$(wc -l <'$cluster_dir/written') -gt $((before + 5)) ]"; }
# The newest note of each file.
files_compare() { tac "$cluster_dir/written" | sort -u -s -k2,2 | (cd "$disk_root/fs" && sha256sum --check --quiet); }

check_restarts() {
  local writer n
  volume_ready files 1GiB
  disk_attach files
  mke2fs -q -t ext4 -F "$disk_root/disk/file"
  disk_mount
  touch "$cluster_dir/written"
  files_write & writer=$!
  files_go_on
  for n in {1..10}; do
    process_stop sdc1 || fail "sdc1 did not end by itself"
    process_start sdc1
    files_go_on || fail "nothing is written after restart $n"
    if disk_has_errors; then fail "the file system met an error at restart $n"; fi
  done
  touch "$cluster_dir/enough"
  wait "$writer" || fail "a write failed"
  umount "$disk_root/fs"
  e2fsck -fn "$disk_root/disk/file" >"$cluster_dir/e2fsck" 2>&1 || fail "e2fsck: $(tail -n 3 "$cluster_dir/e2fsck")"
  disk_mount
  files_compare || fail "files differ from what was written"
  umount "$disk_root/fs"
  disk_detach
  pass "ext4 through 10 orderly restarts of sdc1: $(files_written) files synced without an error, all as they were written"
}
