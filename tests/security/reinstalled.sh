# shellcheck shell=bash disable=SC2154 # It follows host_namespaces.sh.
# All hosts have one host name, so only the disks know which host is which.
size=(--device-size 512MiB)
for n in 1 2 3; do on $n hostname debian; done
reinstall() { power_off "$1" && await has_stopped "$1" && rm -r "$1/host" "$1/.config"; }
has_stopped() { [ -z "$(on "$1" ss -Hltn)" ]; }
restore() { setup "$1" init --address "10.99.0.$1" --device "$1/disk" --restore; }
io() { on 3 qemu-io -f raw -c "$*" nbd://127.0.0.1:8005/db; }
nodes() { pflex 1 node list -o json | jq -c 'map([.name, .address, .state, .devices])'; }
has_nodes() { [ "$(nodes)" = "$1" ]; }

expect 4 "no --device holds data" restore 1
expect 0 "^password" setup 1 init --address 10.99.0.1 --device 1/disk "${size[@]}"
add() { invite && expect 0 "this host runs" join "$1" --device "$1/disk" "${size[@]}" --no-console; }
add 2
await pflex 1 volume create db --size 16MiB --if-not-exists
# The restore begins on a disk that knows neither host 3 nor the data.
await grep -aq debian-2 2/disk
reinstall 2
await holds 'any(.state != "active")' node list
add 3
pflex 1 volume map db debian-3 --wait --timeout 60s >output
io write -P 7 0 16M >output
await grep -aq debian-3 3/disk
before=$(nodes | jq -c 'map(.[2] = "active")')

expect 4 "server debian.* still runs" restore 2
reinstall 1
reinstall 3
expect 4 "setup init --restore" setup 2 init --address 10.99.0.2 --device 2/disk
for _ in 1 2; do expect 0 "end-recovery" restore 2; done
pflex 2 setup invite --hosts 1 >invitation 2>output
on 4 hostname debian
expect 4 "awaits a host named debian" join 4
expect 4 "still waits for servers" join 4 --name app
for n in 3 1; do
  pflex 2 setup invite --hosts 1 >invitation 2>output
  expect 0 "takes its place" join $n --device $n/disk --no-console
done
await pflex 1 cluster end-recovery
await io read -P 7 0 16M
# The client must not repeat the ids of its former writes, which the servers would take for retries.
io write -P 8 0 16M >output
io read -P 8 0 16M >output
await pflex 1 status --check
await has_nodes "$before"
echo passed
