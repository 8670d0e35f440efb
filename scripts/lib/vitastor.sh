# shellcheck shell=bash
# A Vitastor cluster as a peer for benchmarks: etcd, OSDs on files, and one pool. Every write is flushed before it is
# acknowledged (`directsync` with `immediate_commit`), as in pflex. Sourced after lib.sh.

vitastor_pids=() vitastor_etcd='' vitastor_fio='' vitastor_inode=1 vitastor_osds=3 vitastor_groups=64
# K+M for an erasure-coded pool on that many OSDs. By default the pool has two copies on three OSDs.
vitastor_scheme=''

# vitastor_start BUILD-DIRECTORY DATA-DIRECTORY PORT [DISK-MIB [OSD-OPTION...]]: uses that port and the next, and sets
# `vitastor_fio` to fio's arguments.
vitastor_start() {
  local build=$1 dir=$2 etcd=127.0.0.1:$3 mib=${4:-5632} osd pool='{"scheme": "replicated", "pg_size": 2, "pg_minsize": 1}'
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
  if [ -n "$vitastor_scheme" ]; then
    local k=${vitastor_scheme%+*} m=${vitastor_scheme#*+}
    vitastor_osds=$((k + m)) vitastor_groups=$((10 * (k + m)))
    # With one parity chunk, xor is its faster code.
    pool=$(jq -cn --argjson k "$k" --argjson m "$m" \
      '{scheme: (if $m == 1 then "xor" else "ec" end), pg_size: ($k + $m), parity_chunks: $m, pg_minsize: $k}')
  fi
  "${put[@]}" /vitastor/config/pools "$(jq -c --argjson groups "$vitastor_groups" \
    '{"1": (. + {name: "bench", pg_count: $groups, failure_domain: "osd"})}' <<<"$pool")" >/dev/null
  vitastor_place 0
  for osd in $(seq "$vitastor_osds"); do
    # Written once, so that no write has to wait for the file system to allocate.
    dd if=/dev/zero of="$dir/disk$osd" bs=1M count="$mib" oflag=direct conv=fsync status=none
    "$build/src/osd/vitastor-osd" --osd_num "$osd" --bind_address 127.0.0.1 --etcd_address "$etcd" --data_device "$dir/disk$osd" \
      --journal_offset 0 --meta_offset $((32 << 20)) --data_offset $(((32 + meta_mib) << 20)) \
      --data_io directsync --disable_data_fsync 1 --immediate_commit all "${@:5}" >"$dir/osd$osd.log" 2>&1 & vitastor_pids+=($!)
  done
  wait_for 60 "Vitastor's PGs" vitastor_pgs_are '. == ["active"]'
  vitastor_fio="--thread --ioengine=$build/src/client/libfio_vitastor.so --etcd=$etcd --pool=1 --inode=1"
}

# vitastor_place DOWN-OSD: replaces Vitastor's monitor. The OSDs get equal shares of each position, and a PG's primary
# is its first OSD that is not down.
vitastor_place() {
  etcdctl --endpoints "$vitastor_etcd" put /vitastor/pg/config "$(jq -cn --argjson groups "$vitastor_groups" \
    --argjson osds "$vitastor_osds" --argjson down "$1" --arg scheme "$vitastor_scheme" '{items: {"1": [range($groups) as $pg |
      (if $scheme == "" then [0, 1 + $pg % 2] else [range($osds)] end | map((. + $pg) % $osds + 1)) as $set |
      {"\($pg + 1)": {primary: ($set - [$down])[0], osd_set: $set}}] | add}}')" >/dev/null
}

vitastor_values() { etcdctl --endpoints "$vitastor_etcd" get --prefix --print-value-only "/vitastor/$1/"; }

# vitastor_pgs_are JQ-CONDITION: whether it holds for each PG's list of states.
vitastor_pgs_are() { vitastor_values pg/state | jq -es "map(.state | select($1)) | length == $vitastor_groups"; }

# Kills the first OSD, and waits until all PGs of a coded pool serve without it. That takes until its lease expires.
vitastor_kill_first() {
  { kill -KILL "${vitastor_pids[1]}"; wait "${vitastor_pids[1]}" || true; } 2>/dev/null
  vitastor_pids=("${vitastor_pids[0]}" "${vitastor_pids[@]:2}")
  vitastor_place 1
  wait_for 120 "Vitastor's failover" vitastor_pgs_are 'index("active") and index("degraded")'
}

# The OSDs report this every 5 s.
vitastor_used_bytes() { vitastor_values osd/stats | jq -s 'map((.size | tonumber) - (.free | tonumber)) | add'; }

vitastor_resident_mib() {
  local pid
  for pid in "${vitastor_pids[@]:1}"; do cat "/proc/$pid/status"; done | awk '/^VmRSS/ { sum += $2 } END { print int(sum / 1024) }'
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
