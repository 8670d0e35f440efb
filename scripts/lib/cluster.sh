# shellcheck shell=bash
# A temporary cluster for one script. It has its own directory, ports and client configuration, so it is isolated from
# other clusters, and it is removed on exit. Source after lib.sh.
#
# `pflex up --dir D` keeps each process's config.toml and pid file in D/NAME (mdm1, sds3, sdc1).

pflex=${PFLEX:-$target_dir/release/pflex}
cluster_dir='' port_offset=0
# Runs at exit with the status. A script with more to clean up names its own function, which calls cluster_end.
cluster_exit=cluster_end

# cluster_start NAME PORT-OFFSET [UP-ARGUMENTS...]: starts the cluster and stops it when the script exits.
cluster_start() {
  local name=$1; port_offset=$2; shift 2
  [ -x "$pflex" ] || die "$pflex is missing: run 'make build'"
  # Use the build directory, which is on a real disk: /tmp may be a tmpfs, where flushes are free.
  mkdir -p "$target_dir/scratch"
  cluster_dir=$(mktemp -d "$target_dir/scratch/$name.XXXXXX")
  cluster_select
  trap '"$cluster_exit" $?' EXIT
  trap 'exit 130' INT
  trap 'exit 143' TERM
  cluster_up "$@"
}

# Points the command line at the cluster of $cluster_dir and $port_offset.
cluster_select() {
  export XDG_CONFIG_HOME=$cluster_dir/client
  PFLEX_MDM=$(for k in 0 1 2; do printf '127.0.0.1:%d,' $((8001 + port_offset + 10 * k)); done)
  export PFLEX_MDM=${PFLEX_MDM%,}
}

# Starts the processes that are not running, reusing the cluster in the directory if there is one.
cluster_up() {
  "$pflex" up --dir "$cluster_dir" --port-offset "$port_offset" --no-mgmt "$@" >>"$cluster_dir/up.log" 2>&1 ||
    { tail -n 15 "$cluster_dir/up.log" >&2; die "the cluster did not start"; }
}

# cluster_end STATUS: runs at exit, stops the cluster and removes it. After a failure the directory is kept for its logs.
cluster_end() {
  local status=$1 name
  trap - EXIT
  timeout 30 "$pflex" down --dir "$cluster_dir" >/dev/null 2>&1 || true
  for name in $(cluster_processes); do process_kill "$name" || true; done
  if [ "$status" = 0 ]; then rm -rf "$cluster_dir"; else say "logs and data are in $cluster_dir"; fi
  exit "$status"
}

cluster_processes() { local f; for f in "$cluster_dir"/*/pid; do [ ! -e "$f" ] || basename "${f%/pid}"; done; }

# Prints the pid of a running cluster process. Fails if another program has reused the pid.
process_pid() {
  local pid; pid=$(cat "$cluster_dir/$1/pid" 2>/dev/null) || return 1
  { tr "\0" " " <"/proc/$pid/cmdline"; } 2>/dev/null | grep -q "^[^ ]*pflex " && echo "$pid"
}

# CPU time of all processes of the cluster so far, in microseconds.
cpu_us() {
  local name pid ticks=0 fields
  for name in $(cluster_processes); do
    pid=$(process_pid "$name") || continue
    # utime and stime are the 12th and 13th fields after the name, which may contain spaces.
    read -ra fields < <(sed 's/.*) //' "/proc/$pid/stat")
    ticks=$((ticks + fields[11] + fields[12]))
  done
  echo $((ticks * 1000000 / $(getconf CLK_TCK)))
}

process_kill() { local pid; pid=$(process_pid "$1") && kill -KILL "$pid"; }

# Stops a process gracefully and waits for it to exit. A zombie keeps its pid but has an empty command line.
process_stop() {
  local pid; pid=$(process_pid "$1") && kill -TERM "$pid" && wait_for 30 "$1 to exit" sh -c "! grep -q . /proc/$pid/cmdline"
}

# Restarts a single process the way `up` would.
process_start() {
  "$pflex" "${1%%[0-9]*}" --config "$cluster_dir/$1/config.toml" >>"$cluster_dir/$1/log" 2>&1 &
  echo $! >"$cluster_dir/$1/pid"
  disown
}

# Prints the directory name of the MDM leader.
leader() {
  local id; id=$("$pflex" cluster status -o json --timeout 5s | jq -er '.leader') && echo "mdm$id"
}

# volume_ready NAME SIZE [CREATE-ARGUMENTS...]: creates a volume, maps it, waits until NBD clients can open it.
volume_ready() {
  "$pflex" volume create "$1" --size "$2" "${@:3}" >/dev/null && "$pflex" volume map "$1" sdc1 >/dev/null &&
    wait_for 20 "NBD export $1" nbdinfo --size "$(nbd_uri "$1")"
}

nbd_uri() { echo "nbd://127.0.0.1:$((8005 + port_offset))/$1"; }
