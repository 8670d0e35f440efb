# shellcheck shell=bash
# Shared helpers: the repository root, messages and polling. Source this file. Data goes to stdout, messages to stderr.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck disable=SC2034  # read by the scripts that source this file
target_dir=${CARGO_TARGET_DIR:-$root/target}

PATH=$PATH:/usr/sbin:/sbin # mke2fs and e2fsck are not on a regular user's PATH

say() { printf '%s\n' "$*" >&2; }
die() { printf 'error: %s\n' "$*" >&2; exit 1; }
has() { command -v "$1" >/dev/null 2>&1; }

# among WORD LIST
among() { [[ " $2 " == *" $1 "* ]]; }

# interruptible COMMAND...: runs it so that a signal's trap runs at once, and not only when the command has ended. The
# script calls `interrupt` at exit, which ends the command with SIGTERM.
interruptible_pid=''
interruptible() {
  local status=0
  "$@" & interruptible_pid=$!
  wait "$interruptible_pid" || status=$?
  interruptible_pid=''
  return "$status"
}
interrupt() { [ -z "$interruptible_pid" ] || { kill "$interruptible_pid" && wait "$interruptible_pid"; } 2>/dev/null || true; }

# skip TEST REASON: reports a test that cannot run here, like `pflex_testing::skip`. Fails under CI.
skip() {
  [ -z "${CI:-}" ] || die "no test may be skipped under CI: $1: $2"
  say "SKIPPED $1: $2"
  printf '%s\t%s\n' "$1" "$2" >>"${PFLEX_SKIPPED:-/dev/null}"
}

# The median of the numbers on stdin, one per line.
median() { sort -n | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }

# Monotonic time in milliseconds, so that wall clock adjustments do not affect measurements.
now_ms() { local up; read -r up _ </proc/uptime; echo $((10#${up/./} * 10)); }

# wait_for SECONDS WHAT COMMAND...: runs COMMAND until it succeeds; fails with a message after SECONDS.
wait_for() {
  local seconds=$1 what=$2 end; shift 2
  end=$(($(now_ms) + seconds * 1000))
  until "$@" >/dev/null 2>&1; do
    if [ "$(now_ms)" -ge "$end" ]; then say "timed out after $seconds s waiting for: $what"; return 1; fi
    sleep 0.1
  done
}
