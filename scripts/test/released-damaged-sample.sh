#!/usr/bin/env bash
# Creates tests/released/COMMIT-damaged.tar.gz: a small stopped cluster whose replicas a release up to 0.6.0 has left
# different. The second block of each of the first 16 chunks has ones on sds1 and twos on sds2, up to its own CRC32C.
# usage: released-damaged-sample.sh BINARY COMMIT PORT_OFFSET
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
[ $# = 3 ] || die "usage: released-damaged-sample.sh BINARY COMMIT PORT_OFFSET"
pflex=$1 dir=/tmp/released uri=nbd://127.0.0.1:$((8005 + $3))/demo
mkdir $dir
XDG_CONFIG_HOME=$(mktemp -d)
export XDG_CONFIG_HOME
trap '"$pflex" down --dir $dir &>/dev/null; rm -rf $dir "$XDG_CONFIG_HOME"' EXIT

write() {
  /usr/bin/python3 - "$uri" "$1" <<'PYTHON'
import nbd, sys
data, crc = bytes([int(sys.argv[2])]) * 4092, 0xffffffff
for byte in data:
    crc ^= byte
    for _ in range(8):
        crc = crc >> 1 ^ 0x82f63b78 * (crc & 1)
disk = nbd.NBD()
disk.connect_uri(sys.argv[1])
for chunk in range(16):
    disk.pwrite(data + (crc ^ 0xffffffff).to_bytes(4, "little"), (chunk << 20) + 4096)
disk.shutdown()
PYTHON
}
is_degraded() { "$pflex" status -o json | jq -e '.pgs_degraded == .pgs'; }
has_two_primaries() { "$pflex" volume chunks demo --count 8 -o json | jq -e 'map(.primary) | unique | length == 2'; }

"$pflex" up --no-mgmt --mdm 1 --sds 2 --device-size 1GiB --port-offset "$3" --dir $dir >/dev/null
"$pflex" volume resize demo --size 32MiB --yes >/dev/null
write 1
kill "$(cat $dir/sds1/pid)"
wait_for 60 "sds1 to be out of sync" is_degraded
write 2
"$pflex" up --dir $dir >/dev/null
wait_for 120 "primaries on both servers" has_two_primaries
"$pflex" snapshot create demo@damaged
"$pflex" settings set scrub.interval_s=0
"$pflex" down --dir $dir
tar --sparse --hole-detection=raw --sort=name --exclude=log --exclude='LOG*' \
  -czf "$root/tests/released/$2-damaged.tar.gz" -C $dir .
