#!/usr/bin/env bash
# Compares the MDMs with three etcd members on the same disk, both with durable writes: writes and linearizable reads
# with 1, 64 and 256 clients, and the write gap when the leader is killed or shut down. Then, for pflex only: 100,000
# volumes in 1,000 pools.
# usage: bench-mdm.sh [OPTION...] [PART...]
#   PART     load, failover, frozen, shutdown, fill; all of them if none is named
#            writes: only the writes of load, and the empty calls that show what gRPC alone allows
#            elections: counts the elections under writes while busy loops occupy every core
#            churn: the memory of one MDM while snapshots are created and deleted
#            scale: each process's processor time, idle and for operations on one object, at 1,000 volumes and at
#            --volumes; fails if the idle leader needs 5 % of a core, a cost triples, or there is an election
#            table: failover, frozen and elections, which are the rows of the failover table
#   --seconds 8, --rounds 1     of load, in which the systems take turns; it prints medians
#   --kills 50, --freezes 10, --shutdowns 10
#   --attempt-ms MS             of failover and frozen: the same timeout per attempt for both systems' clients
#   --minutes 30, --hogs N      of elections; two busy loops per core by default
#   --volumes 100000, --pools 1000                  of fill
#   --schedules 100, --scheduled 1                  of scale: backup schedules, and the volumes on each
#   --operations 400000         of churn
#   --no-etcd                   measures only pflex
# PFLEX=BINARY names the MDMs' build. The clients are those of the benchmark program, BENCH_MDM.
# Compare only results of the same run: machines are shared and noisy.
set -euo pipefail
. "$(dirname "$0")/../lib/bench.sh"

bench=${BENCH_MDM:-$(dirname "$pflex")/bench-mdm}
[ -n "${BENCH_MDM:-}" ] || [ -x "$bench" ] || bench=$target_dir/release/bench-mdm
seconds=8 rounds=1 kills=50 freezes=10 shutdowns=10 minutes=30 hogs=$((2 * $(nproc))) attempt_ms=''
volumes=100000 pools=1000 operations=400000 schedules=100 scheduled=1 systems='pflex etcd' parts=()
read_options 'seconds rounds kills freezes shutdowns attempt_ms minutes hogs volumes pools operations schedules scheduled' "$@"
allow_words '--no-etcd table load writes failover frozen shutdown fill elections churn scale'
for word in "${words[@]}"; do
  case $word in
    --no-etcd) systems=pflex ;;
    table) parts+=(failover frozen elections) ;;
    *) parts+=("$word") ;;
  esac
done
[ ${#parts[@]} -gt 0 ] || parts=(load failover frozen shutdown fill)
[ "${parts[*]}" != scale ] || systems=pflex
for program in "$pflex" "$bench"; do [ -x "$program" ] || die "$program is missing: run 'make bench NAME=mdm'"; done
[ "$systems" = pflex ] || has etcd || die "etcd is missing: 'make setup' installs etcd-server and etcd-client; or --no-etcd"

ulimit -n "$(ulimit -Hn)"
new_scratch bench-mdm
base=21000
declare -A pids=()

# stop_own PART: stops the cluster of a part that has its own.
stop_own() { [ ! -d "$scratch/$1" ] || "$pflex" down --dir "$scratch/$1" >/dev/null 2>&1 || true; }
finish() {
  local status=$1 name
  trap - EXIT
  for name in "${!pids[@]}"; do kill -KILL "${pids[$name]}" 2>/dev/null || true; done
  wait 2>/dev/null || true
  stop_own churn
  stop_own scale
  if [ "$status" = 0 ]; then rm -rf "$scratch"; else say "logs and data are in $scratch"; fi
  exit "$status"
}
trap 'finish $?' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# ---- the two systems: SYSTEM_start K, SYSTEM_leader (prints K), both with members 1 to 3 -----------------------------

client_port() { if [ "$1" = pflex ]; then echo $((base + 10 * $2)); else echo $((base + 500 + 10 * $2)); fi; }
peer_port() { echo $(($(client_port "$1" "$2") + 1)); }
at() { local k list=''; for k in 1 2 3; do list+=127.0.0.1:$(client_port "$1" "$k"),; done; echo "${list%,}"; }
export PFLEX_MDM; PFLEX_MDM=$(at pflex)
export XDG_CONFIG_HOME=$scratch/client

start() {
  local system=$1 k=$2; shift 2
  "${system}_command" "$k" >>"$scratch/$system$k.log" 2>&1 &
  pids[$system$k]=$!
}
kill_member() { kill -KILL "${pids[$1$2]}"; wait "${pids[$1$2]}" 2>/dev/null || true; }

pflex_command() { exec "$pflex" mdm --config "$scratch/pflex$1.toml"; }
pflex_configs() {
  local k cluster
  cluster=$(cat /proc/sys/kernel/random/uuid)
  for k in 1 2 3; do mdm_config "$k" "$cluster" "$scratch/pflex$k" 127.0.0.1 $((base + 10)) >"$scratch/pflex$k.toml"; done
}
pflex_leader() { "$pflex" cluster status -o json --timeout 5s | jq -er '.leader | select(. > 0)'; }
pflex_whole() { "$pflex" cluster status -o json --timeout 5s | jq -e '[.members[] | select(.state == "up" and .lag < 10)] | length == 3'; }
pflex_term() { "$pflex" cluster status -o json --timeout 30s | jq -e .term; }
# pflex_has K REVISION: that member has applied the revision.
pflex_has() { "$pflex" --mdm "127.0.0.1:$(client_port pflex "$1")" cluster status --stale -o json --timeout 2s | jq -e ".revision >= $2"; }
pflex_ready() { pflex_leader && "$pflex" domain create default --if-not-exists && "$pflex" pool create default --domain default --if-not-exists; }

etcd_command() {
  local k=$1 m cluster=''
  for m in 1 2 3; do cluster+=m$m=http://127.0.0.1:$(peer_port etcd $m),; done
  exec etcd --name "m$k" --data-dir "$scratch/etcd$k" --initial-cluster "${cluster%,}" --log-level error \
    --listen-client-urls "http://127.0.0.1:$(client_port etcd "$k")" --advertise-client-urls "http://127.0.0.1:$(client_port etcd "$k")" \
    --listen-peer-urls "http://127.0.0.1:$(peer_port etcd "$k")" --initial-advertise-peer-urls "http://127.0.0.1:$(peer_port etcd "$k")"
}
etcd_status() { ETCDCTL_API=3 etcdctl --endpoints "$(at etcd)" endpoint status -w json 2>/dev/null; }
etcd_leader() { etcd_status | jq -er '[to_entries[] | select(.value.Status.leader == .value.Status.header.member_id)][0].value.Endpoint' | member_of etcd; }
etcd_term() { etcd_status | jq -e '[.[].Status.raftTerm] | max'; }
etcd_whole() { [ "$(etcd_status | jq length)" = 3 ] && ETCDCTL_API=3 etcdctl --endpoints "$(at etcd)" endpoint health >/dev/null 2>&1; }
etcd_ready() { etcd_whole; }
member_of() { local endpoint k; read -r endpoint; for k in 1 2 3; do [ "${endpoint##*:}" != "$(client_port "$1" $k)" ] || echo $k; done; }

start_all() {
  local system=$1 k
  [ "$system" = etcd ] || pflex_configs
  for k in 1 2 3; do
    [ "$system" = etcd ] || "$pflex" cluster init --config "$scratch/pflex$k.toml" >/dev/null 2>&1
    start "$system" $k
  done
  wait_for 30 "$system to serve" "${system}_ready" || die "$system did not start"
  [ "$system" = etcd ] || start_servers
}
# Three played servers, so that volumes can be placed.
start_servers() {
  : >"$scratch/fleet.log"
  "$bench" fleet --at "$PFLEX_MDM" --sds 3 --devices 1 --sdc 0 --pgs 64 --seconds 86400 >/dev/null 2>>"$scratch/fleet.log" &
  pids[fleet]=$!
  wait_for 30 "three storage servers" grep -q 'registered in' "$scratch/fleet.log" || die "the played storage servers did not register"
}
stop_all() {
  local name
  for name in "${!pids[@]}"; do
    case $name in "$1"* | fleet) kill -KILL "${pids[$name]}" 2>/dev/null || true; wait "${pids[$name]}" 2>/dev/null || true; unset "pids[$name]" ;; esac
  done
  rm -rf "$scratch/$1"[123]
}

# ---- the parts ----------------------------------------------------------------------------------------------------------

row() { printf '%-8s %8s %7s %10s %9s %9s %9s %7s\n' "$@"; }
field() { jq -r "$1" <<<"$2"; }
# Prints the ratio of pflex to the peer, or "-" in pflex's own row.
ratio() { awk -v a="$1" -v b="$2" 'BEGIN { if (a != "" && b > 0) printf "%.2f", a / b; else printf "-" }'; }

part_load() { compare writes reads; }
part_writes() { compare writes; }

# compare KIND...
compare() {
  local kind clients
  row job clients system 'per_s' p50_us p99_us max_us ratio
  for kind in "$@"; do
    for clients in 1 64 256; do compare_one "$kind" "$clients"; done
  done
}

# compare_one KIND CLIENTS: each ratio is the first row's rate divided by that row's.
compare_one() {
  local kind=$1 clients=$2 turns=() turn system key figures ours=''
  for system in $systems; do turns+=("$kind.$system"); done
  [ "$kind $clients" != 'writes 256' ] || turns+=(empty.pflex)
  for _ in $(seq "$rounds"); do
    for turn in "${turns[@]}"; do
      system=${turn#*.}
      "$bench" "${turn%.*}" --system "$system" --at "$(at "$system")" --clients "$clients" --seconds "$seconds" >>"$scratch/$turn"
    done
  done
  for turn in "${turns[@]}"; do
    mapfile -t figures < <(for key in per_second p50_us p99_us max_us; do jq ".$key" "$scratch/$turn" | median; done)
    row "${turn%.*}" "$clients" "${turn#*.}" "${figures[@]}" "$(ratio "$ours" "${figures[0]}")"
    ours=${ours:-${figures[0]}}
    rm "$scratch/$turn"
  done
}

# table_row WHAT PFLEX [ETCD [RATIO]]: adds a row to the failover table, which is printed at the end.
table_row() { printf '%-68s %16s %9s %6s\n' "$1" "$2" "${3:--}" "${4:--}" >>"$scratch/table"; }
wait_until_healthy() { wait_for 60 "$1 to be healthy" "$1_whole" || die "$1 is not healthy after a member returned"; }
# percentile PERCENT KEY FILE: by nearest rank, so p99 of fewer than 100 samples is their maximum.
percentile() { jq -s "map(.$2) | sort | .[[(length * $1 / 100 | ceil) - 1, 0] | max]" "$3"; }

part_failover() { failovers "$kills" killed; }
part_frozen() { failovers "$freezes" frozen --freeze; }

# failovers TIMES WORD [--freeze]: the systems take turns. The old leaders return only after both turns, so that no
# member starts during a measurement.
failovers() {
  local times=$1 word=$2 n system percent ours theirs; shift 2
  local -A leaders
  rm -f "$scratch"/failovers.*
  for ((n = 0; n < times; n++)); do
    for system in $systems; do wait_until_healthy "$system"; done
    for system in $systems; do
      leaders[$system]=$("${system}_leader")
      # The shell's notice of a killed child is dropped.
      { "$bench" failover --system "$system" --at "$(at "$system")" --pid "${pids[$system${leaders[$system]}]}" \
        ${attempt_ms:+--attempt-ms "$attempt_ms"} "$@" >>"$scratch/failovers.$system" 2>"$scratch/error"; } 2>/dev/null ||
        die "writes to $system failed: $(cat "$scratch/error")"
    done
    for system in $systems; do
      if [ "$word" = frozen ]; then
        kill -CONT "${pids[$system${leaders[$system]}]}"
      else
        wait "${pids[$system${leaders[$system]}]}" 2>/dev/null || true
        start "$system" "${leaders[$system]}"
      fi
    done
  done
  for system in $systems; do
    wait_until_healthy "$system"
    printf '%-6s leader %s %d times: ms until the next acknowledged write: %s\n' "$system" "$word" "$times" \
      "$(jq -rs 'map(.next_write_ms) | sort | join(" ")' "$scratch/failovers.$system")"
    printf '       until all three clients have one: p50 %d ms, p99 %d ms\n' \
      "$(percentile 50 all_clients_ms "$scratch/failovers.$system")" "$(percentile 99 all_clients_ms "$scratch/failovers.$system")"
  done
  for percent in 50 99; do
    ours=$(percentile $percent next_write_ms "$scratch/failovers.pflex")
    theirs=$([ "$systems" = pflex ] || percentile $percent next_write_ms "$scratch/failovers.etcd")
    table_row "leader $word $times times, to the next acknowledged write, p$percent" "$ours ms" "${theirs:+$theirs ms}" "$(ratio "$ours" "${theirs:-0}")"
  done
}

# Both systems run at once, so they see the same host. Every election raises the term, even one that nobody wins.
part_elections() {
  local system n duration
  local -A before raised
  duration=$(jq -n "$minutes * 60 | ceil")
  for system in $systems; do wait_until_healthy "$system"; before[$system]=$("${system}_term"); done
  for ((n = 0; n < hogs; n++)); do
    sha256sum /dev/zero &
    pids[hog$n]=$!
  done
  for system in $systems; do
    "$bench" gap --system "$system" --at "$(at "$system")" --clients 8 --seconds "$duration" >"$scratch/busy.$system" 2>&1 &
    pids[writer-$system]=$!
  done
  for system in $systems; do
    wait "${pids[writer-$system]}" || die "writes to $system failed: $(cat "$scratch/busy.$system")"
    unset "pids[writer-$system]"
  done
  for ((n = 0; n < hogs; n++)); do kill_member hog $n; unset "pids[hog$n]"; done
  for system in $systems; do
    n=$("${system}_term")
    raised[$system]=$((n - ${before[$system]}))
    printf '%-6s beside %d busy loops for %s min: term %d, then %d; %s\n' "$system" "$hogs" "$minutes" "${before[$system]}" "$n" \
      "$(jq -r '"\(.writes) writes, at most \(.longest_gap_ms) ms apart"' "$scratch/busy.$system")"
  done
  table_row "needless elections in $minutes min on a busy host" "${raised[pflex]}" "${raised[etcd]:-}"
}

# Includes as many control rounds without a shutdown, to show the machine's own noise.
part_shutdown() {
  local system n
  for system in $systems; do
    rm -f "$scratch"/gaps.*
    for ((n = 0; n < shutdowns; n++)); do
      gap "$system" 0
      gap "$system" TERM
    done
    gaps_of "$system" 'shut down' TERM
    gaps_of "$system" 'left alone' 0
  done
}

# gap SYSTEM SIGNAL: prints the longest time in ms between two acknowledged writes while the leader gets SIGNAL and starts
# again; with SIGNAL 0 it is left alone.
gap() {
  local system=$1 signal=$2 leader writer
  wait_until_healthy "$system"
  leader=$("${system}_leader")
  "$bench" gap --system "$system" --at "$(at "$system")" --clients 3 --seconds 6 >"$scratch/gap" 2>&1 &
  writer=$!
  sleep 2 # of load before the signal
  if [ "$signal" != 0 ]; then
    kill "-$signal" "${pids[$system$leader]}"
    wait "${pids[$system$leader]}" 2>/dev/null || true
  fi
  wait "$writer" || die "writes failed: $(tail -n 1 "$scratch/gap")"
  [ "$signal" = 0 ] || start "$system" "$leader"
  field .longest_gap_ms "$(tail -n 1 "$scratch/gap")" >>"$scratch/gaps.$signal"
}

# gaps_of SYSTEM WORDS SIGNAL
gaps_of() {
  sort -n "$scratch/gaps.$3" | awk -v who="$1" -v words="$2" '{ gap[NR] = $1 } END {
    printf "%-6s leader %s %d times: longest time between two acknowledged writes p50 %d ms, max %d ms\n", who, words, NR, gap[int((NR + 1) / 2)], gap[NR] }'
}

rss_mib() { awk '/^VmRSS/ { printf "%d", $2 / 1024 }' "/proc/$1/status"; }

part_fill() {
  local line leader other begin reply revision
  line=$("$bench" fill --at "$PFLEX_MDM" --pools "$pools" --volumes "$volumes")
  printf 'create: %s pools at %s/s (p99 %s us), %s volumes at %s/s (p99 %s us)\n' "$pools" "$(field .pools.per_second "$line")" \
    "$(field .pools.p99_us "$line")" "$volumes" "$(field .volumes.per_second "$line")" "$(field .volumes.p99_us "$line")"
  leader=$(pflex_leader)
  printf 'memory of the leader: %s MiB\n' "$(rss_mib "${pids[pflex$leader]}")"
  begin=$(now_ms); reply=$("$pflex" cluster snapshot -o json)
  printf 'snapshot: %s ms, %s MiB\n' $(($(now_ms) - begin)) "$(($(field '.bytes // .size' "$reply") / 1048576))"
  other=$((leader % 3 + 1))
  revision=$("$pflex" cluster status -o json | jq .revision)
  kill_member pflex $other
  begin=$(now_ms); start pflex $other
  wait_for 60 "member $other" pflex_has $other "$revision" || die "member $other did not come back"
  printf 'restart of a member, until it follows again: %s ms, memory then %s MiB\n' $(($(now_ms) - begin)) "$(rss_mib "${pids[pflex$other]}")"
}

# Snapshots need real storage servers, so this part has a cluster of its own.
part_churn() {
  local offset=14000 series
  "$pflex" up --dir "$scratch/churn" --port-offset $offset --no-mgmt --mdm 1 --sds 2 --sdc 0 --device-size 1GiB \
    >"$scratch/churn.log" 2>&1 || die "the cluster for churn did not start"
  series=$("$bench" churn --at "127.0.0.1:$((8001 + offset))" --pid "$(cat "$scratch/churn/mdm1/pid")" \
    --operations "$operations")
  stop_own churn
  printf '%10s %13s %14s\n' operations resident_mib anonymous_mib
  field '.series[] | "\(.operations) \(.resident_mib) \(.anonymous_mib)"' "$series" | xargs printf '%10s %13s %14s\n'
}

# Needs real servers, a client and a console, so this part has a cluster of its own too.
part_scale() {
  local offset=14500 dir=$scratch/scale count link term n
  local -x PFLEX_MDM=127.0.0.1:$((8001 + offset)),127.0.0.1:$((8011 + offset)),127.0.0.1:$((8021 + offset))
  scale_up() { "$pflex" up --dir "$dir" --port-offset "$offset" -o json "$@" 2>>"$scratch/scale.log"; }
  scale_up --mdm 3 --sds 2 --sdc 1 --device-size 4GiB --no-mgmt >/dev/null || die "the cluster did not start"
  # The operations are about the first volume, which `up` has created and mapped.
  "$pflex" volume rename "$("$pflex" volume list -o name)" subject >>"$scratch/scale.log" 2>&1
  mkdir "$scratch/backups"
  "$pflex" backup target add nas "$scratch/backups" >>"$scratch/scale.log" 2>&1
  for ((n = 0; n < schedules; n++)); do
    # No schedule is due during the measurement.
    "$pflex" schedule create "team-$n" --at "$(date -u -d '+6 hours' +%H:%M)" --keep 7
    "$pflex" backup schedule set "team-$n"
  done >>"$scratch/scale.log" 2>&1
  term=$(pflex_term)
  for count in 1000 "$volumes"; do
    link=$(scale_up --mgmt | jq -er .console) || die "the cluster has no console"
    "$bench" scale --at "$PFLEX_MDM" --dir "$dir" --console "$link" --volumes "$count" --schedules "$schedules" \
      --scheduled "$scheduled" >>"$scratch/scale.json"
  done
  n=$(($(pflex_term) - term))
  stop_own scale
  jq -rs '. as [$few, $many] | ["processor time", "process", $few.volumes, $many.volumes, "ratio"],
    ([$few.rows, $many.rows] | transpose[] | [.[0].what, .[0].process, .[].cost, .[1].cost / .[0].cost]
      | .[2:] |= map(. * 100 | round / 100)) | @tsv' "$scratch/scale.json" |
    awk -F '\t' -v elections="$n" '{ printf "%-44s %-9s %9s %9s %6s\n", $1, $2, $3, $4, $5 }
      NR > 1 && ($1 ~ /^idle/ ? $2 == "leader" && $4 >= 5 : $5 > 3) { missed++ }
      END { printf "elections: %d; rows that miss their limit: %d\n", elections, missed; exit elections + missed > 0 }'
}

printf '%s cores, %s GiB memory; pflex %s%s\n' "$(nproc)" "$(awk '/^MemTotal/ { printf "%d", $2 / 1048576 }' /proc/meminfo)" \
  "$("$pflex" --version | awk '{ print $2 }')" "$([ "$systems" = pflex ] || etcd --version | awk 'NR == 1 { printf ", etcd %s", $3 }')"
running=''
for part in "${parts[@]}"; do
  case $part in
    load | writes | failover | frozen | shutdown | elections)
      if [ -z "$running" ]; then
        stop_all pflex
        for system in $systems; do start_all "$system"; done
      fi
      running=both ;;
    fill) # a fresh cluster, so that earlier parts do not affect the results
      for system in $systems; do stop_all "$system"; done
      start_all pflex
      running='' ;;
  esac
  "part_$part"
done
if [ -f "$scratch/table" ]; then
  printf '\n%-68s %16s %9s %6s\n' failover pflex etcd ratio
  cat "$scratch/table"
fi
