#!/usr/bin/env bash
# The training workload for the instrumented build of pgo.sh ($PFLEX). It must cover every data path, because the
# compiler optimizes unexecuted code for size. A process writes its profile only on a clean exit.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/attached.sh"
. "$(dirname "$0")/../lib/library.sh"

# job RW BLOCK-SIZE DEPTH FIO-ARGUMENTS...: as a thread, because a forked job exits without writing the library's profile.
job() { fio --name=train --thread --rw="$1" --bs="$2" --iodepth="$3" --size=256m --randrepeat=0 "${@:4}"; }

# block_jobs SECONDS FIO-ARGUMENTS...
block_jobs() {
  local timed=(--time_based --runtime="$1" "${@:2}") depth device
  job write 1m 4 "${@:2}"
  job rw 1m 4 "${timed[@]}"
  for depth in 1 32; do
    job randwrite 4k "$depth" "${timed[@]}"
    for device in "$cluster_dir"/sds*/device*; do dd if="$device" iflag=nocache count=0 status=none; done
    job randread 4k "$depth" "${timed[@]}"
  done
}

# nbd_jobs SECONDS VOLUME [CREATE-ARGUMENTS...]
nbd_jobs() {
  volume_ready "$2" 256MiB "${@:3}" || die "the volume $2 cannot be opened"
  block_jobs "$1" --ioengine=nbd --uri="$(nbd_uri "$2")"
}

is_sealed() { "$pflex" pool show default -o json | jq -e '.unsealed_bytes * 50 < .coded_bytes'; }

# In a subshell, whose end removes its cluster.
train_coded_pool() (
  export PFLEX_SEAL_AGE_MS=0
  cluster_start pgo-coded 22000 --erasure 2+1
  volume_ready coded 256MiB || die "the volume coded cannot be opened"
  local target=(--ioengine=nbd "--uri=$(nbd_uri coded)")
  job write 1m 4 "${target[@]}"
  wait_for 120 "the pool to seal its data" is_sealed
  job read 1m 4 "${target[@]}"
  job randread 4k 32 --time_based --runtime=2 "${target[@]}"
  block_jobs 1 "${target[@]}"
)

detach_and_end() { attached_end; cluster_end "$1"; }

train_attached_device() {
  local service
  volume_ready attached 256MiB || die "the volume attached cannot be opened"
  attached_start attached || { say "pgo: attached devices are not trained, and may be slower than in the usual build"; return; }
  service=$(cat "$PFLEX_ATTACH_ROOT/run/pid")
  block_jobs 2 --ioengine=libaio --direct=1 --allow_file_create=0 "--filename=${attached_device//:/\\:}"
  attached_end
  wait_for 30 "the attach service to exit" sh -c "! grep -q . /proc/$service/cmdline"
}

train_coded_pool
"$root/scripts/bench/bench-rebuild.sh" --size 256MiB --before 2 unlimited
"$root/scripts/bench/bench-nvme.sh" --seconds 1 --rounds 3 --no-kill

as_root=()
[ "$(id -u)" = 0 ] || as_root=(unshare --map-root-user)
if "${as_root[@]}" unshare --net --pid --fork --mount-proc true 2>/dev/null; then
  "${as_root[@]}" "$root/scripts/bench/bench-tls.sh" --seconds 1 --rounds 1
else
  say "pgo: cannot create a network namespace, so TLS is not trained and may be slower than in the usual build"
fi

cluster_exit=detach_and_end
cluster_start pgo 22000
key=$(realpath "$cluster_dir")/volumes.key
(umask 077 && openssl rand -hex 32 >"$key")
process_stop sdc1
sed -i "1i volume_key_file = \"$key\"" "$cluster_dir/sdc1/config.toml"
cluster_up

nbd_jobs 4 plain
nbd_jobs 1 per-io --token-mode per-io
nbd_jobs 1 encrypted --key-file "$key"

"$pflex" snapshot create plain@before
for rw in randrw randtrim; do
  job $rw 4k 8 --bsrange=512-256k --fsync=32 --time_based --runtime=2 --ioengine=nbd --uri="$(nbd_uri plain)"
done

train_attached_device

arguments=$(library_volume direct 256MiB)
mapfile -t library <<<"$arguments"
block_jobs 4 "${library[@]}"

for operation in writes reads; do
  for clients in 1 256; do
    # Discard the load generator's profile.
    LLVM_PROFILE_FILE=/dev/null "$(dirname "$pflex")/bench-mdm" $operation --system pflex --at "$PFLEX_MDM" --clients $clients --seconds 3
  done
done
