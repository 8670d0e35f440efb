# shellcheck shell=bash
# This script runs as root, so its loopback connections are those of a relay such as `kubectl port-forward`.
relayed() { HOME=$PWD/remote pflex "$@" --mdm 127.0.0.1:8001; }
expect 0 "" relayed user list

stop mdm
start mdm --set listen_api=0.0.0.0:8001 --set trust_loopback=false
await pflex user list
expect 5 "pflex login" relayed user list
await curl -sf http://127.0.0.1:8001/health
expect 0 "logged in" relayed login admin --password-stdin <<<"$(jq -r .password admin.json)"
expect 0 admin relayed user list

# A daemon with the same setting shows its certificate on loopback connections too.
join sdc --address 10.99.0.1
start sdc --set trust_loopback=false --mdm 127.0.0.1:8001
await is_active sdc
