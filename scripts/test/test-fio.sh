#!/usr/bin/env bash
# fio writes and verifies through the client library, and verifies the same data again through NBD. Needs `make fio-engine`.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/library.sh"

cluster_start fio 22700
mapfile -t library < <(library_volume fio 1GiB)
"$pflex" volume map fio sdc1 --wait >/dev/null
nbd=(--ioengine=nbd "--uri=$(nbd_uri fio)")
small=(--rw=randwrite --bs=4k --size=8m --verify=crc32c)

job() { fio --name=job --iodepth=32 --verify_state_save=0 "$@" >"$cluster_dir/fio.log" 2>&1; }
passes() { job "${@:2}" || { cat "$cluster_dir/fio.log" >&2; die "$1"; }; say "ok: $1"; }
fails_with() { if job "${@:2}" || ! grep -q "$1" "$cluster_dir/fio.log"; then die "fio did not fail with: $1"; fi; say "ok: fails with $1"; }

passes "three jobs, mixed sizes, flushes" "${library[@]}" --rw=randrw --bsrange=512-2m --size=24m --numjobs=3 \
  --offset_increment=32m --fsync=8 --verify=crc32c
passes "more than the queue holds" "${library[@]}" --rw=read --bs=32m --iodepth=10 --offset=512m
passes "4 KiB writes with FUA" "${library[@]}" "${small[@]}" --sync=1
passes "the same data through NBD" "${nbd[@]}" "${small[@]}" --verify_only
passes "trim" "${library[@]}" --rw=trim --bs=4k --size=4k
fails_with "bad magic" "${library[@]}" "${small[@]}" --verify_only
fails_with "no volume" "${library[@]}" --volume=missing
