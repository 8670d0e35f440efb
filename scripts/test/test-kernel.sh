#!/usr/bin/env bash
# Runs the scenario of test-attach.py in virtual machines: the nbd driver on Linux 6.1, and ublk on Linux 6.12.
# The driver `nvme` runs test-nvme.py on Linux 6.12. If it is the only driver, that script gets the arguments.
# usage: test-kernel.sh [DRIVER...] [ARGUMENTS OF test-attach.py...]      KERNEL=LINUX-IMAGE.deb replaces both kernels
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

drivers=() arguments=()
for argument; do
  case $argument in
    nbd | ublk | fuse | nvme) drivers+=("$argument") ;;
    -h | --help) exec "$root/scripts/labs/test-attach.py" --help ;;
    *) arguments+=("$argument") ;;
  esac
done
[ ${#drivers[@]} -gt 0 ] || drivers=(nbd ublk nvme)
[ "$(id -u)" = 0 ] || die "this test needs root"

failed=()
for driver in "${drivers[@]}"; do
  series=6.12
  [ "$driver" != nbd ] || series=6.1
  kernel=${KERNEL:-${XDG_CACHE_HOME:-$HOME/.cache}/pflex/kernels/linux-$series.deb}
  status=0 test=(test-attach.py "$driver" "${arguments[@]}")
  [ "$driver" != nvme ] || test=(test-nvme.py)
  [ "${drivers[*]}" != nvme ] || test+=("${arguments[@]}")
  # The namespace has only a loopback, so the guest can reach the test's cluster and nothing else.
  unshare --net "$root/scripts/labs/${test[0]}" --kernel "$kernel" "${test[@]:1}" || status=$?
  case $status in 0) ;; 1) failed+=("$driver") ;; *) exit "$status" ;; esac
done
[ ${#failed[@]} = 0 ] || die "the test failed with: ${failed[*]}"
