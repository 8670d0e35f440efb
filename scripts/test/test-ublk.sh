#!/usr/bin/env bash
# Tests pflex-ublk against the kernel driver: verified IO, a file system, a server failure, a read-only mapping, a clean
# shutdown and a kill. Requires root and `make ublk`.
# usage: test-ublk.sh [LINUX-IMAGE.deb]      with a kernel, pflex-ublk runs in a virtual machine
# The cluster stays outside that machine: on emulated processors it cannot keep its timeouts.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/library.sh"

kernel=${1:-}
if [ -n "$kernel" ]; then
  [ -n "${IN_NET_NAMESPACE:-}" ] || IN_NET_NAMESPACE=1 exec unshare --net "$0" "$@"
  ip link set lo up
fi

cluster_start ublk 22730 --mdm 1 --device-size 1GiB
shared=$cluster_dir/shared
mkdir "$shared"
config=$(library_client app disk 128MiB)
cp "$config" "$shared/"
"$pflex" volume map disk sdc1 --wait >/dev/null

# The steps cannot signal a process outside their machine, so they ask through a file.
kill_server_on_request() {
  until [ -e "$shared/kill-server" ]; do
    kill -0 $$ 2>/dev/null || return
    sleep 0.2
  done
  process_kill sds1
  touch "$shared/server-killed"
}
kill_server_on_request &

steps=("$root/scripts/test/ublk-steps.sh" "$cluster_dir" "$port_offset")
if [ -n "$kernel" ]; then
  ports=$((8000 + port_offset))-$((9999 + port_offset))
  "$root/scripts/test/with-kernel.sh" --output "$shared" --forward "$ports" "$kernel" "${steps[@]}" /run/output
else
  "${steps[@]}" "$shared"
fi
