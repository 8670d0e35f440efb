#!/usr/bin/env bash
# Measures the console with many volumes and viewers: the first page load, the load that live viewers put on the console
# and the MDM leader, and the delay until the overview shows a server failure. Prints one line per result.
# usage: bench-console.sh [--viewers 200] [--volumes 1000] [--seconds 60]
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

viewers=200 volumes=1000 seconds=60
read_options 'viewers volumes seconds' "$@"
allow_words ''

ulimit -n "$(ulimit -H -n)"
cluster_start console 11700 --mdm 3 --sds 3 --sdc 1
say "bench-console: creating $volumes volumes"
for n in $(seq "$volumes"); do "$pflex" volume create "volume-$n" --size 8MiB -o name >/dev/null; done
# Start the console last, so that its memory use reflects only the final state of the cluster.
link=$("$pflex" up --mgmt --dir "$cluster_dir" -o json 2>/dev/null | jq -er .console) || die "the cluster has no console"
python3 "$(dirname "$0")/console_viewers.py" --link "$link" --viewers "$viewers" --seconds "$seconds" \
  --console "$(process_pid mgmt1)" --leader "$(process_pid "$(leader)")" --victim "$(process_pid sds2)"
