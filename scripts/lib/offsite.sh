# shellcheck shell=bash disable=SC2154  # variables set by previously sourced scripts
# Gives the script's cluster a backup target and a peer, so that it exports all their metrics. Source after cluster.sh.

# peer ARGUMENTS...: runs pflex on the peer cluster, which exports no telemetry.
peer() {
  (
    unset PFLEX_MDM "${!OTEL_@}"
    XDG_CONFIG_HOME=$cluster_dir/peer-client "$pflex" "$@"
  )
}

# Replicates the new volume `remote` to a new cluster, and backs it and the metadata up to a directory.
offsite_start() {
  # The servers' ports are 100 apart, so the peer's lie between them.
  peer up --dir "$cluster_dir/peer" --port-offset $((port_offset + 50)) --mdm 1 --sds 2 --device-size 1GiB --no-mgmt \
    >>"$cluster_dir/up.log" 2>&1 || die "the peer cluster did not start"
  volume_ready remote 8MiB || die "the volume cannot be opened"
  head -c 1M /dev/urandom | nbdcopy - "$(nbd_uri remote)"
  mkdir "$cluster_dir/backups"
  "$pflex" backup target add near "$cluster_dir/backups" >/dev/null
  "$pflex" backup create --metadata --wait >/dev/null
  "$pflex" schedule create minutely --every 1m --keep 2 >/dev/null
  "$pflex" schedule assign minutely remote >/dev/null
  "$pflex" backup schedule set minutely --keep-last 2 >/dev/null
  peer peer invite east -o name | "$pflex" peer add west --token-file - --wait >/dev/null
  "$pflex" replication create remote remote --wait >/dev/null
  wait_for 120 "the first scheduled backup" answers "$scraped" pflex_backup_schedule_age_seconds
}

# Removes what offsite_start created, except for the volume.
offsite_end() {
  "$pflex" backup schedule remove minutely >/dev/null
  "$pflex" schedule delete minutely --yes >/dev/null
  wait_for 60 "the target's last job" "$pflex" backup target remove near --yes
  "$pflex" replication delete remote --yes >/dev/null
  wait_for 60 "the peer's removal" "$pflex" peer remove west --yes
  peer_end
}

peer_end() {
  if [ -d "$cluster_dir/peer" ]; then peer down --dir "$cluster_dir/peer" >/dev/null 2>&1 || true; fi
}
