#!/usr/bin/env bash
# Real PowerFlex clients from PyPI against a real cluster. Each story runs twice, the second time while the MDM leader is killed.
# usage: test-powerflex.sh [PART...]   stories: PyPowerFlex 1.14 and 2.0; ansible: the collection 2.6 and 3.0; cinder: its REST client
#                                      (these three by default); quick: PyPowerFlex 2.0 once, for `make test`; load: calls per second
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/pypi.sh"

stories=$root/tests/powerflex
[ $# -gt 0 ] || set -- stories ansible cinder
for part; do [[ $part =~ ^(quick|stories|ansible|cinder|load)$ ]] || die "there is no part '$part'; see the top of $0"; done

# collection ansible==VERSION: extracts only Dell's collection from that package.
collection() {
  [ ! -d "$cache/$1" ] || return 0
  say "test-powerflex: installing dellemc.powerflex from $1"
  pip download --no-deps --ignore-requires-python --dest "$cache/$1.new" "$1"
  python3 -c 'import sys, zipfile
wheel = zipfile.ZipFile(sys.argv[2])
wheel.extractall(sys.argv[1], [name for name in wheel.namelist() if "/dellemc/powerflex/" in name])' "$cache/$1.new" "$cache/$1.new"/*.whl
  rm "$cache/$1.new"/*.whl
  mv "$cache/$1.new" "$cache/$1"
}

# check WHAT COMMAND...: shows the output only if it fails.
check() {
  # Clients start Python for each task and read all trusted certificates for each request; both are kept cheap.
  PYTHONDONTWRITEBYTECODE='' SSL_CERT_FILE=$certificate "${@:2}" >"$cluster_dir/client.log" 2>&1 </dev/null ||
    { tail -n 30 "$cluster_dir/client.log" >&2; die "FAIL $1"; }
  echo "PASS $1"
}

# killing_the_leader WHAT COMMAND...: COMMAND gets the pid of the leader as its last argument, and must kill it.
killing_the_leader() {
  local victim; victim=$(leader)
  check "$1, while the leader is killed" "${@:2}" "$(process_pid "$victim")"
  if process_pid "$victim" >/dev/null; then die "FAIL $1: $victim was not killed"; fi
  process_start "$victim"
  wait_for 60 "$victim to be back" all_members_are_up
}

all_members_are_up() { "$pflex" cluster status -o json | jq -e 'all(.members[]; .state == "up")'; }

story() { PYTHONPATH=$cache/$1 python3 "$stories/with_servers.py" "$pflex" "$cluster_dir" "$port" "${@:2}"; }

# playbook COLLECTION LIBRARY FILE [PID]: PID is killed once the playbook has created its volume.
playbook() {
  # The modules write a log into the directory of the playbook.
  cp "$3" "$cluster_dir/playbook.yml"
  (cd "$cluster_dir" && LC_ALL=C.UTF-8 ANSIBLE_HOME=$cluster_dir/ansible ANSIBLE_COLLECTIONS_PATH=$cache/$1 ANSIBLE_PIPELINING=1 \
    PYTHONPATH=$cache/$ansible_core:$cache/$2 python3 -m ansible playbook playbook.yml \
    -e "gw_port=$port run=${1#*==}") &
  local running=$!
  while [ -n "${4:-}" ] && kill -0 "$running" 2>/dev/null; do
    if "$pflex" volume show av1 >/dev/null 2>&1; then kill -KILL "$4"; break; fi
    sleep 1
  done
  wait "$running"
}

ansible_with() {
  package "$ansible_core"
  collection "$1"
  package "$2"
  check "the playbook, $1" playbook "$@" "$stories/play.yml"
  killing_the_leader "the playbook, $1" playbook "$@" "$stories/play.yml"
  PYTHONPATH=$cache/$ansible_core python3 "$stories/twice.py" "$stories/play.yml" "$stories/more.yml" >"$cluster_dir/twice.yml"
  check "each task a second time without a change, $1" playbook "$@" "$cluster_dir/twice.yml"
}

restart_console() {
  process_stop mgmt1
  sed -i -e "1i powerflex_version = \"$1\"" -e '/^powerflex_version/d' "$cluster_dir/mgmt1/config.toml"
  process_start mgmt1
  wait_for 30 "the console" bash -c ": </dev/tcp/127.0.0.1/$port"
}

# The cluster gets the user and the names that the stories expect.
prepare() {
  "$pflex" up --mgmt --dir "$cluster_dir"
  "$pflex" settings set password.min_length=6
  echo secret | "$pflex" user create admin --role operator --password-stdin
  # Only an admin can create an NVMe host.
  echo secret | "$pflex" user create host-admin --role admin --password-stdin
  "$pflex" domain rename default ad1
  "$pflex" pool rename default ap1
  "$pflex" sds rename sds1 sds0
  "$pflex" sdc rename sdc1 sdc0
  "$pflex" label set device "$("$pflex" device list --sds sds0 -o json | jq '.[0].id')" powerflex.name=d0
}

old_library=PyPowerFlex==1.14.1 new_library=PyPowerFlex==2.0.1 ansible_core=ansible-core==2.19.3 cinder=cinder==29.0.0

# Without a network, pip's retries would take minutes. CI has one.
if [ "$*" = quick ] && [ -z "${CI:-}" ] && ! package $new_library --retries 0; then
  skip "test-powerflex.sh quick" "pip could not install $new_library"
  exit 0
fi

cluster_start powerflex 22300 --device-size 32GiB
port=$((5000 + port_offset))
certificate=$cluster_dir/mgmt1/data/https/server-cert.pem
export no_proxy=127.0.0.1${no_proxy:+,$no_proxy}
prepare >>"$cluster_dir/up.log" 2>&1
wait_for 30 "the certificate of the console" test -e "$certificate"

for part; do
  case $part in
    quick)
      package $new_library
      killing_the_leader "the story, $new_library" story $new_library ;;
    stories)
      for library in $old_library $new_library; do
        package "$library"
        check "the story, $library" story "$library"
        killing_the_leader "the story, $library" story "$library"
      done
      restart_console 4.5
      check "the story at version 4.5, which has other logins" story $new_library
      restart_console 3.6 ;;
    ansible)
      ansible_with ansible==12.0.0 $old_library
      ansible_with ansible==13.0.0 $new_library ;;
    cinder)
      package $cinder
      client=(env "PYTHONPATH=$cache/$cinder" python3 "$stories/openstack.py" "$port" "$certificate")
      check "the REST client of $cinder" "${client[@]}"
      killing_the_leader "the REST client of $cinder" "${client[@]}" ;;
    load)
      before=$(cpu_us) status=0
      python3 "$stories/load.py" "$port" "$certificate" || status=$?
      echo "CPU of the cluster for all these calls: $((($(cpu_us) - before) / 1000)) ms"
      [ "$status" = 0 ] ;;
  esac
done
