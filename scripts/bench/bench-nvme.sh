#!/usr/bin/env bash
# Compares the NVMe/TCP front end with NBD on the same client and volume, and then kills that client.
# usage: bench-nvme.sh [--seconds 0.25] [--rounds 101] [--job TEXT] [--no-kill]      BENCH_NVME: the load generator
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

read_options '' "$@"
nqn=nqn.2014-08.com.example:bench
cluster_start bench-nvme 21000 --sdc 2
gateways=()
for number in 1 2; do
  port=$((4419 + number + port_offset))
  gateways+=("127.0.0.1:$port")
  "$pflex" gateway enable "sdc$number" --address "127.0.0.1:$port" --discovery-port $port >/dev/null
done
"$pflex" host create bench --nqn $nqn --no-auth >/dev/null
"$pflex" volume create bench --size 256MiB >/dev/null
"$pflex" volume map bench bench >/dev/null
"$pflex" volume map bench sdc1 --wait >/dev/null
"${BENCH_NVME:-$(dirname "$pflex")/bench-nvme}" --nbd "127.0.0.1:$((8005 + port_offset))" --volume bench --nqn $nqn \
  --gateways "${gateways[@]}" --kill "$(process_pid sdc1)" "$@"
