# shellcheck shell=bash disable=SC2154  # variables set by previously sourced scripts
# An extra disk for a server that becomes slow or full on demand: a file in a dedicated file system, which is frozen
# intermittently or filled up. Source after cluster.sh. Requires root.

small_disk=''

# small_disk_add SDS: returns once the new disk holds replicas.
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
  # The pool's PGs are already placed, so the new disk gets replicas only by a rebalance.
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

# Fills the file system, so that only overwrites and metadata commits succeed.
small_disk_fill() {
  local free metadata=$((64 << 20))
  # The metadata is at the device's end. A failed commit would take the whole device out of service.
  fallocate --offset $(($(stat --format %s "$small_disk/device") - metadata)) --length $metadata "$small_disk/device"
  free=$(df --output=avail --block-size=1 "$small_disk" | tail -n 1)
  fallocate --length $((free - (4 << 20))) "$small_disk/filler" # takes some space itself
  dd if=/dev/zero of="$small_disk/rest" bs=4k status=none 2>/dev/null || true
}
small_disk_empty() { rm "$small_disk/filler" "$small_disk/rest"; }

# Call before removing the cluster directory. The kernel releases the disk once the server closes it.
small_disk_end() {
  if [ -e "$cluster_dir/slow" ]; then small_disk_quick; fi
  if [ -n "$small_disk" ]; then umount --lazy "$small_disk"; fi
  small_disk=''
}
