# shellcheck shell=bash
# A Vitastor cluster as a peer for benchmarks: etcd, three OSDs on files, and a pool with two copies. Every write is flushed before
# it is acknowledged (`directsync` with `immediate_commit`), as in pflex. Sourced after lib.sh.

vitastor_pids=() vitastor_etcd='' vitastor_fio='' vitastor_inode=1

# vitastor_start BUILD-DIRECTORY DATA-DIRECTORY PORT [DISK-MIB [OSD-OPTION...]]: uses that port and the next, and sets
# `vitastor_fio` to fio's arguments.
vitastor_start() {
  local build=$1 dir=$2 etcd=127.0.0.1:$3 mib=${4:-5632} groups=64 osd
  # With checksums a GiB needs 1.3 MiB of metadata. Too small an area would also select an older format.
  local meta_mib=$((32 * (mib / 16384 + 1)))
  vitastor_etcd=$etcd vitastor_inode=1
  [ -x "$build/src/osd/vitastor-osd" ] || die "$build is not a Vitastor build directory: it has no src/osd/vitastor-osd"
  has etcdctl || die "Vitastor needs etcd: run 'scripts/build/setup.sh peers'"
  mkdir -p "$dir"
  etcd --data-dir "$dir/etcd" --listen-client-urls "http://$etcd" --advertise-client-urls "http://$etcd" \
    --listen-peer-urls "http://127.0.0.1:$(($3 + 1))" --max-txn-ops 100000 2>"$dir/etcd.log" & vitastor_pids+=($!)
  local put=(etcdctl --endpoints "$etcd" put)
  wait_for 30 etcd "${put[@]}" /vitastor/config/global '{"immediate_commit": "all"}'
  "${put[@]}" /vitastor/config/pools "$(jq -cn --argjson groups $groups \
    '{"1": {name: "bench", scheme: "replicated", pg_size: 2, pg_minsize: 1, pg_count: $groups, failure_domain: "osd"}}')" >/dev/null
  # Replaces Vitastor's monitor: each OSD is primary for a third of the PGs, with secondaries split evenly between the
  # other two.
  "${put[@]}" /vitastor/pg/config "$(jq -cn --argjson groups $groups '{items: {"1": [range($groups) |
    {"\(. + 1)": {primary: (. % 3 + 1), osd_set: [. % 3 + 1, (. + 1 + . % 2) % 3 + 1]}}] | add}}')" >/dev/null
  for osd in 1 2 3; do
    # Written once, so that no write has to wait for the file system to allocate.
    dd if=/dev/zero of="$dir/disk$osd" bs=1M count="$mib" oflag=direct conv=fsync status=none
    "$build/src/osd/vitastor-osd" --osd_num $osd --bind_address 127.0.0.1 --etcd_address "$etcd" --data_device "$dir/disk$osd" \
      --journal_offset 0 --meta_offset $((32 << 20)) --data_offset $(((32 + meta_mib) << 20)) \
      --data_io directsync --disable_data_fsync 1 --immediate_commit all "${@:5}" >"$dir/osd$osd.log" 2>&1 & vitastor_pids+=($!)
  done
  wait_for 60 "Vitastor's PGs" sh -c \
    "etcdctl --endpoints $etcd get --prefix /vitastor/pg/state/ | grep -cF '[\"active\"]' | grep -qx $groups"
  vitastor_fio="--thread --ioengine=$build/src/client/libfio_vitastor.so --etcd=$etcd --pool=1 --inode=1"
}

# vitastor_snapshot VOLUME-MIB: does what `vitastor-cli snap-create` does. The inode becomes read-only, and
# `vitastor_fio` names a new one above it.
vitastor_snapshot() {
  local inode old=$vitastor_inode
  vitastor_inode=$((old + 1))
  for inode in "$old" "$vitastor_inode"; do
    etcdctl --endpoints "$vitastor_etcd" put "/vitastor/config/inode/1/$inode" "$(jq -cn --argjson inode "$inode" \
      --argjson old "$old" --argjson size $(($1 << 20)) \
      '{name: "layer\($inode)", size: $size, parent_id: ($inode - 1), readonly: ($inode == $old)}')" >/dev/null
  done
  vitastor_fio=${vitastor_fio%=*}=$vitastor_inode
}

vitastor_end() {
  [ ${#vitastor_pids[@]} -gt 0 ] || return 0
  { kill -KILL "${vitastor_pids[@]}" || true; wait "${vitastor_pids[@]}" || true; } 2>/dev/null
  vitastor_pids=()
}
