# shellcheck shell=bash
# Host N has the address 10.99.0.N and the home directory N. PROGRAM is the binary under test.
# /dev and sysfs are replaced, so that the hosts see only these loop devices, as /dev/sdX with serial number X.
set -euo pipefail
trap '[ $? = 0 ] || { echo "failed at: ${awaited:-$BASH_COMMAND}"; tail -v -n 12 output ./*/host/sds/log; }' EXIT

await() {
  awaited=$*
  until "$@" >output 2>&1; do sleep 0.1; done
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
declare -a hosts
on() { HOME=$PWD/$1 nsenter --net --target "${hosts[$1]}" "${@:2}"; }
pflex() { on "$1" "$PROGRAM" "${@:2}"; }
setup() { pflex "$1" setup "${@:2}" --dir "$1/host"; }
is_apart() { [ "$(readlink "/proc/$1/ns/net")" != "$(readlink /proc/self/ns/net)" ]; }
# listed HOST DISK
listed() { setup "$1" disks -o json | jq -r ".[] | select(.serial == \"$2\") | \"\(.state) \(.sds) \(.detail)\""; }
# device DISK KEY
device() { pflex 1 device list -o json | jq -r ".[] | select(.path | endswith(\"_$1\")) | .$2"; }
is() { [ "$(device "$1" "$2")" = "$3" ]; }
io() { on 1 qemu-io -f raw -c "$1 -P 0x5a 0 16M" nbd://127.0.0.1:8005/db; }

mkdir dev bin smart
mount -t tmpfs none dev
mkdir -p dev/disk/by-id
cp -a /dev/{null,zero,urandom,fd,stdin} dev
mount -t tmpfs none /sys/block
mount -t tmpfs none /sys/dev/block
for disk in a b c d e f g; do
  truncate -s 400M $disk.img
  loop=$(losetup --find --show $disk.img)
  # A detached loop device goes with its last descriptor, however this script ends.
  # shellcheck disable=SC2034
  exec {held}<"$loop"
  losetup --detach "$loop"
  cp -a "$loop" dev/sd$disk
  ln -s ../../sd$disk dev/disk/by-id/ata-Model_$disk
  mkdir -p /sys/block/sd$disk/device
  stat -c %Hr:%Lr "$loop" >/sys/block/sd$disk/dev
  ln -s /sys/block/sd$disk "/sys/dev/block/$(cat /sys/block/sd$disk/dev)"
  echo 819200 >/sys/block/sd$disk/size
  echo "Model   " >/sys/block/sd$disk/device/model
  echo $disk >/sys/block/sd$disk/device/serial
done
mount --bind dev /dev
mount -t tmpfs none /run
# shellcheck disable=SC2016
printf '#!/bin/bash\ncat "%s/smart/${*: -1}"\nexit 8\n' "$PWD" >bin/smartctl
chmod +x bin/smartctl
PATH=$PWD/bin:$PATH
mkdir smart/dev
echo '{"smart_status": {"passed": true}, "endurance_used": {"current_percent": 7}}' >smart/dev/sda
echo '{"smart_status": {"passed": false, "nvme": {"value": 4}}}' >smart/dev/sdb
echo precious >/dev/sdg

ip link add switch up type bridge
for n in 1 2 3; do
  mkdir $n
  unshare --net sleep infinity &
  hosts[n]=$!
  await is_apart $!
  ip link add port$n up master switch type veth peer name eth0 netns $!
  on $n sh -c "ip link set lo up; ip link set eth0 up; ip address add 10.99.0.$n/24 dev eth0"
done

expect 0 "^blank" listed 1 a
expect 0 "^unusable null it holds data" listed 1 g
expect 3 "has no server" setup 1 add-disk /dev/sda
setup 1 init --address 10.99.0.1 --device /dev/sda --name one >output 2>&1
pflex 1 setup invite >invitation 2>output
setup 2 join --device /dev/sdb --name two <invitation >output 2>&1
await pflex 1 volume create db --size 64MiB
pflex 1 volume map db one --wait --timeout 60s >output
io write >output
pflex 1 settings set rebalance.groups_per_device=64 >output 2>&1
expect 0 "^configured one in service" listed 1 a
expect 0 "^unusable two another server has it open" listed 1 b

await is a disk_health ok
await is b disk_health failing
is a model Model
is a serial a
is a wear_percent 7
expect 8 "its disk Model b reports: its reliability is degraded" pflex 1 status --check

# One unfit disk stops the whole command.
cp 2/host/sds/sds.toml before
expect 4 "holds data" setup 2 add-disk /dev/sdc /dev/sdg
expect 4 "refused" setup 2 add-disk /dev/sda
expect 3 "has no device $(device a id)" setup 2 replace-disk "$(device a id)" /dev/sdc --yes
expect 2 "is the disk to be replaced" setup 2 replace-disk /dev/sdb /dev/sdb --yes
expect 4 "last disk" setup 2 remove-disk /dev/sdb --yes
expect 2 "confirm with --yes" setup 2 replace-disk /dev/sdb /dev/sdc
expect 0 "nothing was done" setup 2 replace-disk /dev/sdb /dev/sdc --dry-run
cmp before 2/host/sds/sds.toml
[ "$(head -n 1 /dev/sdg)" = precious ]
expect 0 "^blank" listed 2 c

# The failing disk is replaced, with an interruption during the drain.
old=$(device b id)
pflex 1 rebuild pause --pool default >output 2>&1
# The time limit also ends a run that has not come that far.
is_interrupted() { ! setup 2 replace-disk "$old" /dev/sdc --yes --timeout 1s && is b draining true; }
await is_interrupted
pflex 1 rebuild resume --pool default >output 2>&1
expect 0 "is removed" setup 2 replace-disk "$old" /dev/sdc --yes
expect 0 "is removed" setup 2 replace-disk "$old" /dev/sdc --yes
expect 0 "^unusable null it was removed" listed 2 b
[ "$(grep -e path -e format 2/host/sds/sds.toml)" = 'path = "/dev/disk/by-id/ata-Model_c"' ]
await pflex 1 status --check
await is c serial c
is c disk_health unknown

# A disk grows.
capacity=$(device c capacity_bytes)
expect 0 "enlarge the disk first" setup 2 grow-disk /dev/sdc
truncate -s 500M c.img
losetup --set-capacity /dev/sdc
expect 0 "grow-disk. adds 100 MiB" listed 2 c
expect 2 "is for files" setup 2 grow-disk /dev/sdc --device-size 1GiB
expect 3 "not a disk of server two" setup 2 grow-disk /dev/sda
cp 2/host/sds/sds.toml before
expect 0 "has grown by 100 MiB" setup 2 grow-disk /dev/sdc
cmp before 2/host/sds/sds.toml
is c capacity_bytes $((capacity + (100 << 20)))
expect 0 "in service$" listed 2 c

# The server's only disk has shrunk, so the server exits.
setup 2 stop >output 2>&1
truncate -s 450M c.img
losetup --set-capacity /dev/sdc
expect 4 "has shrunk" setup 2 add-disk /dev/sdc

# The server's only disk is gone. The server stays up, and says so.
old=$(device c id)
pflex 1 sds rename two renamed >output
rm -r /dev/sdc /dev/disk/by-id/ata-Model_c /sys/block/sdc
expect 0 "Model_c of the sds is missing" setup 2 start
is_reported() { pflex 1 status | grep "the disk is missing"; }
await is_reported
expect 4 "the disk is missing" setup 2 add-disk /dev/disk/by-id/ata-Model_c
expect 0 "device $old is removed" setup 2 replace-disk "$old" /dev/sdd --yes
expect 0 "devices" on 2 curl -sfk --noproxy '*' https://10.99.0.2:9200/health
setup 2 start >output 2>&1

# A refused disk is taken out again.
expect 4 "undo it with" setup 2 add-disk /dev/sdb
expect 0 "is removed" setup 2 remove-disk /dev/sdb --yes
expect 3 "pool none" setup 2 add-disk /dev/sde --pool none
expect 0 "in service as device" setup 2 add-disk /dev/sde --pool default
expect 0 "in service as device" setup 2 add-disk /dev/sde
await pflex 1 status --check

# A new host joins with a disk that has left its server.
moved=$(device d uuid)
setup 2 stop >output 2>&1
sed -zi 's|\[\[device\]\]\npath = "[^"]*_d"\n[^[]*||' 2/host/sds/sds.toml
setup 2 start >output 2>&1
expect 0 "^has-device renamed from server renamed of this cluster" listed 1 d
expect 4 "it is device $(device d id) of its cluster" pflex 1 setup wipe-disk /dev/sdd --yes
# A project sees no device, which does not mean that the cluster has none.
pflex 1 project create shop >output 2>&1
key=$(pflex 1 key create shop --role operator --project shop -o name 2>output)
PFLEX_TOKEN=$key expect 5 "only project shop.*unset PFLEX_TOKEN" pflex 1 setup wipe-disk /dev/sdd --yes
PFLEX_TOKEN=$key expect 0 "^has-device null" listed 1 d
expect 4 "another cluster.*init --restore" setup 3 init --address 10.99.0.3 --device /dev/sdd
setup 3 join --device /dev/sdd --name three --no-mdm <invitation >output 2>&1
is d sds three
is d uuid "$moved"
await pflex 1 status --check
io read >output

# Only a device that its cluster has given up is wiped.
expect 4 "it is in use" pflex 1 setup wipe-disk /dev/sda --yes --without-cluster
expect 4 "no pflex device" pflex 1 setup wipe-disk /dev/sdg --yes
expect 6 "cannot be asked.*--without-cluster" pflex 1 setup wipe-disk /dev/sdb --yes --mdm 10.99.0.1:1 --timeout 1s
expect 0 "nothing was done" pflex 1 setup wipe-disk /dev/sdb --dry-run
expect 0 "^unusable null it was removed" listed 2 b
expect 0 "is blank" pflex 1 setup wipe-disk /dev/sdb --yes
expect 0 "^blank" listed 2 b

# A disk fails its writes for a moment, and returns without a restart.
blockdev --setro /dev/sde
io write >output
await is e in_service false
blockdev --setrw /dev/sde
await is e in_service true
await pflex 1 status --check

# A disk gets another name, and a blank one gets the name with which the host was set up.
setup 1 stop >output 2>&1
mv /dev/disk/by-id/{ata,wwn}-Model_a
mv /dev/disk/by-id/ata-Model_{f,a}
setup 1 start >output 2>&1
await is a path /dev/disk/by-id/wwn-Model_a
await pflex 1 status --check
expect 0 "^configured one in service" listed 1 a
expect 0 "^blank" listed 1 f
expect 0 "in service as device" setup 1 add-disk /dev/sdf
expect 0 "^configured one in service" listed 1 a
expect 0 "^configured one in service" listed 1 f
io read >output
echo passed
