#!/usr/bin/env bash
# Creates tests/released/COMMIT.tar.gz: a small stopped cluster of that build, with the data that tests/project/releases.rs expects.
# usage: released-sample.sh BINARY COMMIT PORT_OFFSET
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
[ $# = 3 ] || die "usage: released-sample.sh BINARY COMMIT PORT_OFFSET"
pflex=$1 dir=/tmp/released
mkdir $dir
XDG_CONFIG_HOME=$(mktemp -d)
export XDG_CONFIG_HOME
trap '"$pflex" down --dir $dir &>/dev/null; rm -rf $dir "$XDG_CONFIG_HOME"' EXIT

"$pflex" up --no-mgmt --mdm 1 --sds 2 --device-size 1GiB --port-offset "$3" --dir $dir >/dev/null
qemu-io -f raw -c 'write -P 0x42 1M 3M' -c 'write -P 0x43 2M 4k' "nbd://127.0.0.1:$((8005 + $3))/demo" >/dev/null
# The first release had no users.
if "$pflex" user create --help &>/dev/null; then echo sample-password | "$pflex" user create ada --role operator --password-stdin; fi
# Since 0.2.0. The write after the snapshot makes a second layer.
if [ "$("$pflex" --version | cut -d' ' -f2)" != 0.1.0 ]; then
  "$pflex" snapshot create demo@released
  "$pflex" volume map demo@released sdc1
  qemu-io -f raw -c 'write -P 0x45 3M 4k' "nbd://127.0.0.1:$((8005 + $3))/demo" >/dev/null
fi
"$pflex" down --dir $dir
tar --sparse --hole-detection=raw --sort=name --exclude=log --exclude='LOG*' -czf "$root/tests/released/$2.tar.gz" -C $dir .
