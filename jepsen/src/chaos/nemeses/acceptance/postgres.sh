# shellcheck shell=bash disable=SC2154,SC2034  # variables shared with sandbox.rs and the other scripts
# The steps of a check: PostgreSQL runs pgbench on a volume while each cluster process is restarted in turn,
# gracefully and by SIGKILL. Finally all processes are killed at once.
#
# Each pgbench transaction adds one amount to an account, a teller, a branch and the history. The four sums therefore
# always agree, unless a write was lost, torn or applied twice. Data checksums are enabled as well.

postgres_socket=/mnt/pflex/socket
postgres_data=/mnt/pflex/fs/data

# PostgreSQL refuses to run as root.
as_postgres() { setpriv --reuid=postgres --regid=postgres --init-groups env -C / PATH="$postgres_bin:$PATH" "$@"; }
sql() { as_postgres psql -h "$postgres_socket" -qAtX -v ON_ERROR_STOP=1 -d postgres -c "$1"; }

postgres_start() {
  as_postgres pg_ctl start -w -t 120 -D "$postgres_data" -l "$disk_root/log/postgres" \
    -o "-c listen_addresses='' -c unix_socket_directories=$postgres_socket -c checkpoint_timeout=30s -c max_wal_size=256MB" >/dev/null
}

# Fails unless the sums of accounts, tellers, branches and history agree in one snapshot.
postgres_sums() {
  local sums; sums=$(sql "select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
    (select sum(bbalance) from pgbench_branches), (select coalesce(sum(delta), 0) from pgbench_history)") || return
  [ "$(tr '|' '\n' <<<"$sums" | sort -u | wc -l)" = 1 ] || { say "the sums differ: $sums"; return 1; }
}
postgres_transactions() { sql 'select count(*) from pgbench_history'; }
postgres_is_idle() { [ "$(sql "select count(*) from pg_stat_activity where application_name = 'pgbench'")" = 0 ]; }

# postgres_goes_on WHEN: more transactions are committed, no pgbench client has aborted, and the sums agree.
postgres_goes_on() {
  local before end; before=$(postgres_transactions) || die "$1: the database does not respond: $(tail -n 2 "$disk_root/log/postgres")"
  end=$(($(now_ms) + 120000))
  until [ "$(postgres_transactions)" -gt $((before + 50)) ]; do
    [ "$(now_ms)" -lt "$end" ] || die "$1: nothing is committed for 120 s"
    sleep 0.2
  done
  kill -0 "$postgres_load" 2>/dev/null || die "$1: pgbench has exited: $(tail -n 3 "$disk_root/log/pgbench")"
  if grep -qE 'abort|ERROR|FATAL' "$disk_root/log/pgbench"; then die "$1: $(grep -E 'abort|ERROR|FATAL' "$disk_root/log/pgbench" | head -n 2)"; fi
  if grep -qE 'PANIC|FATAL|could not (read|write|fsync)' "$disk_root/log/postgres"; then
    die "$1: $(grep -E 'PANIC|FATAL|could not' "$disk_root/log/postgres" | head -n 2)"
  fi
  if disk_has_errors; then die "$1: the file system reported an error"; fi
  postgres_sums || die "$1: the sums of the tables differ"
}

postgres_begin() {
  postgres_bin=$(compgen -G '/usr/lib/postgresql/*/bin' | sort -V | tail -n 1)
  mke2fs -q -t ext4 -F "$disk_root/disk/file"
  disk_mount
  mkdir "$disk_root/log" "$postgres_socket" "$postgres_data"
  chown postgres: "$disk_root/log" "$postgres_socket" "$postgres_data"
  as_postgres initdb --data-checksums --auth=trust -D "$postgres_data" >/dev/null
  postgres_start
  as_postgres pgbench -h "$postgres_socket" -q -i -s 10 postgres >/dev/null 2>&1
  # Verify that the check detects a planted inconsistency.
  sql 'update pgbench_accounts set abalance = 1 where aid = 7'
  if postgres_sums 2>/dev/null; then die "the check missed a planted inconsistency"; fi
  sql 'update pgbench_accounts set abalance = 0 where aid = 7'
  # shellcheck disable=SC2094  # pgbench is the program, and the name of its log
  (cd "$disk_root/log" && as_postgres env -C "$disk_root/log" pgbench -h "$postgres_socket" -n -c 4 -T 7200 --log postgres >pgbench 2>&1) & postgres_load=$!
  postgres_goes_on "before the first restart"
}

postgres_end() {
  local longest transactions
  # Not SIGINT: child processes ignore it when this script runs in the background.
  kill -TERM "$(pgrep -u postgres -x pgbench)"
  wait "$postgres_load" || true
  # Commits in flight outlive their client.
  wait_for 120 "the sessions of pgbench to end" postgres_is_idle
  transactions=$(postgres_transactions)
  longest=$(cat "$disk_root"/log/pgbench_log.* | awk '$3 > most { most = $3 } END { print int(most / 1000) }')
  # Verify again from the volume, with cold caches.
  as_postgres pg_ctl stop -w -m fast -D "$postgres_data" >/dev/null
  umount "$disk_root/fs"
  e2fsck -fn "$disk_root/disk/file" >"$cluster_dir/e2fsck" 2>&1 || die "e2fsck: $(tail -n 3 "$cluster_dir/e2fsck")"
  disk_mount
  as_postgres pg_checksums --check -D "$postgres_data" >"$cluster_dir/checksums" 2>&1 || die "pg_checksums: $(tail -n 3 "$cluster_dir/checksums")"
  postgres_start
  postgres_sums || die "the sums of the tables differ after a restart of the database"
  [ "$(postgres_transactions)" = "$transactions" ] ||
    die "$transactions transactions before a restart of the database, $(postgres_transactions) after it"
  as_postgres pg_amcheck -h "$postgres_socket" --install-missing --heapallindexed -d postgres >"$cluster_dir/amcheck" 2>&1 ||
    die "pg_amcheck: $(tail -n 3 "$cluster_dir/amcheck")"
  as_postgres pg_ctl stop -w -m fast -D "$postgres_data" >/dev/null
  umount "$disk_root/fs"
  disk_detach
  result="$transactions transactions, the sums agree, longest transaction $longest ms"
}
