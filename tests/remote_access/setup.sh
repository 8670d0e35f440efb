# shellcheck shell=bash
# Helpers, and a cluster of one MDM at 10.99.0.1. PROGRAM is the binary under test.
set -euo pipefail
ip link set lo up
ip address add 10.99.0.1/32 dev lo

finish() {
  # A background job that is signalled before it has started its program runs this trap too.
  [ $BASHPID = $$ ] || return 0
  [ "$1" = 0 ] || { echo "status $1 at: ${awaited:-$2}" && tail -v -n 10 output ./*.log; } || true
  jobs -p | xargs -r kill 2>/dev/null || true
  wait
}
trap 'finish $? "$BASH_COMMAND"' EXIT

pflex() { "$PROGRAM" "$@"; }
# As a user of another host: no context, and at most the CA certificate.
remote() { HOME=$PWD/remote PFLEX_MDM=10.99.0.1:8001 PFLEX_TLS=${CA-$PWD/ca} pflex "$@"; }
await() {
  awaited=$*
  until "$@" >output 2>&1; do sleep 0.2; done
  awaited=
}
# expect STATUS TEXT COMMAND...
expect() {
  local status=0
  "${@:3}" >output 2>&1 || status=$?
  [ $status = "$1" ] && grep -q -- "$2" output && return
  echo "expected status $1 and '$2', got $status from: ${*:3}"
  exit 1
}
declare -A pids
# start ROLE [FLAG...]
start() {
  "$PROGRAM" "$1" --config "$1/$1.toml" "${@:2}" 2>>"$1.log" &
  pids[$1]=$!
}
stop() { kill "${pids[$1]}" && { wait "${pids[$1]}" || true; }; }
# join ROLE [FLAG...]
join() {
  local token
  token=$(pflex cluster join-token create --role "$1" --timeout 60s -o name)
  pflex "$1" --join "$token" --data-dir "$1" --no-start "${@:2}"
}
is_active() { [[ $(pflex "$1" show "${1}1" -o json) = *ACTIVE* ]]; }

pflex cluster init --address 10.99.0.1 --data-dir mdm -o json >admin.json
mkdir ca remote
cp mdm/tls/ca-cert.pem ca
start mdm --set listen_api=0.0.0.0:8001
await pflex volume list
