#!/bin/sh
# Licences, origins and known advisories of all dependencies, by deny.toml. Without the advisory database, which is on GitHub, it
# says that advisories were not checked, and ends well: nothing was found wrong.
set -eu
cd "$(dirname "$0")/../.."

if ! cargo deny --version >/dev/null 2>&1; then
	echo "deny: installing cargo-deny, which takes some minutes once"
	cargo install --quiet --locked cargo-deny
fi

cargo deny check licenses bans sources

log=$(mktemp)
trap 'rm -f "$log"' EXIT
if cargo deny check advisories >"$log" 2>&1; then
	cat "$log"
elif grep -q "failed to fetch advisory database" "$log"; then
	echo "deny: the advisory database cannot be had, so ADVISORIES WERE NOT CHECKED"
else
	cat "$log"
	exit 1
fi
