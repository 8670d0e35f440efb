# shellcheck shell=bash disable=SC2154 # It follows host_namespaces.sh.
size=(--device-size 512MiB)
name_hosts
# The upgrade needs a program that it may replace.
cp "$PROGRAM" program
PROGRAM=$PWD/program
intact() { on 3 qemu-io -f raw -c 'read -P 0x5a 0 4M' nbd://127.0.0.1:8005/db; }

# Racks that join in order give the first one the majority.
expect 0 "^password" setup 1 init --address 10.99.0.1 --device 1/disk "${size[@]}" --name h1 --fault-set rack1
pflex 1 settings set mdm.replace_after_ms=0 >output
invite --fault-set rack1
expect 0 "this host runs" join 2 --device 2/disk "${size[@]}" --name h2
invite --fault-set rack2
expect 0 "3 MDMs vote" join 3 --device 3/disk "${size[@]}" --name h3
await holds '.reasons | map(select(.severity != "info").code) == ["fault-set-needed"]' status
expect 8 "survives: *the loss of one of rack2; not of rack1" pflex 1 status --check
pflex 1 volume create db --size 64MiB >output
pflex 1 volume map db h3 --wait --timeout 60s >output
on 3 qemu-io -f raw -c 'write -P 0x5a 0 4M' nbd://127.0.0.1:8005/db >output
expect 4 "pool default would be left with 1 server or fault set" pflex 1 node set h3 --fault-set rack1

# With one MDM down, another host's server may stop, but not that host.
kill -KILL "$(cat 3/host/mdm/pid)"
await holds '.state == "degraded"' node show h3
expect 0 "warning: .* would end the quorum, because mdm3 is down" pflex 1 sds maintenance enter h2 --wait
pflex 1 sds maintenance exit h2 >output
expect 4 "would end the quorum.*\(mdm3\|MDM 3\)" pflex 1 node maintenance enter h2
expect 0 "mdm is running" setup 3 start

# A witness in a third rack gets one of the first rack's votes.
invite --fault-set rack3
expect 0 "1 is a spare" join 4 --name h4 --witness
pflex 1 settings set mdm.replace_after_ms=1000 >output
await holds '.fault_set == "rack3" and .witness and any(.daemons[]; .role == "follower")' node show h4
await pflex 1 status --check
expect 0 "survives: *the loss of any one fault set, of 3" pflex 1 status
expect 4 "it is a witness" pflex 1 mdm transfer-leader mdm4
pflex 1 mdm transfer-leader mdm3 >output
pflex 1 node set h3 --witness true >output
await holds 'any(.daemons[]; .role == "follower")' node show h3
pflex 1 node set h3 --witness false >output
pflex 1 settings set mdm.replace_after_ms=0 >output

# No MDM is removed at the cost of a turn that was given.
spare=$(pflex 1 mdm list -o json | jq -r '.[] | select(.role == "spare").name')
for node in "$spare" h4; do pflex 1 node maintenance enter "$node" --wait >output 2>&1; done
expect 4 "whose host is in maintenance" pflex 1 mdm remove mdm3 --yes
expect 4 "whose host is in maintenance" pflex 1 mdm replace mdm3 "$spare"
for node in "$spare" h4; do pflex 1 node maintenance exit "$node" >output; done

# All hosts restart at once. Those that are down are checked while they are.
restart() {
  pflex "$1" node maintenance enter "h$1" --wait
  setup "$1" stop
  pflex "$1" status -o json | jq -e '.pgs_unavailable == 0'
  setup "$1" start
  pflex "$1" node maintenance exit "h$1" --wait
}
restarts=()
for n in 1 2 3 4; do
  (trap - EXIT && restart $n) >$n/restart 2>&1 &
  restarts+=($!)
done
for pid in "${restarts[@]}"; do wait "$pid" || { cat ./*/restart && exit 1; }; done
grep -q "^waiting: " ./*/restart
await holds 'map(.state) == ["active", "active", "active", "active"]' node list
await holds 'all(any(.daemons[]; .kind == "mgmt" and .active))' node list
await intact

# A reinstalled host gets its name, its device, its volume and its vote back.
power_off 3
rm -r 3/host 3/.config
await holds '.state == "down"' node show h3
invite
expect 4 "already has a server or client named h1" join 3 --device 3/disk --name h1
expect 0 "takes its place" join 3 --device 3/disk --name h3
await pflex 1 status --check
await intact
await holds '.state == "active" and .fault_set == "rack2" and .devices == 1 and any(.daemons[]; .role == "follower")' node show h3
has_devices 3

# A dead host is removed by one command, but not a host that a pool or a volume needs.
expect 4 "needs devices in service on 2" pflex 1 node remove h3 --yes
pflex 1 volume map db h2 --access ro >output 2>&1
expect 4 "volume db is mapped to it" pflex 1 node remove h2 --yes
holds '.draining | not' sds show h2 >output
pflex 1 volume unmap db h2 >output 2>&1
# It dies in its turn, which keeps its replicas from being rebuilt.
expect 0 "while it is stopped, pool default survives no further failure" pflex 1 node maintenance enter h2 --wait
power_off 2
await holds 'all(.daemons[]; .active | not)' node show h2
expect 0 "would drain node h2" pflex 1 node remove h2 --dry-run
expect 0 "node h2 is removed" pflex 1 node remove h2 --yes
expect 3 "no node with this name" pflex 1 node show h2
await pflex 1 status --check
await intact

# The leader restarts every daemon, also itself, after the command has given up.
starts() { pflex 1 event list --limit 1000 -o json | jq 'map(select(.kind == "node.restart")) | length'; }
ids=$(pflex 1 node list -o json | jq -c 'map(.id)')
expect 4 "install 9.0.0 there" pflex 1 cluster upgrade --to 9.0.0 --yes
expect 8 "the upgrade to 9.0.0 has stopped" pflex 1 status --check
touch program
expect 7 "timed out" pflex 1 cluster upgrade --yes --timeout 2s
await holds 'any(.what | test("upgrade .* has finished"))' event list
[ "$(starts)" = "$(pflex 1 node list -o json | jq '[.[].daemons[]] | length')" ]
holds '.restarts == 0' cluster upgrade --yes >output 2>&1
holds "map(.id) == $ids and all(.id != null)" node list >output
await pflex 1 status --check
await intact
echo passed
