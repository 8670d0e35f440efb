# shellcheck shell=bash disable=SC2154  # variables of the scripts that are sourced before
# One more disk of a storage server that is slow, or has no space, when told to: a file in a file system of its own, which freezes for
# moments, or which something else fills. Sourced after cluster.sh. Needs root.

small_disk=''

# small_disk_add SDS: has the pool's copies on it, too, when it returns.
small_disk_add() {
  local sds=$1 size=$((1 << 30))
  truncate --size $((size + size / 4)) "$cluster_dir/small.ext4"
  mke2fs -q -t ext4 -m 0 "$cluster_dir/small.ext4"
  mkdir "$cluster_dir/small"
  mount -o loop "$cluster_dir/small.ext4" "$cluster_dir/small" || return
  small_disk=$cluster_dir/small
  printf '[[device]]\npath = "%s"\nsize_bytes = %d\nsparse = true\n' "$small_disk/device" $size >>"$cluster_dir/$sds/config.toml"
  kill -HUP "$(process_pid "$sds")"
  wait_for 30 "the new disk" \
    sh -c "[ \$('$pflex' device list --sds $sds -o json | jq '[.[] | select(.in_service)] | length') = 2 ]" || return
  # The pool has its groups already: copies come to a new disk by moving.
  "$pflex" settings set rebalance.groups_per_device=64 >/dev/null
  "$pflex" pool rebalance default --wait --timeout 60s >/dev/null
}

# Until `small_disk_quick` an operation takes up to 0.6 s.
small_disk_slow() {
  touch "$cluster_dir/slow"
  while [ -e "$cluster_dir/slow" ]; do
    fsfreeze --freeze "$small_disk"
    sleep 0.6
    fsfreeze --unfreeze "$small_disk"
    sleep 0.1
  done & small_disk_slowed=$!
}
small_disk_quick() { rm "$cluster_dir/slow"; wait "$small_disk_slowed"; }

# What was written before can be written again, and nothing else.
small_disk_fill() {
  local free; free=$(df --output=avail --block-size=1 "$small_disk" | tail -n 1)
  fallocate --length $((free - (4 << 20))) "$small_disk/filler" # takes some space itself
  dd if=/dev/zero of="$small_disk/rest" bs=4k status=none 2>/dev/null || true
}
small_disk_empty() { rm "$small_disk/filler" "$small_disk/rest"; }

# Before the cluster's directory is removed. The kernel lets go of the disk when its server does.
small_disk_end() {
  if [ -e "$cluster_dir/slow" ]; then small_disk_quick; fi
  if [ -n "$small_disk" ]; then umount --lazy "$small_disk"; fi
  small_disk=''
}
