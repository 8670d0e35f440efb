#!/usr/bin/env bash
# Cinder's PowerFlex NVMe driver and os-brick from PyPI, in a virtual machine under Linux 6.12, against a real cluster.
# usage: run.sh [--seed N]      PFLEX=BINARY replaces the release build, and KERNEL=LINUX-IMAGE.deb the kernel
set -euo pipefail
. "$(dirname "$0")/../../lib/lib.sh"
. "$(dirname "$0")/../../lib/pypi.sh"

cinder=cinder==29.0.0 os_brick=os-brick==7.3.0
kernel=${KERNEL:-${XDG_CACHE_HOME:-$HOME/.cache}/pflex/kernels/linux-6.12.deb}
[ "$(id -u)" = 0 ] || die "this test needs root"

package $cinder
# It precedes whichever version Cinder's requirements have selected.
package $os_brick --no-deps
# The guest cannot write here, and compiling under emulation takes minutes.
python3 -m compileall -q -x '/(cinder|os_brick)/tests/' "$cache/$os_brick" "$cache/$cinder"

say "test-openstack: $cinder and $os_brick"
export PYTHONPATH=$cache/$os_brick:$cache/$cinder:$root/scripts/labs
# The namespace has only a loopback, so the guest can reach the test's cluster and nothing else.
exec unshare --net python3 -B "$root/scripts/labs/openstack/main.py" --kernel "$kernel" "$@"
