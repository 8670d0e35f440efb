#!/usr/bin/env bash
# Measures the cost of encrypting data between hosts. Alternates the data plane modes on one cluster (an MDM, two
# servers and a client) in a private network namespace. Prints medians and ratios.
# usage: bench-tls.sh [--seconds 5] [--rounds 3] [JOB...]   jobs: those of bench.sh
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

seconds=5 rounds=3
read_options 'seconds rounds' "$@"
if [ -z "${PFLEX_OWN_NETWORK:-}" ]; then
  [ "$(id -u)" = 0 ] || die "creating a network namespace requires root"
  PFLEX_OWN_NETWORK=1 exec setpriv --pdeathsig KILL unshare --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi
jobs=("${words[@]}")
[ ${#jobs[@]} -gt 0 ] || jobs=(write4k-qd32 read4k-qd32 write1m-qd4 read1m-qd4)
[ -x "$pflex" ] || die "$pflex is missing: run 'make build'"

mkdir -p "$target_dir/scratch"
dir=$(mktemp -d "$target_dir/scratch/tls.XXXXXX")
status=0
trap 'status=$?; kill $(jobs -p) 2>/dev/null || true; wait; [ $status != 0 ] || rm -rf "$dir"; exit $status' EXIT
export HOME=$dir PFLEX_MDM=10.99.0.1:8001 PFLEX_TLS=$dir/tls
ip link set lo up
for host in 1 2 3; do ip address add "10.99.0.$host/32" dev lo; done

mkdir "$PFLEX_TLS"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=bench \
  -keyout "$dir/ca-key.pem" -out "$PFLEX_TLS/ca-cert.pem" 2>/dev/null
openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=host -keyout "$PFLEX_TLS/server-key.pem" 2>/dev/null |
  openssl x509 -req -CA "$PFLEX_TLS/ca-cert.pem" -CAkey "$dir/ca-key.pem" -CAcreateserial -days 2 \
    -extfile <(echo 'subjectAltName=IP:10.99.0.1,IP:10.99.0.2,IP:10.99.0.3') -out "$PFLEX_TLS/server-cert.pem" 2>/dev/null

common="tls_certificates = \"$PFLEX_TLS\"
mdm = [\"$PFLEX_MDM\"]"
cat >"$dir/mdm1.toml" <<END
tls_certificates = "$PFLEX_TLS"
cluster = "11111111-1111-4111-8111-111111111111"
id = 1
data_dir = "$dir/mdm1"
[[members]]
id = 1
api = "10.99.0.1:8001"
raft = "10.99.0.1:8002"
store = "00000000-0000-4000-8000-000000000001"
END
for host in 1 2; do
  cat >"$dir/sds$host.toml" <<END
$common
name = "sds$host"
data_dir = "$dir/sds$host"
data = "10.99.0.$host:9700"
control = "10.99.0.$host:9100"
management = "10.99.0.$host:9200"
[[device]]
path = "$dir/disk$host"
size_bytes = 4294967296
END
done
printf '%s\ndata_dir = "%s/sdc1"\n' "$common" "$dir" >"$dir/sdc1.toml"

declare -A pids
start() { "$pflex" "${1%%[0-9]*}" --config "$dir/$1.toml" "${@:2}" 2>>"$dir/$1.log" & pids[$1]=$!; }
stop() { kill "${pids[$1]}"; wait "${pids[$1]}" || true; }

"$pflex" cluster init --config "$dir/mdm1.toml" >/dev/null
start mdm1
"$pflex" domain create default --timeout 60s >/dev/null
for sds in sds1 sds2; do "$pflex" sds add "$sds" --domain default >/dev/null; start "$sds"; done
wait_for 60 "both disks" sh -c "'$pflex' device list -o json | jq -e '[.[] | select(.in_service)] | length == 2'"
"$pflex" pool create default --domain default >/dev/null
"$pflex" sdc add sdc1 >/dev/null
start sdc1
"$pflex" volume create bench --size 1GiB >/dev/null
"$pflex" volume map bench sdc1 --wait --timeout 60s >/dev/null

for round in $(seq "$rounds"); do
  for plane in plain tls integrity; do
    say "bench-tls: round $round of $rounds, $plane"
    # Restart all together, because a process that encrypts rejects plaintext peers.
    for process in sdc1 sds1 sds2; do stop "$process"; done
    for process in sds1 sds2 sdc1; do start "$process" --set "data_plane=$plane"; done
    wait_for 60 "the volume" qemu-img info nbd://127.0.0.1:8005/bench
    wait_for 120 "a healthy cluster" "$pflex" status --check
    "$(dirname "$0")/bench.sh" --uri nbd://127.0.0.1:8005/bench --rounds 1 --cached --seconds "$seconds" "${jobs[@]}" |
      awk -v plane="$plane" '$2 == "nbd" && $1 != "fill" { print $1, plane, $3, $6 }' >>"$dir/all"
  done
done

median_of() { awk -v job="$1" -v plane="$2" -v field="$3" '$1 == job && $2 == plane { print $field }' "$dir/all" | median; }
printf '%-13s %-10s %10s %6s %10s\n' job data_plane iops ratio p99_us
for job in "${jobs[@]}"; do
  plain=$(median_of "$job" plain 3)
  for plane in plain tls integrity; do
    iops=$(median_of "$job" "$plane" 3)
    printf '%-13s %-10s %10s %6s %10s\n' "$job" "$plane" "$iops" "$(awk -v a="$iops" -v b="$plain" 'BEGIN { printf "%.2f", a / b }')" \
      "$(median_of "$job" "$plane" 4)"
  done
done

# Mutual TLS with the cluster's key exchange; both ends run on this machine.
printf 'openssl_conf = all\n[all]\nssl_conf = ssl\n[ssl]\nsystem_default = here\n[here]\nGroups = X25519\n' >"$dir/openssl.cnf"
printf 'handshakes per second: '
OPENSSL_CONF=$dir/openssl.cnf openssl s_time -connect 10.99.0.1:9200 -new -time "$seconds" -CAfile "$PFLEX_TLS/ca-cert.pem" \
  -cert "$PFLEX_TLS/server-cert.pem" -key "$PFLEX_TLS/server-key.pem" 2>&1 |
  awk '/real seconds/ { print int($1 / $4) }'
