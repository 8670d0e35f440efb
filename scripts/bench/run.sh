#!/usr/bin/env bash
# The driver of `make bench NAME=...`: installs and builds what a benchmark needs, and runs it.
# usage: run.sh NAME [ARGUMENT...]      the Makefile sets PROFILE, PROFILE_DIR and BUILD, which is empty if PFLEX is given
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
cd "$root"

name=$1; shift
command=("scripts/bench/bench-$name.sh")
built=$(realpath -m "$target_dir")/${PROFILE_DIR:?run this through make bench}
compile() { cargo build --locked --profile "$PROFILE" "$@"; }
install() { scripts/build/setup.sh "$1"; }
add_floor() {
  [ "${FLOOR:-}" = 1 ] || return 0
  install floor
  install fio
  scripts/build/fio-engine.sh --floor "$built"
  command+=(--floor "$built/fio-floor.so")
}

# The comments on the names are what `NAME=list` prints.
case $name in
  block) # fio jobs, 25 minutes; VITASTOR=BUILD-DIRECTORY, PREVIOUS=BINARY, FLOOR=1 and PEER="fio arguments" add others; ARGS="--erasure 4+2"
    make setup fio-engine
    [ -z "${VITASTOR:-}" ] || install peers
    [ -z "${PREVIOUS:-}" ] || scripts/build/fio-engine.sh "$(dirname "$PREVIOUS")"
    command=(scripts/bench/bench.sh ${VITASTOR:+--vitastor "$VITASTOR"} ${PREVIOUS:+--previous "$PREVIOUS"} ${PEER:+--peer "$PEER"})
    add_floor ;;
  cores) # scaling over 1, 2 and 4 data threads; FLOOR=1 adds a minimal program in three designs
    make setup build
    add_floor ;;
  instructions) # instructions for a request in servers, client, library and attach service; PFLEX=BINARY counts another build
    install instructions
    if [ -n "${BUILD:-}" ]; then make fio-engine; else scripts/build/fio-engine.sh "$(dirname "$PFLEX")"; fi ;;
  rebuild) ;& # rebuild after a permanent server failure, under load, for each rebuild policy
  snapshots) ;& # cost of snapshots and clones; ARGS="--ceph-pool rbd" compares with a running Ceph
  fair) ;& # fairness among 64 busy volumes on one client: minimum and maximum IOPS
  clones) ;& # 2,000 clones of one image with 7 snapshots each
  tls) ;& # cost of encrypting data between hosts (root)
  telemetry) ;& # cost of exporting traces, metrics and logs, for 4 KiB requests
  console) # console with 1,000 volumes and 200 viewers: first load, CPU, time to show a fault
    make setup build ;;
  partners) ;& # the rebuild of one of 32 disks, each with a low rate; PFLEX=BINARY measures another build
  resync) # the resync of a server that has missed a minute of small writes; PFLEX=BINARY measures another build
    make setup ${BUILD:+build} ;;
  load) # overload, and background jobs beside applications; ARGS=soak for ten verified minutes
    make setup ${BUILD:+build}
    command=(scripts/labs/bench-load.py) ;;
  backup) # backups to S3 beside nbdcopy and zstd, the application's p99, replication lag (root)
    make setup ${BUILD:+build}
    command=(scripts/labs/bench-backup.py) ;;
  store) # memory, restart time and paged IO of a server with 2 TiB; ARGS="--baseline BINARY" compares
    make setup build
    compile --package pflex --package pflex-sds --bin store-fill ;;
  nbd) # the NBD server alone, backed by memory, compared with nbdkit
    make setup rocksdb
    compile --package pflex-sdc --example nbd_memory ;;
  nvme) # NVMe/TCP compared with NBD, and the pause when a gateway is killed
    make setup build
    compile --package pflex --package pflex-jepsen --bin bench-nvme \
      --config "profile.$PROFILE.package.pflex-jepsen.opt-level=3" \
      --config "profile.$PROFILE.package.pflex-jepsen.codegen-units=1" ;;
  auth) # cost of authorization per IO; builds a second binary without authorization
    make setup build
    compile --package pflex --bin pflex --features bench-no-auth --target-dir "$target_dir/bench-no-auth"
    command+=(--without "$target_dir/bench-no-auth/$PROFILE_DIR/pflex") ;;
  fleet) # the MDMs and one server among 500 played servers and 1,000 clients; 48 real servers after an outage
    make setup ${BUILD:+build}
    compile --package pflex --package pflex-bench --bin bench-mdm
    export BENCH_MDM=${BENCH_MDM:-$built/bench-mdm} ;;
  mdm) # MDMs compared with etcd: writes, reads, failover, 100,000 volumes
    [ -z "${BUILD:-}" ] || make build
    install peers
    compile --package pflex --package pflex-bench --bin bench-mdm
    export BENCH_MDM=${BENCH_MDM:-$built/bench-mdm}
    command+=(--rounds 3) ;;
  placement) # a simulated pool that grows to 800 disks: balance, disks in a rebuild, planning time
    make rocksdb
    exec cargo test --locked --profile "$PROFILE" --package pflex-mdm-core --lib -- --ignored --nocapture 100_servers large_pools ;;
  erasure) # the erasure codec: encoding compared with ISA-L, and the time to decode 4 KiB
    install erasure
    compile --package pflex-erasure --example erasure_speed
    export ERASURE_SPEED=$built/examples/erasure_speed ;;
  powerflex) # calls per second through the PowerFlex API
    make setup build
    exec scripts/test/test-powerflex.sh load ;;
  list) exec awk -F '[)][ ;&]*# ' '/^  [a-z]+\)[ ;&]*# / { printf "%-12s %s\n", $1, $2 }' scripts/bench/run.sh ;;
  *) die "there is no benchmark '$name': 'make bench NAME=list' lists them" ;;
esac
exec "${command[@]}" "$@"
