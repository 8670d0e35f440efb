# shellcheck shell=bash disable=SC2154  # variables of the scripts that are sourced before
# A disk of this host that fails when told to, as a second one of a storage server: a loop device over a file that nbdkit serves from
# memory, every read and write of it with EIO while `failing_disk_fail` says so. Sourced after cluster.sh. Needs root.

failing_disk=''

# failing_disk_add SDS: has the pool's copies on it, too, when it returns.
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
  # The pool has its groups already: copies come to a new disk by moving.
  "$pflex" pool rebalance default --wait --timeout 120s >/dev/null
}

failing_disk_fail() { touch "$cluster_dir/broken"; }
failing_disk_work() { rm "$cluster_dir/broken"; }

# Before the cluster's directory is removed. The kernel lets go of the disk when its server does.
failing_disk_end() {
  if [ -n "$failing_disk" ]; then losetup --detach "$failing_disk"; fi
  if mountpoint -q "$cluster_dir/failing"; then umount --lazy "$cluster_dir/failing"; fi
  failing_disk=''
}
