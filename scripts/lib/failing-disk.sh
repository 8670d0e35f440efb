# shellcheck shell=bash disable=SC2154  # variables set by previously sourced scripts
# A second disk for a server that fails on demand: a loop device backed by nbdkit's memory plugin. All reads and writes
# return EIO after `failing_disk_fail`. Source after cluster.sh. Requires root.

failing_disk=''

# failing_disk_add SDS: returns once the new disk holds replicas.
failing_disk_add() {
  local sds=$1 file=$cluster_dir/failing
  touch "$file"
  nbdfuse "$file" --command nbdkit -s --filter=error memory 4G error=EIO error-rate=100% error-file="$cluster_dir/broken" \
    2>"$cluster_dir/failing.log" &
  wait_for 10 "the disk" sh -c "[ \$(stat -c %s '$file') -gt 0 ]" || return
  failing_disk=$(losetup --find --show "$file") || return
  printf '[[device]]\npath = "%s"\nformat_if_blank = true\n' "$failing_disk" >>"$cluster_dir/$sds/config.toml"
  process_stop "$sds" || return
  process_start "$sds"
  wait_for 60 "the new disk" \
    sh -c "[ \$('$pflex' device list --sds $sds -o json | jq '[.[] | select(.in_service)] | length') = 2 ]" || return
  wait_for 60 "status --check with two disks" "$pflex" status --check || return
  # The pool's PGs are already placed, so the new disk gets replicas only by a rebalance.
  "$pflex" pool rebalance default --wait --timeout 120s >/dev/null
}

failing_disk_fail() { touch "$cluster_dir/broken"; }
failing_disk_work() { rm "$cluster_dir/broken"; }

# Call before removing the cluster directory. The kernel releases the disk once the server closes it.
failing_disk_end() {
  if [ -n "$failing_disk" ]; then losetup --detach "$failing_disk"; fi
  if mountpoint -q "$cluster_dir/failing"; then umount --lazy "$cluster_dir/failing"; fi
  failing_disk=''
}
