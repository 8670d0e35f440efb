#!/usr/bin/env bash
# Runs six fio jobs on the first GiB of a prefilled volume: 4 KiB random writes and reads at depth 1 and 32, and 1 MiB
# sequential writes and reads at depth 4. Targets alternate. Prints the medians of IOPS, MiB/s, mean and p99 latency,
# system-wide CPU time per IO, and disk bytes read per byte of the job, plus the ratio of pflex to the fastest peer. Two
# `cold` jobs repeat the small reads after dropping the pflex devices from the page cache. The first fill is
# measured too: each round writes another part of the GiB.
# usage: bench.sh [--seconds 8] [--rounds 1] [--token-mode lease|per-io] [--library] [--attached] [--costs]
#                 [--vitastor BUILD-DIRECTORY] [--peer "FIO ARGUMENTS"]... [--uri NBD-URI [--dir CLUSTER-DIRECTORY]]
#                 [JOB...]
#   --library   measures the client library as well as NBD
#   --attached  also measures a device of `pflex volume attach`, with direct IO; skipped without root or a driver
#   --costs     also prints a breakdown of the time and bytes per write
#   --vitastor  starts a Vitastor from that build as a peer
#   --peer      any other target: --peer "--ioengine=rbd --clientname=admin --pool=rbd --rbdname=bench". Compare only results
#               of the same run, because machines are noisy.
#   --uri       measures and overwrites an existing export of at least 1 GiB; by default a temporary cluster
#               is started. --dir is the directory of the export's cluster, for --costs and the cold jobs
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$(dirname "$0")/../lib/cluster.sh"
. "$(dirname "$0")/../lib/attached.sh"
. "$(dirname "$0")/../lib/library.sh"
. "$(dirname "$0")/../lib/vitastor.sh"

# name, fio's rw, block size, depth. The fill comes first, so that all chunks are allocated.
all_jobs='fill write 1m 4
write4k-qd1 randwrite 4k 1
write4k-qd32 randwrite 4k 32
read4k-qd1 randread 4k 1
read4k-qd32 randread 4k 32
write1m-qd4 write 1m 4
read1m-qd4 read 1m 4
cold4k-qd1 randread 4k 1
cold4k-qd32 randread 4k 32'

seconds=8 rounds=1 token_mode=lease library=false attached=false costs=false vitastor='' uri=''
jobs=() ours=(pflex) peers=()
declare -A fio_of # fio's arguments for each target, one a line
add_peer() { peers+=("$1"); fio_of[$1]=$(xargs printf '%s\n' <<<"$2"); }
while [ $# -gt 0 ]; do
  case $1 in
    --seconds) seconds=$2; shift 2 ;;
    --rounds) rounds=$2; shift 2 ;;
    --token-mode) token_mode=$2; shift 2 ;;
    --library) library=true; shift ;;
    --attached) attached=true; shift ;;
    --costs) costs=true; shift ;;
    --vitastor) vitastor=$2; shift 2 ;;
    --peer) add_peer "peer${peers[0]:+$((${#peers[@]} + 1))}" "$2"; shift 2 ;;
    --uri) uri=$2; shift 2 ;;
    --dir) cluster_dir=$2; shift 2 ;;
    *) grep -q "^$1 " <<<"$all_jobs" || die "unknown job $1; the jobs are: $(cut -d' ' -f1 <<<"$all_jobs" | xargs)"
      jobs+=("$1"); shift ;;
  esac
done
chosen=$(awk -v jobs="${jobs[*]}" 'jobs == "" || index(" fill " jobs " ", " " $1 " ")' <<<"$all_jobs")

if [ -z "$uri" ]; then
  cluster_start bench 22000
  volume_ready bench 1GiB --token-mode "$token_mode" || die "the volume bench cannot be opened"
  uri=$(nbd_uri bench)
  if $library; then
    ours+=(library)
    fio_of[library]=$(library_volume direct 1GiB --token-mode "$token_mode")
  fi
fi
if [ -z "$cluster_dir" ]; then
  [[ ${jobs[*]} != *cold* ]] || die "with --uri, the cold jobs need --dir"
  chosen=$(grep -v ^cold <<<"$chosen")
fi
fio_of[pflex]=$(printf '%s\n' --ioengine=nbd "--uri=$uri")
mkdir -p "$target_dir/scratch"
scratch=$(mktemp -d "$target_dir/scratch/jobs.XXXXXX")
trap 'status=$?; vitastor_end; attached_end; rm -rf "$scratch"; [ "$port_offset" = 0 ] || cluster_end "$status"' EXIT
if $attached && [ "$port_offset" = 0 ]; then
  say "skipping the attached device: it needs the temporary cluster, not --uri"
elif $attached && attached_start attached 1GiB --token-mode "$token_mode"; then
  ours+=(attached)
  # fio takes a colon in a file name for a separator.
  fio_of[attached]=$(printf '%s\n' --ioengine=libaio --direct=1 --allow_file_create=0 \
    "--filename=${attached_device//:/\\:}")
fi
if [ -n "$vitastor" ]; then
  vitastor_start "$vitastor" "$scratch/vitastor" 24379
  add_peer vitastor "$vitastor_fio"
fi
targets=("${ours[@]}" "${peers[@]}")

machine_cpu_us() { awk -v hz="$(getconf CLK_TCK)" '$1 == "cpu" { printf "%.0f", ($2 + $3 + $4 + $7 + $8) * 1e6 / hz }' /proc/stat; }
read_kib() { awk '$1 == "pgpgin" { print $2 }' /proc/vmstat; }
written_kib() { awk '$1 == "pgpgout" { print $2 }' /proc/vmstat; }
disk_rests() { local before; before=$(written_kib); sleep 0.3; [ $(($(written_kib) - before)) -lt 1024 ]; }

# measure TARGET JOB RW BS DEPTH ROUND: adds a line of iops, MiB/s, mean us, p99 us, CPU us and disk reads to the
# results of that job and target.
measure() {
  local target=$1 job=$2 rw=$3 bs=$4 depth=$5 round=$6 arguments cpu kib device from
  local length=(--size=1g --runtime="$seconds" --time_based)
  if [ "$job" = fill ]; then
    # Fill without a time limit, because holes read faster than data.
    from=$((1024 * (round - 1) / rounds))
    length=(--offset="${from}m" --size="$((1024 * round / rounds - from))m")
  fi
  if [[ $job == cold* ]]; then
    # An eighth of the blocks, each once: with more, the kernel's readahead would have brought many of them.
    length=(--size=1g --runtime="$seconds" --io_size=128m)
    for device in "$cluster_dir"/sds*/device*; do dd if="$device" iflag=nocache count=0 status=none; done
  fi
  mapfile -t arguments <<<"${fio_of[$target]}"
  cpu=$(machine_cpu_us) kib=$(read_kib)
  fio --name="$job" "${arguments[@]}" --rw="$rw" --bs="$bs" --iodepth="$depth" --randseed="$RANDOM" "${length[@]}" \
    --output="$scratch/out" --output-format=json >/dev/null 2>"$scratch/err" ||
    die "fio failed in job $job of $target: $(head -n 2 "$scratch/err" | tr '\n' ' ')"
  cpu=$(($(machine_cpu_us) - cpu)) kib=$(($(read_kib) - kib))
  # The kernel also counts the reads from the attached device itself.
  sed -n '/^{/,$p' "$scratch/out" | jq -r --argjson cpu "$cpu" --argjson kib "$kib" --arg target "$target" '.jobs[0] |
    ($kib - (if $target == "attached" then .read.io_kbytes else 0 end)) as $kib |
    (if .write.total_ios > 0 then .write else .read end) |
    ([.iops, .bw / 1024, .lat_ns.mean / 1000, (.clat_ns.percentile["99.000000"] // 0) / 1000, $cpu / .total_ios] | map(floor)) +
    [(100 * $kib / .io_kbytes | round) / 100] | @tsv' >>"$scratch/$job.$target"
  # pflex checkpoints its journals after two idle seconds, which must not overlap another target's run.
  if [ "$rw" = randwrite ] && [[ " ${ours[*]} " == *" $target "* ]]; then
    sleep 2
    wait_for 10 "the disk to be idle" disk_rests || true
  fi
}

# Baseline for the underlying disk: synced 4 KiB writes at depth 1.
disk_iops() {
  fio --name=disk --filename="$1/raw-disk-test" --rw=randwrite --bs=4k --size=64m --ioengine=psync --fdatasync=1 --runtime=3 \
    --time_based --output-format=json 2>/dev/null | sed -n '/^{/,$p' | jq '.jobs[0].write.iops | floor'
}

row() { printf '%-13s %-8s %9s %8s %9s %9s %9s %9s %8s %s\n' "$@"; }

report() {
  local job=$1 target column figures fastest beside
  fastest=$(for target in "${peers[@]}"; do echo "$(cut -f1 "$scratch/$job.$target" | median) $target"; done | sort -n | tail -n 1)
  for target in "${targets[@]}"; do
    mapfile -t figures < <(for column in 1 2 3 4 5 6; do cut -f$column "$scratch/$job.$target" | median; done)
    beside=()
    if [ -n "$fastest" ] && [[ " ${ours[*]} " == *" $target "* ]]; then
      beside=("$(awk -v a="${figures[0]}" -v b="${fastest% *}" 'BEGIN { printf "%.2f", a / b }')" "${fastest#* }")
    fi
    row "$job" "$target" "${figures[@]}" "${beside[@]}"
  done
}

printf '%s cores, %s GiB memory, ' "$(nproc)" "$(awk '/^MemTotal/ { printf "%d", $2 / 1048576 }' /proc/meminfo)"
if [ -n "$cluster_dir" ]; then printf 'disk: %s synced 4 KiB writes/s, ' "$(disk_iops "$cluster_dir")"; rm -f "$cluster_dir/raw-disk-test"; fi
[ -z "$attached_volume" ] || printf 'attached with %s, ' "$attached_driver"
printf 'medians of %s rounds of %s s\n' "$rounds" "$seconds"
row job target iops MiB/s mean_us p99_us cpu_us/io from_disk ratio fastest_peer
while read -r job rw bs depth; do
  for round in $(seq "$rounds"); do
    # Each round begins with another target.
    for turn in "${!targets[@]}"; do
      measure "${targets[(turn + round) % ${#targets[@]}]}" "$job" "$rw" "$bs" "$depth" "$round"
    done
  done
  report "$job"
done <<<"$chosen"

if $costs && [ -n "$cluster_dir" ]; then
  while read -r job rw bs depth; do
    [[ $job == write* ]] || continue
    # At depth 32, run three times as long so that the journals fill and checkpoints are included.
    runtime=$((depth == 32 ? 3 * seconds : seconds))
    printf '\n%s through NBD, %s s:\n' "$job" "$runtime"
    "$root/scripts/bench/io_costs.py" write "$cluster_dir" --name="$job" --ioengine=nbd --uri="$uri" --rw="$rw" --bs="$bs" \
      --iodepth="$depth" --size=1g --runtime="$runtime" --time_based
  done < <(sort -k3,3 -k4n <<<"$chosen")
fi
