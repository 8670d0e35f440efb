#!/usr/bin/env bash
# Measures how a storage server's memory and restart time grow with its data, at two sizes ten times apart, and what
# paging metadata costs 4 KiB random IO. One real server with one copy, through NBD. Takes 15 minutes and 10 GB of disk.
# usage: bench-store.sh [--size 2TiB] [--memory-limit 224MiB] [--snapshot-blocks 2] [--seconds 2] [--rounds 5]
#                       [--old-layout] [--baseline BINARY]
#   --size             the larger size
#   --memory-limit     the server's. The default is the smallest, and gives a cache of 16 MiB
#   --snapshot-blocks  blocks of each chunk that are rewritten, each after a random one of the 126 snapshots
#   --old-layout       keeps the metadata in sds_local.db, and also measures a rebuild of the index
#   --baseline         also runs this older build as the server of the smaller store, in alternating turns; implies
#                      --old-layout
#
# What is synthetic: `store-fill` writes the chunks and the snapshots' blocks while the server is stopped, through the
# real store and database, in the order of their offsets. Every row is full (256 checksums), but the data is zeros that
# are never written, so the device is a sparse file and its journal mostly zeros. The volume and the snapshots are real.
# For the conversion, `store-fill` deletes the derived tables, which leaves the store as release 0.3.0 writes it.
#
# The IO jobs touch equally many blocks, all with real data: one in each chunk of a wide range, or 32 in each chunk of
# a range a 32nd as large. The device leaves the page cache before each job. With the old layout, the wide jobs run
# twice: with the files of sds_local.db in the page cache, and with those evicted too. A small limit also shortens the
# journal, so the comparison with the baseline runs without a limit.
set -euo pipefail
shopt -s inherit_errexit
. "$(dirname "$0")/../lib/bench.sh"

size=2TiB memory_limit=224MiB snapshot_blocks=2 seconds=2 rounds=5 baseline='' layout=()
read_options 'size memory_limit snapshot_blocks seconds rounds baseline' "$@"
allow_words --old-layout
[ -z "$baseline${words[*]}" ] || layout=(--old-layout)
store_fill=${STORE_FILL:-$(dirname "$pflex")/store-fill}
[ -x "$store_fill" ] || die "$store_fill is missing: run 'make bench NAME=store'"
large=$(($(numfmt --from=iec-i "${size%B}") >> 20))
small=$((large / 10)) snapshots=126
row_bytes=1100      # a full row on disk; it is larger in the cache
writes_before_kill=10000
results=$target_dir/scratch/store-results
builds=(current ${baseline:+baseline})

# record FIGURE VALUE: adds a sample for $build and $chunks. `figure BUILD CHUNKS FIGURE` prints their median.
record() { echo "$2" >>"$results/$build-$chunks-$1"; }
figure() { median <"$results/$1-$2-$3"; }

metric() {
  curl -sf "http://127.0.0.1:$((9200 + port_offset))/metrics" |
    awk -v name="^$1[{ ]" '$0 ~ name { sum += $NF; n++ } END { if (!n) exit 1; printf "%.0f\n", sum }' ||
    die "the server has no metric $1"
}
job() { fio --name=job --ioengine=nbd --uri="$(nbd_uri data)" --bs=4k --iodepth=32 --randrepeat=0 "$@"; }
anywhere() { job --size="${chunks}m" --norandommap "$@" >/dev/null; }
responds() { "$pflex" device stats --sds sds1 -o json | jq -e 'length == 1'; }
stop() { process_stop sds1; }

# Starts the server with $build, and returns once it has served reads of all PGs. `unlimited` is the current build
# without a memory limit.
start() {
  local config=$cluster_dir/sds1/config.toml
  sed -i '/^memory_limit/d' "$config"
  [ "$build" != current ] || sed -i "1i memory_limit = \"$memory_limit\"" "$config"
  if [ "$build" = baseline ]; then pflex=$baseline process_start sds1; else process_start sds1; fi
  wait_for 120 "sds1 to respond" responds
  anywhere --rw=randread --number_ios=512
}

# timed_start FIGURE: records the processor time that the server needs until it serves, in ms.
timed_start() {
  local fields
  start
  read -ra fields < <(sed 's/.*) //' "/proc/$(process_pid sds1)/stat")
  record "$1" $(((fields[11] + fields[12]) * 1000 / $(getconf CLK_TCK)))
}

# memory FIGURE: records the resident memory beside the cache in MiB, after reads that fill the cache. The allocator
# releases idle pages after ten seconds.
memory() {
  local cache=0 resident
  anywhere --rw=randread --time_based --runtime=2
  sleep 9
  [ "$build" = baseline ] || cache=$(metric pflex_sds_cache_usage_bytes)
  resident=$(awk '/^VmRSS/ { print $2 }' "/proc/$(process_pid sds1)/status")
  record "$1" $(((resident * 1024 - cache) >> 20))
  record "$1-cache" $((cache >> 20))
}

offline() { "$store_fill" "$cluster_dir/sds1/device0" "$cluster_dir/sds1/data/sds_local.db" "$@"; }

# The first start of the current build after the baseline's converts the store, so it is not timed.
restarts() {
  start; stop
  for _ in 1 2 3; do timed_start clean; stop; done
  start
  memory plain
  for _ in 1 2 3; do
    anywhere --rw=randwrite --number_ios="$writes_before_kill"
    process_kill sds1
    wait_for 30 "sds1 to exit" sh -c "! grep -q . /proc/$(cat "$cluster_dir/sds1/pid")/cmdline"
    timed_start killed
    stop; start # empties the journal
  done
  stop
}

# io RW RANGE MIB STRIDE-KIB: records the IOPS of random IO to one block in each stride of the first MiB.
io() {
  local file rows=(of=/dev/null bs=1M)
  [ "$2" != evicted ] || rows=(iflag=nocache count=0)
  job --rw=read:1020k --size="${narrow}m" --number_ios="$narrow" >/dev/null
  dd if="$cluster_dir/sds1/device0" iflag=nocache count=0 status=none
  for file in "$cluster_dir"/sds1/data/sds_local.db/*.sst; do
    # A compaction may have removed the file.
    dd if="$file" "${rows[@]}" status=none 2>/dev/null || true
  done
  job --rw="rand$1" --size="$3m" --blockalign="$4k" --norandommap --time_based --runtime="$seconds" \
    --output-format=json --output="$cluster_dir/job.json" >/dev/null
  record "$1-$2" "$(fio_report "$cluster_dir/job.json" ".jobs[0].$1.iops | floor")"
}

paged_io() {
  local cache wide narrow build=current rw
  start
  sleep 2 # the server divides its memory once a second
  cache=$(metric pflex_sds_cache_limit_bytes)
  wide=$((10 * cache / row_bytes < chunks ? 10 * cache / row_bytes + 1 : chunks))
  narrow=$((wide / 32))
  record times-the-cache "$(awk "BEGIN { printf \"%.1f\", $wide * $row_bytes / $cache }")"
  # fio counts bytes written, not bytes skipped, and would make many passes without a limit.
  job --rw=write:1020k --size="${wide}m" --number_ios="$wide" >/dev/null
  job --rw=write:28k --size="${narrow}m" --number_ios=$((32 * narrow)) >/dev/null
  for rw in read write; do
    for _ in $(seq "$rounds"); do
      io "$rw" narrow "$narrow" 32
      io "$rw" wide "$wide" 1024
      [ ${#layout[@]} = 0 ] || io "$rw" evicted "$wide" 1024
    done
  done
  stop
  [ -n "$baseline" ] || return 0
  for _ in $(seq "$rounds"); do
    for build in unlimited baseline; do
      start
      sleep 2 # the server first counts its volumes' space
      for rw in read write; do io "$rw" narrow "$narrow" 32; done
      stop
    done
  done
}

# measure CHUNKS BUILD...: runs in a subshell, whose exit removes the cluster.
measure() (
  chunks=$1 build=current; shift
  say "bench-store: $((chunks >> 10)) GiB"
  cluster_start store 24000 --mdm 1 --sds 1 --device-size "$((chunks * 3 / 2 + 4096))MiB" "${layout[@]}"
  volume_ready data "${chunks}MiB" || die "the volume cannot be opened"
  read -r tree volume < <("$pflex" volume show data -o json | jq -r '"\(.vtree_id) \(.id)"')
  stop
  # By default the server would allocate each chunk's megabyte of the disk.
  sed -i '/^\[\[device\]\]/a sparse = true' "$cluster_dir/sds1/config.toml"
  # The key has had its effect, and an older build rejects it.
  sed -i '/^self_contained/d' "$cluster_dir/sds1/config.toml"
  offline chunks "$tree" "$volume" "$chunks"
  for build in "$@"; do restarts; done
  build=current
  [ "$chunks" = "$large" ] || paged_io
  start
  if [ ${#layout[@]} -gt 0 ]; then
    stop
    offline forget-index
    timed_start converted
  fi

  for n in $(seq "$snapshots"); do "$pflex" snapshot create "data@s$n" >/dev/null; done
  stop
  offline scatter "$tree" "$volume" "$chunks" "$snapshots" "$snapshot_blocks"
  for build in "$@"; do
    start
    for _ in 1 2 3; do stop; timed_start layered-clean; done
    memory layered
    stop
  done
  build=current
  start; stop; start
  for n in $(seq 2 2 "$snapshots"); do "$pflex" snapshot delete "data@s$n" --yes >/dev/null 2>&1; done
  memory merging
)

line() { printf '%-58s %10s %10s %14s %10s  %s\n' "$@"; }
# growth TITLE FIGURE AIM: the figure at both sizes, its growth between them for a TiB, and the baseline's.
growth() {
  local at_small at_large before=-
  at_small=$(figure current "$small" "$2") at_large=$(figure current "$large" "$2")
  [ ! -e "$results/baseline-$small-$2" ] || before=$(figure baseline "$small" "$2")
  line "$1" "$at_small" "$at_large" $(((at_large - at_small) * (1 << 20) / (large - small))) "$before" "${3:-}"
}
# compare TITLE BUILD FIGURE REFERENCE-BUILD REFERENCE-FIGURE AIM: both medians, and the median ratio within a round.
compare() {
  local ratio
  ratio=$(paste "$results/$2-$small-$3" "$results/$4-$small-$5" | awk '{ printf "%.2f\n", $1 / $2 }' | median)
  line "$1" "$(figure "$2" "$small" "$3")" "$(figure "$4" "$small" "$5")" "$ratio" "" "${6:-}"
}

report() {
  local rw caches
  line "memory_limit $memory_limit" "$((small >> 10)) GiB" "$((large >> 10)) GiB" "per added TiB" \
    "baseline" "aim for a TiB"
  growth "resident memory beside the cache, MiB" plain 64
  growth "  the cache, MiB" plain-cache
  growth "the same with $snapshots snapshots, $snapshot_blocks blocks of each chunk" layered 64
  growth "the same while half of them are being merged away" merging 64
  growth "processor time of a restart, ms, medians of 3" clean 300
  growth "  after a kill, $writes_before_kill writes before it" killed 300
  growth "  with the snapshots" layered-clean 300
  [ ${#layout[@]} = 0 ] || growth "  of the one-time conversion" converted
  echo
  caches=$(figure current "$small" times-the-cache)
  line "4 KiB random IO at depth 32, medians of $rounds" IOPS "if it fits" ratio "" aim
  for rw in read write; do
    compare "${rw}s over $caches times the cache" current "$rw-wide" current "$rw-narrow" 0.7
    [ ${#layout[@]} = 0 ] ||
      compare "  with the database evicted from the page cache" current "$rw-evicted" current "$rw-narrow"
    [ -z "$baseline" ] || compare "${rw}s that fit, and the baseline's" unlimited "$rw-narrow" baseline "$rw-narrow" 1
  done
}

rm -rf "$results"
mkdir -p "$results"
measure "$small" "${builds[@]}"
measure "$large" current
report
rm -r "$results"
