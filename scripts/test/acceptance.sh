#!/usr/bin/env bash
# Runs each nemesis `acceptance-CHECK` in a chaos run of its own, and prints one PASS or FAIL line per check.
# usage: acceptance.sh [--seconds 60] [--kill-at 20] [CHECK...]      default: all but postgres
# docs/reference/testing.md describes the checks. CHAOS=BINARY skips the build of the driver.
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"

seconds=60 kill_at=20 checks=()
while [ $# -gt 0 ]; do
  case $1 in
    --seconds) seconds=$2; shift 2 ;;
    --kill-at) kill_at=$2; shift 2 ;;
    leader | sds | freeze | device | groups | quorum | tail | outage | crash | full | restarts | self-test | postgres) checks+=("$1"); shift ;;
    *) die "unknown argument $1 (see the usage in scripts/test/acceptance.sh)" ;;
  esac
done
[ ${#checks[@]} -gt 0 ] || checks=(leader sds freeze device groups quorum tail outage crash full restarts)
[ "$kill_at" -lt "$seconds" ] || die "--kill-at $kill_at is not before --seconds $seconds"

if [ -z "${CHAOS:-}" ]; then
  profile=${PROFILE:-release}
  (cd "$root" && cargo build --locked --profile "$profile" --package pflex --package pflex-jepsen --bin chaos)
  CHAOS=$target_dir/${profile/#dev/debug}/chaos
fi
mkdir -p "$target_dir/scratch"
trap 'exit 130' INT
failed=0
for check in "${checks[@]}"; do
  flags=(--nemesis "acceptance-$check" --time "$seconds" --fault-at "$kill_at")
  case $check in
    self-test) flags=(--nemesis acceptance-crash --time 30 --fault-at 0) ;; # it ends with a planted loss
    postgres) "$root/scripts/build/setup.sh" postgres ;;
  esac
  dir=$(mktemp -d "$target_dir/scratch/acceptance-$check.XXXXXX")
  if output=$("$CHAOS" --pflex "${PFLEX:-$target_dir/release/pflex}" --dir "$dir" "${flags[@]}" 2>&1); then
    printf 'PASS %-9s %s\n' "$check" "$(jq -r '[.expectations[][0] | sub("[^ ]* "; "")] | join("; ")' "$dir/verdict.json")"
    rm -rf "$dir"
  else
    say "$output"
    printf 'FAIL %-9s %s\n' "$check" "see $dir"
    failed=$((failed + 1))
  fi
done
echo "$((${#checks[@]} - failed)) passed, $failed failed"
[ "$failed" = 0 ]
