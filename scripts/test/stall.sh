#!/usr/bin/env bash
# Runs a test and freezes its process a few times at random moments, as a busy host does. A test that fails then depends on timing.
# usage: stall.sh TEST [ARGUMENTS]     STALL_SECONDS sets the length of a stall.
set -euo pipefail

"$@" &
test_pid=$!
(
  # Increasing gaps cover both short and long tests.
  for longest_gap_ms in 20 40 100 300 1000 3000 3000 10000; do
    sleep "$((RANDOM % longest_gap_ms))e-3"
    kill -STOP "$test_pid"
    sleep "${STALL_SECONDS:-0.7}"
    kill -CONT "$test_pid"
  done
) >/dev/null 2>&1 &
# Only running jobs: a long test outlasts its staller, whose pid may by then belong to another process.
trap 'kill $(jobs -pr) 2>/dev/null || true' EXIT
wait "$test_pid"
