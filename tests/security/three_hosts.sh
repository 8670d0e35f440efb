# shellcheck shell=bash disable=SC2154 # It follows host_namespaces.sh.
size=(--device-size 512MiB)

expect 2 "not an address of this host" setup 1 init --address 10.99.0.11 --device 1/disk "${size[@]}"
# As if an earlier run had been killed between creating the store and naming its configuration.
pflex 1 cluster init --for-service --address 10.99.0.1 --data-dir 1/host/mdm >output 2>&1
mv 1/host/mdm/mdm.toml{,.unfinished}
expect 0 "^password" setup 1 init --address 10.99.0.1 --device 1/disk "${size[@]}" --name first
pflex 1 setup invite >invitation

# None of these mistakes spends the invitation, which is needed in full afterwards.
on 2 ip address add 10.98.0.2/32 dev lo
echo precious >2/file
expect 2 "not an address of this host" join 2 --address 10.99.0.22
expect 6 "cannot connect to 10.98.0.2:8003" join 2 --address 10.98.0.2
expect 3 "2/mistyped/disk" join 2 --device 2/mistyped/disk
expect 4 "exists already" join 2 --device 2/file
expect 2 "named twice" join 2 --device 2/disk --device 2/../2/disk "${size[@]}"
expect 4 "already has a server or client named first" join 2 --name first
expect 2 "a name has" join 2 --name "a b"
nsenter --net --target "${hosts[2]}" python3 -c '
import signal, socket
held = socket.create_server(("10.99.0.2", 8002))
open("listening", "w")
signal.pause()' &
await test -e listening
expect 4 "10.99.0.2:8002, which is taken by python3" join 2
kill $!
wait $! || true
[ "$(cat 2/file)" = precious ]

# A second voter would only add a way to lose the quorum. The forgotten disk is added by running the command again.
expect 0 "1 MDM votes, and 1 is a spare" join 2
join 2 --device 2/disk "${size[@]}" &
expect 0 "3 MDMs vote" join 3 --device 3/disk "${size[@]}"
wait $!
for n in 1 2 3; do await pflex $n status --check; done
pflex 2 volume create db --size 64MiB >output
pflex 3 volume map db first --wait --timeout 60s >output
on 1 qemu-io -f raw -c 'write -P 0x5a 0 4M' nbd://127.0.0.1:8005/db >output
expect 0 200 on 1 curl -sk --noproxy '*' -o /dev/null -w '%{http_code}' https://127.0.0.1:5000/health
await pflex 1 alert list
if grep -rlF "$(cut -d. -f1 invitation)" ./*/host ./*/.config; then echo "these files have the secret" && exit 1; fi

# A repeated command applies a flag or refuses it.
expect 4 "address 10.98.0.2 cannot be applied" join 2 --address 10.98.0.2
expect 4 "name other cannot be applied" join 2 --name other
expect 4 "device-size 1 GiB for 2/disk cannot be applied" join 2 --device 2/disk --device-size 1GiB
expect 4 "already joined" setup 2 init --address 10.99.0.2
expect 0 "the server keeps" join 2 --device 2/second "${size[@]}"
await has_devices 4
expect 0 "warning: --address 10.98.0.2 is ignored" \
  pflex 2 sdc --join - --data-dir 2/host/sdc --address 10.98.0.2 --no-start

expect 5 "used up" join 4
pflex 2 setup invite --ttl 1s >invitation
has_expired() { pflex 1 cluster join-token list -o json | jq -e 'map(select(.used_by == "")) | all(.valid_ms == 0)'; }
await has_expired
expect 5 "invitation has expired" join 4
pflex 2 setup invite -o json >revoked
jq -r .invitation revoked >invitation
pflex 1 cluster join-token delete "$(jq .id revoked)" --yes
has_expired >output
expect 5 "does not know" join 4

# A daemon that joins by itself keeps its token after a typo too.
pflex 3 setup invite --hosts 1 >invitation
expect 2 "not an address of this host" pflex 4 mdm --join file:invitation --data-dir 4/typo --address 10.99.0.44
expect 0 "3 MDMs vote, and 1 is a spare" join 4
has_roles "voter voter voter spare"

# All hosts restart, one after the other: the first has no quorum yet.
for n in 4 3 2 1; do expect 0 "mdm stopped" setup $n stop; done
for n in 2 3; do expect 0 "sdc is running" setup $n start; done
# The first host finds the others although its own MDM is down, and no command has cached their addresses.
rm -f 1/.config/pflex/members.toml
await pflex 1 volume show db
expect 0 "sdc is running" setup 1 start
await on 1 qemu-io -f raw -c 'read -P 0x5a 0 4M' nbd://127.0.0.1:8005/db
echo passed
