# shellcheck shell=bash disable=SC2154  # pflex, cluster_dir and port_offset are those of cluster.sh
# Prepares the script's cluster for the variants of bench.sh, and observes it. Source after cluster.sh.

servers=(sds1 sds2 sds3)

# on_previous COMMAND...: runs it for the second cluster, which is that of the build $previous.
on_previous() {
  # shellcheck disable=SC2034 # for cluster.sh
  local pflex=$previous cluster_dir=$scratch/previous port_offset=23000 XDG_CONFIG_HOME PFLEX_MDM
  mkdir -p "$cluster_dir"
  cluster_select
  "$@"
}

# Writes each device once, so that no write of a job waits for the file system to allocate.
prewrite_devices() {
  local device
  "$pflex" down --dir "$cluster_dir" >>"$cluster_dir/up.log" 2>&1
  for device in "$cluster_dir"/sds*/device0; do
    dd if="$device" of="$device" bs=4M iflag=direct oflag=direct conv=notrunc,fsync status=none
  done
  cluster_up
}

drop_device_cache() {
  local device
  for device in "$cluster_dir"/sds*/device*; do dd if="$device" iflag=nocache count=0 status=none; done
}

all_in_sync() {
  "$pflex" pg list -o json | jq -e 'length > 0 and all(.[]; (.in_sync | sort) == (.copies | sort) and
    (.complete | length) == (.holders | length))' >/dev/null
}

# Grows when a replica leaves a PG, even if it has returned since.
pg_epochs() { "$pflex" pg list -o json | jq '[.[].epoch] | add'; }

# configure FILE LINE...: adds top-level settings.
configure() { local text; text=$(cat "$1"); printf '%s\n' "${@:2}" "$text" >"$1"; }

# Restarts all processes together with their edited settings. `pflex up` would wait for servers that trust loopback
# and have no warnings.
restart_all() {
  local name
  "$pflex" down --dir "$cluster_dir" >>"$cluster_dir/up.log" 2>&1
  for name in mdm1 mdm2 mdm3 "${servers[@]}" sdc1; do process_start "$name"; done
  wait_for 60 "the volume" timeout 10 qemu-io -r -f raw -c 'read 0 64M' "$(nbd_uri bench)" || die "the cluster did not restart"
}

# Whether the server closes a data connection whose first byte is not that of TLS. One that accepts plaintext waits
# 5 s for the rest of the frame.
refuses_plaintext() (
  exec 3<>"/dev/tcp/127.0.0.1/$(sed -n 's/^data = .*:\([0-9]*\)"$/\1/p' "$cluster_dir/$1/config.toml")" || exit 1
  printf x >&3
  status=0
  read -r -t 2 -n 1 -u 3 _ 2>/dev/null || status=$?
  [ "$status" = 1 ]
)

# Encrypts all data connections. Those within a host are plaintext unless `trust_loopback` is off. The MDMs keep it on,
# so that the CLI needs no login.
encrypt_data() {
  local dir config name
  dir=$(realpath "$cluster_dir")/tls
  local new_key=(-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes)
  mkdir -m 700 "$dir"
  openssl req -x509 "${new_key[@]}" -days 2 -subj /CN=bench -keyout "$cluster_dir/ca-key.pem" -out "$dir/ca-cert.pem" 2>/dev/null
  openssl req "${new_key[@]}" -subj /CN=host -keyout "$dir/server-key.pem" 2>/dev/null |
    openssl x509 -req -CA "$dir/ca-cert.pem" -CAkey "$cluster_dir/ca-key.pem" -CAcreateserial -days 2 \
      -extfile <(echo 'subjectAltName=IP:127.0.0.1') -out "$dir/server-cert.pem" 2>/dev/null
  for config in "$cluster_dir"/mdm*/config.toml; do configure "$config" "tls_certificates = \"$dir\""; done
  for config in "$cluster_dir"/sd[sc]*/config.toml "$cluster_dir"/fio-*.toml; do
    [ ! -e "$config" ] || configure "$config" "tls_certificates = \"$dir\"" 'data_plane = "tls"' 'trust_loopback = false'
  done
  # Without loopback trust, this setting rejects every NBD client.
  sed -i '/^nbd_own_user_only/d' "$cluster_dir/sdc1/config.toml"
  restart_all
  for name in "${servers[@]}"; do
    wait_for 20 "$name to refuse plaintext" refuses_plaintext "$name" || die "server $name accepts plaintext data"
  done
}

# Gives the servers the smallest memory limit, which leaves each a metadata cache of 16 MiB, and sparse devices.
shrink_caches() {
  local name
  for name in "${servers[@]}"; do
    configure "$cluster_dir/$name/config.toml" 'memory_limit = "224MiB"'
    sed -i '/^\[\[device\]\]/a sparse = true' "$cluster_dir/$name/config.toml"
  done
  restart_all
}

# server_metric NAME: the sum over all servers.
server_metric() {
  local name
  for name in "${servers[@]}"; do
    curl -sf "http://$(sed -n 's/^management = "\(.*\)"$/\1/p' "$cluster_dir/$name/config.toml")/metrics"
  done | awk -v name="^$1[{ ]" '$0 ~ name { sum += $NF; n++ } END { if (!n) exit 1; printf "%.0f\n", sum }' ||
    die "the servers have no metric $1"
}
