#!/bin/sh
# Checks the licenses, sources and advisories of all dependencies against .deny.toml. If the advisory database on GitHub
# is unreachable, it warns that advisories were not checked and succeeds.
set -eu
cd "$(dirname "$0")/../.."

if ! cargo deny --version >/dev/null 2>&1; then
	echo "deny: installing cargo-deny, which takes a few minutes"
	cargo install --quiet --locked cargo-deny
fi

cargo deny check licenses bans sources

log=$(mktemp)
trap 'rm -f "$log"' EXIT
if cargo deny check advisories >"$log" 2>&1; then
	cat "$log"
elif grep -q "failed to fetch advisory database" "$log"; then
	echo "deny: the advisory database is unreachable, so ADVISORIES WERE NOT CHECKED"
else
	cat "$log"
	exit 1
fi
