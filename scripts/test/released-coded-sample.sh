#!/usr/bin/env bash
# Creates tests/released/COMMIT-coded.tar.gz: a small stopped cluster of that build with a 2+1 pool. It has stripes in
# each compression, one in a snapshot's layer, dead blocks and unsealed ones.
# usage: released-coded-sample.sh BINARY COMMIT PORT_OFFSET
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
[ $# = 3 ] || die "usage: released-coded-sample.sh BINARY COMMIT PORT_OFFSET"
pflex=$1 dir=/tmp/released uri=nbd://127.0.0.1:$((8005 + $3))/demo
mkdir $dir
XDG_CONFIG_HOME=$(mktemp -d)
export XDG_CONFIG_HOME
trap '"$pflex" down --dir $dir &>/dev/null; rm -rf $dir "$XDG_CONFIG_HOME"' EXIT

write() { qemu-io -f raw -c "write -P $*" "$uri" >/dev/null; }
has_kib() {
  "$pflex" pool show default -o json | jq -e ".coded_bytes == $1 * 1024 and .unsealed_bytes == $2 * 1024"
}
wait_for_kib() { wait_for 60 "$1 KiB coded and $2 KiB unsealed" has_kib "$@"; }
# restart SEAL_AGE_MS. Afterwards every server knows the pool's compression.
restart() {
  "$pflex" down --dir $dir
  PFLEX_SEAL_AGE_MS=$1 "$pflex" up --dir $dir >/dev/null
}

PFLEX_SEAL_AGE_MS=0 "$pflex" up --no-mgmt --mdm 1 --sds 3 --erasure 2+1 --device-size 1GiB --port-offset "$3" \
  --dir $dir >/dev/null
chunk=0
for compression in lz4 zstd none; do
  "$pflex" pool set-compression default $compression >/dev/null
  restart 0
  write $((0x41 + chunk)) ${chunk}M 512k
  write $((0x51 + chunk)) $((chunk * 1024 + 512))k 512k
  chunk=$((chunk + 1))
  wait_for_kib $((chunk * 1024)) 0
done
restart 3600000
write 0x61 2M 4k
wait_for_kib 3068 4
"$pflex" snapshot create demo@released
"$pflex" volume map demo@released sdc1
write 0x62 1M 1M
write 0x63 0 4k
wait_for_kib 4092 8
"$pflex" down --dir $dir
tar --sparse --hole-detection=raw --sort=name --exclude=log --exclude='LOG*' \
  -czf "$root/tests/released/$2-coded.tar.gz" -C $dir .
