#!/usr/bin/env bash
# Measures a cluster of hundreds of servers on one machine. One side is real, and one process plays the others with all
# the reports that real ones send. Everything runs in network namespaces of its own.
# usage: bench-fleet.sh [OPTION...] [PART...]
#   PART     mdms: three real MDMs; idle, busy, new volumes, a transfer, a killed leader, and a restart of all
#            server: one real server among the played ones, and with one pool among 30; idle, new volumes, and on the grace
#            outage: only real servers, with one device each; all MDMs are killed, and return after 20 s
#            all of them if none is named
#   --servers 500, --devices 12, --clients 1000
#   --pools 1            each with 16,384 PGs, or fewer if its devices need fewer
#   --seconds 30         of each measurement
#   --real-servers 48    of outage
# PFLEX=BINARY names the real processes' build.
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

servers=500 devices=12 clients=1000 pools=1 seconds=30 real_servers=48
read_options 'servers devices clients pools seconds real_servers' "$@"
allow_words 'mdms server outage'
if [ -z "${PFLEX_OWN_NETWORK:-}" ]; then
  PFLEX_OWN_NETWORK=1 exec setpriv --pdeathsig KILL \
    unshare --user --map-root-user --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi
[ ${#words[@]} -gt 0 ] || words=(mdms server outage)
bench=${BENCH_MDM:-$(dirname "$pflex")/bench-mdm}
for program in "$pflex" "$bench"; do [ -x "$program" ] || die "$program is missing: run 'make bench NAME=fleet'"; done
# Each played process has two connections.
ulimit -n "$(ulimit -Hn)"
host=10.99.0.1 server_host=10.99.0.2
ip link set lo up
ip link add fleet type bridge
ip address add $host/24 dev fleet
ip link set fleet up

start_mdms() { local k; for k in 1 2 3; do process_start "mdm$k"; done; }
kill_mdms() { local k; for k in 1 2 3; do process_kill "mdm$k"; done; }
has_leader() { "$pflex" cluster status -o json --timeout 1s | jq -e '.leader > 0'; }
is_healthy() { "$pflex" status -o json --timeout 5s | jq -e '.health == "ok"'; }

# new_quorum: three MDMs without servers, on the address that a real server's namespace reaches.
new_quorum() {
  local k cluster
  new_scratch fleet
  cluster_dir=$scratch
  trap 'cluster_end $?' EXIT
  export XDG_CONFIG_HOME=$cluster_dir/client PFLEX_MDM=$host:8001,$host:8011,$host:8021
  cluster=$(cat /proc/sys/kernel/random/uuid)
  for k in 1 2 3; do
    mkdir "$cluster_dir/mdm$k"
    mdm_config $k "$cluster" "$cluster_dir/mdm$k/data" $host 8001 >"$cluster_dir/mdm$k/config.toml"
    "$pflex" cluster init --config "$cluster_dir/mdm$k/config.toml" >/dev/null 2>&1
  done
  start_mdms
  wait_for 30 "a leader" "$pflex" domain create default --if-not-exists || die "the MDMs did not start"
  "$pflex" settings set grace.length_s=4h >/dev/null
}

# start_fleet SERVERS POOLS ARGUMENT...: sets $fleet to its pid.
start_fleet() {
  local pgs=64
  while [ $pgs -lt 16384 ] && [ $pgs -lt $((16 * $1 * devices / $2)) ]; do pgs=$((2 * pgs)); done
  "$bench" fleet --at "$PFLEX_MDM" --host $host --sds "$1" --pools "$2" --pgs $pgs --devices "$devices" --sdc "$clients" \
    --seconds "$seconds" "${@:3}" >"$cluster_dir/fleet.json" 2>"$cluster_dir/fleet.log" &
  fleet=$!
}
has_asked_or_ended() { grep -qx "$1" "$cluster_dir/fleet.log" || ! kill -0 "$fleet"; }
fleet_failed() { die "the fleet failed: $(tail -n 5 "$cluster_dir/fleet.log")"; }
await_request() {
  wait_for 900 "the fleet" has_asked_or_ended "$1" || true
  grep -qx "$1" "$cluster_dir/fleet.log" || fleet_failed
}
figures() { jq -r "$@" "$cluster_dir/fleet.json"; }

# restart_mdms SECONDS: prints how long the MDMs need for a leader after an outage of that length.
restart_mdms() {
  local begin
  kill_mdms
  sleep "$1"
  begin=$(now_ms)
  start_mdms
  wait_for 240 "a leader" has_leader || die "the MDMs have no leader"
  echo "  after an outage of $1 s, the MDMs have a leader $(($(now_ms) - begin)) ms after their start"
}

part_mdms() {
  local first name pids
  new_quorum
  pids=$(process_pid mdm1),$(process_pid mdm2),$(process_pid mdm3)
  echo "three MDMs; $servers played servers of $devices disks, and $clients clients; pools: $pools"
  start_fleet "$servers" "$pools" --pids "$pids" --changes transfer,kill,restart
  await_request 'the fleet is idle'
  first=$(leader)
  await_request 'kill the leader'
  name=$(leader)
  echo "  the leader has $(awk '/^VmRSS/ { printf "%d", $2 / 1024 }' "/proc/$(process_pid "$name")/status") MiB"
  process_kill "$name"
  sleep 4 # the other two run without it
  process_start "$name"
  await_request 'restart the MDMs'
  restart_mdms 10
  wait "$fleet" || fleet_failed
  # shellcheck disable=SC2016  # variables of jq
  figures --argjson leader $((${first#mdm} - 1)) '"  all registered after \(.arrival_ms) ms, of which a pool took \(.pool_create_ms) ms; findings: \(.findings)",
    (("idle", "busy", "new_volumes") as $phase | .[$phase] |
      "  \($phase): leader \(.percent_of_core[$leader]) % of a core, followers \(.percent_of_core | del(.[$leader]) | join(" and ")) %"
      + (if .same_leader then "" else " (NOT VALID: the leader changed)" end) + "; in \(.seconds) s: \(.counts)"),
    (.new_volumes.latency | "  a new volume takes \(.p50_us / 1000 | round) ms, at most \(.max_us / 1000 | round) ms"),
    (.changes[] | "  \(.how): all heartbeats back after \(.beats_back_ms) ms, all maps after \(.maps_back_ms) ms; "
      + "\(.servers_not_alive) servers down, \(.full_maps) full maps, \(.commands) commands, events \(.events)")'
}

has_devices() { "$pflex" device list -o json | jq -e --argjson count "$devices" 'length == $count'; }

# one_server SERVERS POOLS: the real server has a namespace of its own, which counts its packets.
one_server() {
  local k dir
  new_quorum
  dir=$cluster_dir/sds1
  mkdir "$dir"
  {
    printf 'name = "sds1"\ndata_dir = "%s"\nmdm = ["%s"]\n' "$dir/data" "${PFLEX_MDM//,/\", \"}"
    printf '%s = "%s"\n' data $server_host:9700 control $server_host:9100 management $server_host:9200
    for k in $(seq "$devices"); do printf '[[device]]\npath = "%s"\nsize_bytes = %d\n' "$dir/disk$k" $((1 << 30)); done
  } >"$dir/config.toml"
  "$pflex" sds add sds1 --domain default >/dev/null
  # shellcheck disable=SC2016  # expanded by the inner shell
  unshare --net sh -c 'ip link set lo up; ip link add server type veth peer name "to$$" netns 1
    nsenter --target 1 --net ip link set "to$$" master fleet up; ip address add "$0/24" dev server; ip link set server up
    exec "$@"' $server_host "$pflex" sds --config "$dir/config.toml" >>"$dir/log" 2>&1 &
  echo $! >"$dir/pid"
  disown
  wait_for 120 "the real server" has_devices || die "the real server did not register"
  start_fleet $(($1 - 1)) "$2" --real sds1 --pids "$(process_pid sds1)" --device-bytes $((1 << 30))
  await_request 'stop the MDMs'
  kill_mdms
  wait "$fleet" || fleet_failed
  echo "a real server of $devices disks, among $1 servers and $clients clients; pools: $2"
  # shellcheck disable=SC2016  # variables of jq
  figures '"  it has \(.replicas) replicas",
    (("idle", "new_volumes", "grace") as $phase | .[$phase] |
      "  \($phase): \(.percent_of_core[0]) % of a core; \(.packets_sent) packets sent and \(.packets_received) received a second")'
}

part_server() {
  (one_server "$servers" "$pools")
  [ "$pools" != 1 ] || (one_server 30 1)
}

part_outage() {
  local begin
  cluster_start outage 0 --sds "$real_servers" --device-size 1GiB --timeout 240s
  wait_for 240 "a healthy cluster" is_healthy || die "the cluster did not become healthy"
  echo "$real_servers real servers"
  restart_mdms 20
  begin=$(now_ms)
  wait_for 240 "a healthy cluster" is_healthy || die "the cluster did not recover"
  echo "  and it is healthy $(($(now_ms) - begin)) ms later"
}

for part in "${words[@]}"; do ("part_$part"); done
