# shellcheck shell=bash disable=SC2154 # It follows host_namespaces.sh.
# Host N also has the address 10.99.1.N, on a second switch.
size=(--device-size 512MiB)
name_hosts
ip link add switch1 up type bridge
for n in 1 2 3; do
  ip link add second$n up master switch1 type veth peer name eth1 netns "${hosts[n]}"
  on $n sh -c "ip link set eth1 up; ip address add 10.99.1.$n/24 dev eth1"
done
io() { on 3 qemu-io -f raw -c "$*" nbd://127.0.0.1:8005/db >output 2>&1; }
says() { pflex 1 status -o json | jq -e --arg it "$1" '.reasons | any(.code == "path-avoided" and (.why | contains($it)))'; }
has_no_path_finding() { holds '.reasons | all(.code != "path-avoided" and .code != "networks-differ")' status; }

expect 2 "cannot be the first" setup 1 init --address 10.99.0.1=replication --address 10.99.1.1
expect 2 "10.99.1.2 is not an address of this host" setup 1 init --address 10.99.0.1 --address 10.99.1.2
expect 0 "^password" setup 1 init --address 10.99.0.1 --address 10.99.1.1 --device 1/disk "${size[@]}"
invite
expect 0 "this host runs" join 2 --address 10.99.0.2 --address 10.99.1.2 --device 2/disk "${size[@]}" --no-console
invite
expect 0 "this host runs" join 3 --device 3/disk "${size[@]}" --no-console
await pflex 1 status --check
pflex 1 volume create db --size 16MiB >output
pflex 1 volume map db h3 --wait --timeout 60s >output
io write -P 1 0 16M

# A running host gains a network.
await holds '.reasons | any(.code == "networks-differ" and .object == "sds h3")' status
expect 4 "set-address" join 3 --address 10.99.0.3 --address 10.99.1.3
expect 0 "this host is at 10.99.0.3, 10.99.1.3" setup 3 set-address 10.99.0.3 10.99.1.3
await holds 'map(.networks | length) == [2, 2, 2]' node list
await pflex 1 status --check
await io read -P 1 0 16M

# A cable drops everything, and then large packets.
ip link set second2 nomaster
await says "the paths from 10.99.1.2 to"
io write -P 2 0 16M
ip link set second2 master switch1 mtu 1000
await says "large packets"
io read -P 2 0 16M
ip link set second2 mtu 1500

# The first switch fails, and a host restarts without its first address.
ip link set switch down
io write -P 3 0 16M
await says "3 paths between 10.99.0.1, 10.99.0.2 and 10.99.0.3 are down"
power_off 3
on 3 ip address delete 10.99.0.3/24 dev eth0
expect 0 "sdc is running" setup 3 start
await io read -P 3 0 16M
await holds 'all(.state == "active")' node list
on 3 ip address add 10.99.0.3/24 dev eth0
ip link set switch up
await has_no_path_finding
await pflex 1 status --check

# The first host, with the leader, gets another address and drops its second network. Its MDM keeps its id and vote.
await pflex 1 mdm transfer-leader mdm1
on 1 sh -c "ip address flush dev eth0; ip address add 10.99.0.11/24 dev eth0; ip link set eth1 down"
for _ in 1 2; do expect 0 "this host is at 10.99.0.11" setup 1 set-address 10.99.0.11; done
await holds 'map("\(.name) \(.address) \(.state)") | any(. == "h1 10.99.0.11 active")' node list
await pflex 1 status --check
has_roles "voter voter voter"
power_off 2
await pflex 1 volume create next --size 16MiB --if-not-exists
await io read -P 3 0 16M
echo passed
