# shellcheck shell=bash
# Host N has the address 10.99.0.N and the home directory N. PROGRAM is the binary under test.
set -euo pipefail
trap '[ $? = 0 ] || { echo "failed at: ${awaited:-$BASH_COMMAND}"; tail -v -n 8 output ./*/host/*/log; }' EXIT

await() {
  awaited=$*
  # The script must end by itself, before its time limit, to say what it awaited.
  until "$@" >output 2>&1; do
    [ $SECONDS -lt 480 ] || exit 1
    sleep 0.1
  done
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
on() { HOME=$PWD/$1 nsenter --net --uts --target "${hosts[$1]}" "${@:2}"; }
pflex() { on "$1" "$PROGRAM" "${@:2}"; }
setup() { pflex "$1" setup "${@:2}" --dir "$1/host"; }
# join HOST [FLAG...]
join() { setup "$1" join "${@:2}" <invitation; }
# holds FILTER COMMAND...
holds() { pflex 1 "${@:2}" -o json | jq -e "$1"; }
invite() { pflex 1 setup invite --hosts 1 "$@" >invitation 2>output; }
power_off() { for pid in "$1"/host/*/pid; do kill -KILL "$(cat "$pid")"; done; }
name_hosts() { for n in 1 2 3 4; do on $n hostname h$n; done; }
has_roles() { [ "$(pflex 1 mdm list -o json | jq -r 'map(.role | sub("leader|follower"; "voter")) | join(" ")')" = "$1" ]; }
has_devices() { [ "$(pflex 1 device list -o json | jq length)" = "$1" ]; }
is_apart() { [ "$(readlink "/proc/$1/ns/net")" != "$(readlink /proc/self/ns/net)" ]; }

ip link add switch up type bridge
for n in 1 2 3 4; do
  mkdir $n
  unshare --net --uts sleep infinity &
  hosts[n]=$!
  await is_apart $!
  ip link add port$n up master switch type veth peer name eth0 netns $!
  on $n sh -c "ip link set lo up; ip link set eth0 up; ip address add 10.99.0.$n/24 dev eth0"
done
