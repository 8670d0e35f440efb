# shellcheck shell=bash
# What a new user does first, as a test of each way to install pflex. Source after lib.sh.

# main_job HOME COMMAND...: a quorum, a volume, and a killed leader. COMMAND runs pflex with that home directory.
main_job() {
  local home=$1 pflex=("${@:2}") uri=nbd://127.0.0.1:8005/db began leader
  began=$(now_ms)
  "${pflex[@]}" up --device-size 1GiB
  "${pflex[@]}" volume create db --size 64MiB
  "${pflex[@]}" volume map db sdc1 --wait
  qemu-io -f raw -c 'write -P 7 0 4M' $uri
  leader=$("${pflex[@]}" cluster status -o json | jq .leader)
  kill -KILL "$(cat "$home/.local/share/pflex/local/mdm$leader/pid")"
  "${pflex[@]}" volume create logs --size 64MiB
  [ "$("${pflex[@]}" cluster status -o json | jq .leader)" != "$leader" ] || die "the killed MDM is still the leader"
  qemu-io -f raw -c 'read -P 7 0 4M' $uri
  say "a quorum, a volume and a new leader took $(($(now_ms) - began)) ms"
  "${pflex[@]}" down --wipe --yes
} >/dev/null
