#!/usr/bin/env bash
# Starts Docker, and takes the pflex services of compose.yaml through a first start, crashes, and down and up.
# usage: compose.sh IMAGE-ARCHIVE DIRECTORY CGROUP
set -euo pipefail
. "$(dirname "$0")/../../lib/lib.sh"

[ $$ = 1 ] || die "this script would change the machine's mounts; only test-containers.sh may start it"
image=$1 cgroup=$3
cd "$2"
daemons=(mdm1 mdm2 mdm3 sds1 sds2 sds3 sdc1 console)
demo=nbd://127.0.0.1:8005/demo console=https://127.0.0.1:5000
patience=300 # seconds; a longer wait is a hang

compose() { docker-compose --file "$root/compose.yaml" --progress quiet "$@"; }
pflex() { compose exec -T mdm1 pflex "$@"; }
container() { compose ps --all --quiet "$1"; }
state() { docker inspect --format "{{$2}}" "$(container "$1")"; }
has_state() { [ "$(state "$1" "$2")" = "$3" ]; }

start_engine() {
  local directory setting
  unset "${!DOCKER_@}" "${!COMPOSE_@}"
  export DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=$PWD/client
  ip link set lo up
  echo 'nameserver 127.0.0.1' >resolv.conf
  mount --bind resolv.conf /etc/resolv.conf
  for directory in /run /etc/docker; do [ ! -d $directory ] || mount -t tmpfs private $directory; done
  # Docker would raise these for the whole machine, so it is shown plain files instead.
  for setting in root_maxkeys root_maxbytes; do
    echo 25000000 >$setting
    mount --bind $setting /proc/sys/kernel/keys/$setting
  done
  # The containerd that Docker starts by itself would write to /opt.
  printf 'version = 2\ndisabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.grpc.v1.cri"]\n' >containerd.toml
  containerd --config containerd.toml --root "$PWD/containerd" >containerd.log 2>&1 &
  wait_for $patience "containerd" test -S /run/containerd/containerd.sock
  dockerd --host $DOCKER_HOST --containerd /run/containerd/containerd.sock --data-root "$PWD/docker" --dns 127.0.0.1 \
    --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "$cgroup" >dockerd.log 2>&1 &
  wait_for $patience "Docker" docker info
  docker load --quiet --input "$image" >&2
}

is_whole() { pflex status --check | grep '3 of 3 members'; }

await_health() {
  local name
  for name in "${daemons[@]}"; do
    wait_for $patience "the health check of $name" has_state "$name" .State.Health.Status healthy
  done
  wait_for $patience "a healthy cluster" is_whole
}

up() {
  compose up --detach "${daemons[@]}" populate
  wait_for $patience "populate to exit" has_state populate .State.Status exited
  has_state populate .State.ExitCode 0 || die "populate failed"
  await_health
}

write_demo() {
  head -c 32M /dev/urandom >written
  timeout $patience nbdcopy --flush written $demo
}

verify_demo() {
  timeout $patience qemu-img dd -f raw bs=1M count=32 if=$demo of=read
  cmp written read
}

# The certificate is not verified, as in a user's browser.
browse() { curl -fsSk --noproxy '*' --cookie cookies --cookie-jar cookies "$@"; }
lists_demo() { browse $console/volumes | grep demo; }

verify_console() {
  local password
  rm -f cookies
  password=$(compose exec -T mdm1 cat /var/lib/pflex/admin.txt | grep -oE '\w{4}(-\w{4}){5}')
  browse --header "Origin: $console" --data "user=admin&password=$password" $console/login
  wait_for $patience "the console to list demo" lists_demo
}

save_logs() {
  compose logs --no-color --timestamps >containers.log 2>&1 || true
  compose ps --all >&2 || true
  pflex status >&2 || true
}

start_engine
trap '[ $? = 0 ] || save_logs' EXIT

say "containers: first start"
up
for name in "${daemons[@]}" populate; do
  has_state "$name" .RestartCount 0 || die "$name failed at its first start"
done
pflex cluster status -o json | jq -e 'all(.members[]; .address == "mdm\(.id):8001")' >/dev/null ||
  die "the MDMs are not numbered like their containers"
write_demo
verify_demo
verify_console

say "containers: the MDM leader, a server and the client crash, and Docker restarts them"
leader=$(pflex cluster status -o json | jq -er .leader)
crashing=("mdm$leader" sds1 sdc1)
for name in "${crashing[@]}"; do kill -KILL "$(state "$name" .State.Pid)"; done
for name in "${crashing[@]}"; do wait_for $patience "$name to restart" has_state "$name" .RestartCount 1; done
await_health
verify_demo

say "containers: IO continues without a server, which returns in a new container"
compose kill sds2
compose rm --force sds2 >/dev/null
verify_demo
write_demo
up
verify_demo

say "containers: down and up"
compose stop
for name in "${daemons[@]}"; do has_state "$name" .State.ExitCode 0 || die "$name did not stop in good order"; done
compose down
up
verify_demo
verify_console

compose down --volumes
[ -z "$(docker volume ls --quiet)" ] || die "down --volumes left a volume"
say "containers: PASS"
