#!/usr/bin/env bash
# Injects one fault after another into a cluster under load and checks that Prometheus fires the matching alerts. No
# alert may fire before its fault, and each must resolve after the repair.
# usage: test-alerts.sh      As root, also tests the alerts that need a slow or full disk or access to server memory.
#
# PflexDeviceLost is covered by test-telemetry.sh, where a disk fails.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/small-disk.sh"
. "$(dirname "$0")/../lib/telemetry-tools.sh"
. "$(dirname "$0")/../lib/scrape.sh"
. "$(dirname "$0")/../lib/offsite.sh"

offset=15000

end() {
  local status=$1
  started_end
  peer_end
  small_disk_end || true
  cluster_end "$status"
}

# fault TEXT ALERT...: announces a fault and the alerts that it must trigger, which must not be firing yet.
fault() {
  local alert; expected=("${@:2}")
  say "alerts: $1"
  for alert in "${expected[@]}"; do
    if raised "$alert"; then die "$alert fired before its fault"; fi
  done
}
raises() {
  local alert
  for alert in "${expected[@]}"; do
    wait_for 60 "the alert $alert" raised "$alert" || die "firing alerts: $(alerts)"
  done
}
# Alerts resolve after the repair, except for these two, which have a five-minute window.
ended() { ! alerts | tr ' ' '\n' | grep -qvx -e '' -e PflexRequestsFail -e PflexWritesSlow; }
mended() {
  wait_for 60 "status --check" "$pflex" status --check || die "the cluster did not recover"
  # PflexGroupsStuck has a two-minute window.
  wait_for 150 "the alerts to resolve" ended || die "alerts still firing: $(alerts)"
}

# Corrupts the first block of file $1 on every disk that stores it. Fails until two disks do.
damage() {
  python3 - "$@" <<'PYTHON'
import mmap, sys
with open(sys.argv[1], "rb") as file:
    block = file.read(4096)
places = []
for path in sys.argv[2:]:
    with open(path, "r+b") as file:
        disk = mmap.mmap(file.fileno(), 0)
    place = disk.rfind(block)
    if place >= 0:
        places.append((disk, place))
if len(places) < 2:
    sys.exit("the block is on %d disks" % len(places))
for disk, place in places:
    disk[place : place + 3] = b"rot"
    disk.flush()
PYTHON
}

# Simulates memory corruption on server $2: changes the first block of file $1 together with its checksum, so that only
# a comparison of replicas detects it. Fails if the server has no replica of the block.
corrupt_copy() {
  "$root/scripts/test/corrupt_copy.py" "$1" "$(process_pid "$2")" "$cluster_dir/$2/device0"
}
corrupt_one_copy() { corrupt_copy "$1" sds2 || corrupt_copy "$1" sds3; }
schedule_fails() { [[ $("$pflex" schedule show "$1") == *failing* ]]; }
scrub_fails() { ! "$pflex" pool scrub default --wait; }

telemetry_tools
cluster_start alerts $offset --device-size 1GiB
trap 'end $?' EXIT
scrape_start 127.0.0.1:$((9090 + offset))
if [ "$(id -u)" = 0 ]; then small_disk_add sds1 || die "sds1 has no second disk"; fi
volume_ready measured 64MiB || die "the volume cannot be opened"
volume_ready precious 8MiB || die "the volume cannot be opened"
"$pflex" settings set scrub.rate_mib_s=0 slow_disk.recovery_ms=30000 >/dev/null

head -c 1M /dev/urandom >"$cluster_dir/noise"
nbdcopy --request-size=1048576 "$cluster_dir/noise" "$(nbd_uri precious)"
# Many low-rate writers, so that a blocked one does not delay the others.
fio --ioengine=nbd --uri="$(nbd_uri measured)" --bs=4k --time_based --runtime=1200 --output=/dev/null --thread \
  --name=load --rw=randwrite --size=64m --numjobs=32 --rate_iops=5 & started+=($!)
wait_for 30 "writes in Prometheus" answers "$scraped" 'rate(pflex_sdc_io_duration_seconds_count{pflex_operation="write"}[20s]) > 0'
if [ -n "$(alerts)" ]; then die "alerts are firing before any fault: $(alerts)"; fi

fault "a block is corrupted on both replicas, a scrub finds it, and an application reads it" \
  PflexDataUnreadable PflexClusterCritical PflexRequestsFail
wait_for 30 "the block on two disks" damage "$cluster_dir/noise" "$cluster_dir"/sds?/device0 ${small_disk:+"$small_disk/device"}
wait_for 30 "a scrub that finds it" scrub_fails
if nbdcopy "$(nbd_uri precious)" "$cluster_dir/read" 2>/dev/null; then die "the corrupted block was readable"; fi
raises
nbdcopy --request-size=1048576 "$cluster_dir/noise" "$(nbd_uri precious)"
"$pflex" pool scrub default --wait >/dev/null
mended

if [ -n "$small_disk" ]; then
  fault "a disk of sds1 becomes slow" PflexWritesSlow PflexDeviceSlow
  small_disk_slow
  raises
  small_disk_quick
  # Under this light load the mark outlasts slow_disk.recovery_ms several times.
  wait_for 400 "the disk to recover" "$pflex" status --check || die "the disk is still marked slow"
fi

fault "sds3 hangs, and the MDMs' failure timeouts are raised" PflexServerUnreached PflexClusterStalled
"$pflex" settings set liveness.silence_ms=60000 liveness.device_stall_ms=60000 health.stale_ms=15000 >/dev/null
hangs=$(process_pid sds3)
kill -STOP "$hangs"
raises
kill -CONT "$hangs"
"$pflex" settings reset liveness.silence_ms liveness.device_stall_ms health.stale_ms >/dev/null
mended

if [ -n "$small_disk" ]; then
  fault "that disk has no space, and then sds2 and sds3 are killed" PflexGroupsStuck PflexGroupsUnavailable
  small_disk_fill
else
  fault "sds2 and sds3 are killed" PflexGroupsUnavailable
fi
process_kill sds2
process_kill sds3
# Full-chunk writes bypass the journal.
fio --ioengine=nbd --uri="$(nbd_uri measured)" --bs=1m --output=/dev/null --name=whole --rw=write --size=64m --iodepth=64 & started+=($!)
raises
if [ -n "$small_disk" ]; then small_disk_empty; fi
process_start sds2
process_start sds3
mended

fault "an application fills the pool" PflexPoolFilling
"$pflex" rebuild policy --spare 50 --pool default >/dev/null # so that it is full sooner
volume_ready heap 4GiB || die "the volume cannot be opened"
fio --ioengine=nbd --uri="$(nbd_uri heap)" --bs=1m --output=/dev/null --name=fill --rw=write --size=4g --iodepth=8 2>/dev/null &&
  die "writes beyond the pool's capacity succeeded"
raises
"$pflex" volume unmap heap sdc1 >/dev/null
"$pflex" volume delete heap --yes >/dev/null
mended

fault "a volume on a schedule reaches its snapshot limit" PflexScheduleFailing
"$pflex" volume create crowded --size 8MiB >/dev/null
for n in $(seq 126); do "$pflex" snapshot create "crowded@n$n" >/dev/null; done
"$pflex" schedule create often --every 1m --keep 1 >/dev/null
"$pflex" schedule assign often crowded >/dev/null
wait_for 90 "the first tick" schedule_fails often
raises
"$pflex" schedule delete often --yes
mended

offsite_start
fault "the peer's worker hangs" PflexPeerUnreachable PflexReplicationBehind
"$pflex" replication set remote --rpo 15s >/dev/null
hangs=$(cat "$cluster_dir/peer/sdc1/pid")
kill -STOP "$hangs"
raises
kill -CONT "$hangs"
"$pflex" replication set remote --rpo 5m >/dev/null
mended

fault "the standby fails over while the primary runs" PflexSplitBrain
peer replication failover remote --yes >/dev/null
raises
peer replication demote remote --discard-changes --yes >/dev/null
mended

fault "a backup's files are emptied and it is verified, and then its target disappears" PflexBackupFailed PflexBackupOverdue
"$pflex" schedule pause minutely >/dev/null
backup=$("$pflex" backup create remote --wait -o json | jq -er .backup)
find "$cluster_dir/backups" -type f -size +64k -exec truncate --size 0 {} +
if "$pflex" backup verify "$backup" --wait >/dev/null 2>&1; then die "the damaged backup was verified"; fi
mv "$cluster_dir/backups" "$cluster_dir/backups.unmounted"
"$pflex" schedule resume minutely >/dev/null
wait_for 180 "two intervals" answers "$scraped" 'pflex_backup_schedule_overdue > 0'
raises
offsite_end
mended

fault "two of three MDMs are killed" PflexNoLeader PflexOnGrace
process_kill mdm1
process_kill mdm2
raises
process_start mdm1
process_start mdm2
mended

# Last, because this alert has a one-hour window.
if [ "$(id -u)" = 0 ]; then
  fault "bad memory changes a block and its checksum on one replica, and a scrub compares the replicas" PflexCopiesDiffer
  volume_ready doomed 8MiB || die "the volume cannot be opened"
  head -c 1M /dev/urandom >"$cluster_dir/noise"
  nbdcopy --request-size=1048576 "$cluster_dir/noise" "$(nbd_uri doomed)"
  wait_for 30 "the block on a disk" corrupt_one_copy "$cluster_dir/noise"
  "$pflex" pool scrub default --wait >/dev/null || true
  raises
fi
say "alerts: each fault triggered its alerts"
