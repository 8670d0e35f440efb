# shellcheck shell=bash
# A test run of several steps that continues after a failure, and ends with one line of totals.
# Source this file, without `set -e`.

passed=0 failures=() messages=''
trap 'exit 130' INT

# step NAME COMMAND...: counts as one test. Returns whether COMMAND succeeded.
step() {
  echo "test: $1"
  if "${@:2}"; then passed=$((passed + 1)); else step_failed "$1"; fi
}

step_failed() {
  failures+=("$1")
  return 1
}

# suite NAME REPORT COMMAND...: counts the tests in REPORT, the JUnit file that COMMAND writes.
suite() {
  local status=0 before=${#failures[@]} verdict test
  echo "test: $1"
  rm -f "$2"
  "${@:3}" || status=$?
  [ -s "$2" ] || { step_failed "$1"; return; }
  while read -r verdict test; do
    if [ "$verdict" = ok ]; then passed=$((passed + 1)); else step_failed "$test"; fi
  done < <(awk -F '"' '
    /^ *<testcase / { test = $4 " " $2; verdict[test] = "ok" }
    /^ *<(failure|error)[ >\/]/ { verdict[test] = "failed" }
    END { for (test in verdict) print verdict[test], test }' "$2" | sort)
  messages+=$(failure_messages "$2")
  [ "$status" = 0 ] || [ ${#failures[@]} != "$before" ] || step_failed "$1"
}

# The start of each failure's message in a JUnit file. The runner has printed it, but thousands of lines earlier.
failure_messages() {
  awk '
    /^ *<(failure|error)[ >]/ { left = 6 }
    left-- > 0 { line = $0; gsub(/<[^>]*>/, "", line); print substr(line, 1, 1000) }
    /<\/(failure|error)>|<(failure|error)[^>]*\/>/ { left = 0 }' "$1" |
    sed "s/&quot;/\"/g; s/&apos;/'/g; s/&lt;/</g; s/&gt;/>/g; s/&amp;/\\&/g"
}

# Names the skipped tests, which $PFLEX_SKIPPED has, and the failed ones. Fails if there was a failure.
totals() {
  local skipped
  # A test that skips a part can still fail.
  skipped=$(cut -f 1 "$PFLEX_SKIPPED" | sort -u | grep -cvxFf <(printf '%s\n' "${failures[@]}"))
  [ -z "$messages" ] || printf '%s\n' "$messages"
  sort -u "$PFLEX_SKIPPED" | sed 's/^/SKIPPED /; s/\t/: /'
  [ ${#failures[@]} = 0 ] || printf 'FAILED %s\n' "${failures[@]}"
  echo "test: $((passed - skipped)) passed, ${#failures[@]} failed, $skipped skipped"
  [ ${#failures[@]} = 0 ]
}
