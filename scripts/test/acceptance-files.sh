# shellcheck shell=bash disable=SC2154  # variables set by previously sourced scripts
# An acceptance.sh check: a file system on a volume survives ten graceful restarts of its client.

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
files_go_on() { local before; before=$(files_written); wait_for 60 "files to be written" sh -c "[ \$(wc -l <'$cluster_dir/written') -gt $((before + 5)) ]"; }
# Verifies each file against its latest checksum.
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
    process_stop sdc1 || fail "sdc1 did not exit on SIGTERM"
    process_start sdc1
    files_go_on || fail "no writes after restart $n"
    if disk_has_errors; then fail "the file system reported an error at restart $n"; fi
  done
  touch "$cluster_dir/enough"
  wait "$writer" || fail "a write failed"
  umount "$disk_root/fs"
  e2fsck -fn "$disk_root/disk/file" >"$cluster_dir/e2fsck" 2>&1 || fail "e2fsck: $(tail -n 3 "$cluster_dir/e2fsck")"
  disk_mount
  files_compare || fail "files differ from what was written"
  umount "$disk_root/fs"
  disk_detach
  pass "ext4 through 10 graceful restarts of sdc1: $(files_written) files synced without an error, all checksums match"
}
