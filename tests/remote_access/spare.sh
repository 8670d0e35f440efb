# shellcheck shell=bash disable=SC2154 # `pids` is from setup.sh
# add NAME ADDRESS [FLAG...]
add() {
  local token
  token=$(pflex cluster join-token create --role mdm --timeout 60s -o name)
  "$PROGRAM" mdm --join "$token" --data-dir "$1" --address "$2" "${@:3}" >"$1.log" 2>&1 &
  pids[$1]=$!
}
# has COUNT ROLES
has() {
  pflex mdm list -o json |
    jq -e --argjson count "$1" --arg roles "$2" 'map(select(.state == "up" and (.role | test($roles)))) | length == $count'
}
crash() { kill -9 "${pids[$1]}" && { wait "${pids[$1]}" || true; }; }

for host in 2 3 4 5; do ip address add "10.99.0.$host/32" dev lo; done
stop mdm
start mdm
join sds --address 10.99.0.1 --device disk --device-size 1GiB
start sds
await is_active sds
join sdc
start sdc
add second 10.99.0.2
await has 2 'leader|follower'
add third 10.99.0.3
await has 3 'leader|follower'
add spare 10.99.0.4 --spare
await has 1 spare
pflex settings set mdm.replace_after_ms=5000
pflex domain create kept

# The context names only this MDM.
crash mdm
await has 0 spare
await has 3 'leader|follower'

crash second
crash third
# As on the survivor's host.
export PFLEX_MDM=10.99.0.4:8001 PFLEX_TLS=$PWD/spare/tls
for process in sdc sds; do await grep 10.99.0.4 $process/mdms; done
await pflex mdm recover mdm4 --yes
expect 0 kept pflex domain list
add again 10.99.0.5
await has 2 'leader|follower'
# It registers only once it has stopped asking its first peers for admission.
is_registered() { pflex health -o json | jq -e '.[] | select(.name == "mdm4") | .status == "ACTIVE"'; }
await is_registered

# Both are configured only with MDMs that are gone.
for process in sdc spare; do
  stop $process
  echo 0 >$process/tls/renew-at
done
start sdc
"$PROGRAM" mdm --config spare/mdm.toml 2>spare.log &
for process in sdc spare; do await grep 'TLS certificate renewed' $process.log; done
