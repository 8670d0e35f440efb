#!/usr/bin/env python3
"""Writes the Grafana dashboards of deploy/grafana/ from the tables below, and their presets in deploy/container/dashboards/.

A panel is its question, its unit and its queries; what Grafana wants around that is alike for all of them. With --check
nothing is written, and the exit status is 1 if a file is not what this script would write.
"""
import json
import re
import sys
from collections.abc import Callable
from pathlib import Path

OUT = Path(__file__).resolve().parents[2] / "deploy" / "grafana"
CONTAINER_OUT = OUT.parent / "container" / "dashboards"
# The export interval of compose.yaml and `pflex up --grafana`.
CONTAINER_INTERVAL = "2s"
# A metric's name and its matchers. The first alternative passes over lists of labels, whose names look the same.
SELECTOR = re.compile(r"\b(?:by|on) \([^)]*\)|\b((?:pflex|process|rpc)_\w+)(?:\{([^}]*)\})?")
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
VOLUME = '{pflex_volume_id=~"$volume"}'
# Grafana makes $__rate_interval at least four times a query's min step, or else four times the data source's 15 s. That
# would be one sample at the default interval of OTLP exports and of Prometheus's scrapes, and a rate needs two.
SAMPLE_INTERVAL = {"name": "sample_interval", "label": "Sample interval", "type": "custom",
                   "description": "How often metrics are exported or scraped. Rates average over four intervals.",
                   "query": "2s,5s,10s,15s,30s,1m,2m,5m", "current": {"text": "1m", "value": "1m", "selected": True}}

# A pushed series outlives its process by five minutes, so a killed leader still seems to lead. The real leader has the
# highest term. `last_over_time` keeps a failed scrape from looking like an election.
LEADER_TERM = "pflex_mdm_raft_term * pflex_mdm_raft_leading"
EARLIER_LEADER_TERM = ("last_over_time(pflex_mdm_raft_term[5m] offset $__interval)"
                       " * last_over_time(pflex_mdm_raft_leading[5m] offset $__interval)")
SERVERS_DOWN = 'pflex_cluster_component_count{pflex_component_kind="sds", pflex_state="down"}'
ANNOTATIONS = [
    {"name": "Leader changes", "iconColor": "blue", "titleFormat": "MDM leader changed",
     "textFormat": "{{instance}} is the leader",
     "expr": f"max by (instance) ({LEADER_TERM}) > scalar(max({EARLIER_LEADER_TERM}))"},
    {"name": "Servers down", "iconColor": "red", "titleFormat": "A storage server is down",
     "textFormat": "`pflex event list` names it",
     "expr": f"max({SERVERS_DOWN} and on (instance) topk(1, {LEADER_TERM})) > 0"},
]


def p99(histogram, by, where=""):
    """The time within which 99 of 100 requests were done."""
    return f"histogram_quantile(0.99, sum by (le, {by}) (rate({histogram}_bucket{where}[$__rate_interval])))"


def per_second(counter, by, where=""):
    return f"sum by ({by}) (rate({counter}{where}[$__rate_interval]))"


def graph(title, unit, description, *queries, width=12, kind="timeseries"):
    """Each query is an expression and the legend of its lines."""
    return {"title": title, "unit": unit, "description": description, "queries": queries, "width": width, "kind": kind}


def each_selector(expr: str, rewrite: Callable[[re.Match[str]], str]) -> str:
    return SELECTOR.sub(lambda match: rewrite(match) if match[1] else match[0], expr)


def fresh(expr: str) -> str:
    """Evaluates on the last samples of the past two intervals and 15 s, however long the store itself keeps a series.

    That spans an election: an interval from the old leader's last sample to its end, and one to the new leader's first.
    """
    # Prometheus 2 cannot add durations, but it reads `1m15000ms` and `10s15000ms`.
    last = "last_over_time({0}[${{sample_interval}}15000ms]{1})"
    return each_selector(expr, lambda match: (
        f"({last.format(match[0], '')} or {last.format(match[0], ' offset ${sample_interval}')})"))


# Orders the MDMs by term, and the leader first within a term. The window exceeds that of `fresh` at every interval.
RANK = "(last_over_time(pflex_mdm_raft_term[15m]) + last_over_time(pflex_mdm_raft_leading[15m]) / 2)"


def of_leader(expr: str) -> str:
    """The values of the newest leader that has any, so that the former leader's stay until its successor's arrive."""
    return f"({fresh(expr)}) and on (instance) topk(1, {RANK} and on (instance) ({fresh(expr)}))"


def number(title, description, query, unit="short", width=4, levels=((1, "red"),), words=None, optional=False):
    """The present value: green below the first of its levels, red if missing.

    An optional number counts objects that a cluster may lack. It is then -1, shown as "n/a", as long as there is a leader.
    """
    words = {str(value): {"text": word} for value, word in enumerate(words or ())}
    if optional:
        query += f" or -count(max({fresh('pflex_cluster_health')}))"
        words["-1"] = {"text": "n/a", "color": "blue"}
    panel = graph(title, unit, description, (query, ""), width=width, kind="stat")
    return panel | {"levels": ((0, "green"), *levels), "words": words}


# What the leading MDM alone tells (`pflex_cluster_...`, `pflex_pool_...`) is taken by `max` or `of_leader`: after an election
# a store has the last values of the one before for a while, beside those of the new one.
OVERVIEW = [
    number("Health", "Cluster health; `pflex status` lists the reasons. No data: there is no MDM leader, or its metrics do not arrive.",
           f"max({of_leader('pflex_cluster_health')})", levels=((1, "orange"), (2, "red")), words=("ok", "degraded", "critical")),
    number("Unavailable PGs", "Placement groups with no in-sync replica in service. Their IO is blocked.",
           "sum(" + of_leader('pflex_pool_group_count{pflex_state="unavailable"}') + ")", optional=True),
    number("Degraded PGs", "Placement groups that serve IO with reduced redundancy. Another failure may make them unavailable.",
           "sum(" + of_leader('pflex_pool_group_count{pflex_state="degraded"}') + ")", optional=True, levels=((1, "orange"),)),
    number("Unreadable chunks", "Chunks that are unreadable on every replica. `pflex event list` names the volume.",
           f"sum({fresh('pflex_sds_chunk_unreadable')})"),
    number("Stale or down processes", "MDMs, servers and clients whose heartbeat is overdue. `pflex health` lists them.",
           "sum(" + of_leader('pflex_cluster_component_count{pflex_state=~"stale|down"}') + ")",
           levels=((1, "orange"),)),
    number("Devices down", "Devices that are not in service. `pflex device list` lists them.",
           "max(" + of_leader('pflex_cluster_device_count{pflex_state="out_of_service"}') + ")", levels=((1, "orange"),)),
    graph("Placement groups by state", "short",
          "The effect of failures on redundancy, and the recovery. A gap means that there was no MDM leader.",
          ("sum by (pflex_state) (max by (pflex_pool_name, pflex_state) (pflex_pool_group_count))", "{{pflex_state}}")),
    graph("Client latency, p99", "s",
          "Request latency as applications see it. A spike at a PG state change is the cost of a failover.",
          (p99("pflex_sdc_io_duration_seconds", "pflex_operation"), "{{pflex_operation}}")),
    graph("Client IOPS", "iops", "Requests completed per second, across all volumes.",
          (per_second("pflex_sdc_io_duration_seconds_count", "pflex_operation"), "{{pflex_operation}}")),
    graph("Client throughput", "Bps", "Bytes read and written per second, across all volumes.",
          (per_second("pflex_sdc_io_transferred_bytes_total", "pflex_operation"), "{{pflex_operation}}")),
    graph("PGs left to copy", "short",
          "Remaining work of rebuilds, drains and rebalances. `pflex rebuild list` estimates the time left.",
          ("max(pflex_cluster_job_left)", "PGs")),
    graph("Space used", "percentunit", "Usage of the fullest device in each pool. At 100 %, writes that need new space fail.",
          ("max by (pflex_pool_name) (pflex_pool_fullness_ratio)", "{{pflex_pool_name}}")),
]

LEADING = f"(pflex_mdm_raft_leading and {fresh('pflex_mdm_raft_leading')})"

QUORUM = [
    graph("Leader", "short", "1 for the leader. While no member is the leader, the cluster accepts no changes.",
          (f"max by (instance) ({LEADING} * (pflex_mdm_raft_term >= bool scalar(max(pflex_mdm_raft_term * {LEADING}))))",
           "{{instance}}")),
    graph("Term", "short", "Each step is an election. Steps without a restart mean a slow disk or network between MDMs.",
          ("max by (instance) (pflex_mdm_raft_term)", "{{instance}}")),
    graph("Leader changes", "short", "Leader changes seen by each member since it started.",
          ("max by (instance) (pflex_mdm_raft_leader_changes_total)", "{{instance}}")),
    graph("Time without quorum", "s", "How long each member has had no contact with a quorum.",
          ("max by (instance) (pflex_mdm_raft_silence_seconds)", "{{instance}}")),
    graph("Time since last response", "s", "Time since each follower responded to the leader. A rising line is an unreachable member.",
          ("max by (pflex_mdm_id) (pflex_mdm_raft_member_silence_seconds)", "MDM {{pflex_mdm_id}}")),
    graph("Replication lag", "short", "Log entries behind the leader. Persistent lag means a slow disk or a snapshot transfer.",
          ("max by (pflex_mdm_id) (pflex_mdm_raft_member_lag)", "MDM {{pflex_mdm_id}}")),
    graph("Commands applied", "ops", "Log entries applied per second, by member. All members apply the same entries.",
          ("sum by (instance) (rate(pflex_mdm_raft_log_applied[$__rate_interval]))", "{{instance}}")),
    graph("Log syncs", "ops", "Syncs per second and member. Each command waits for one on a majority of the members.",
          (per_second("pflex_mdm_raft_log_synced_total", "instance"), "{{instance}}")),
    graph("Raft log latency, p99", "s",
          "Each command is synced, committed by a majority, and then applied.",
          (p99("pflex_mdm_raft_log_sync_duration_seconds", "instance"), "{{instance}} sync"),
          (p99("pflex_mdm_raft_commit_duration_seconds", "instance"), "{{instance}} commit"),
          (p99("pflex_mdm_raft_apply_duration_seconds", "instance"), "{{instance}} apply")),
    graph("MDM request latency, p99", "s", "By method, measured on the MDMs. Long-lived streams show high values.",
          (p99("rpc_server_call_duration_seconds", "rpc_method", '{rpc_method!~".*Management/.*"}'), "{{rpc_method}}")),
]

IO = [
    graph("Latency by volume, p99", "s", "The ten slowest volumes, writes and reads together.",
          ("topk(10, " + p99("pflex_sdc_io_duration_seconds", "pflex_volume_id", '{pflex_operation!="flush"}') + ")",
           "{{pflex_volume_id}}")),
    graph("Server latency, p99", "s",
          "From admission to reply. If this is low and volume latency is high, check the network, limits and clients.",
          (p99("pflex_sds_io_duration_seconds", "instance, pflex_operation"), "{{instance}} {{pflex_operation}}")),
    graph("Device latency, p99", "s", "Every write waits for `journal` on each replica.",
          (p99("pflex_sds_disk_operation_duration_seconds", "pflex_operation"), "{{pflex_operation}}")),
    graph("IOPS by server", "iops", "A server far above the others is primary for too many PGs.",
          (per_second("pflex_sds_io_duration_seconds_count", "instance"), "{{instance}}")),
    graph("Retries", "ops", "Requests retried because a server was down or busy, or a PG moved.",
          (per_second("pflex_sdc_io_retried_total", "instance"), "{{instance}}")),
    graph("Failed requests", "ops", "Errors returned to applications.",
          (per_second("pflex_sdc_io_failed_total", "instance"), "{{instance}}")),
    graph("Throttled requests", "short", "Requests currently delayed by the limits of their mapping.",
          ("sum by (pflex_volume_id) (pflex_sdc_io_throttled_waiting)", "{{pflex_volume_id}}")),
    graph("Requests with rejected tokens", "ops", "`pflex token refused` lists the clients that sent invalid tokens.",
          (per_second("pflex_sds_io_refused_total", "instance"), "{{instance}}")),
]

SERVERS = [
    graph("Devices by state", "short", "As reported by each server.",
          ("sum by (instance, pflex_state) (pflex_sds_device_count)", "{{instance}} {{pflex_state}}")),
    graph("Space used by device", "percentunit",
          "Replicas are rebalanced automatically; a device far above the others is awaiting a rebalance.",
          ("max by (pflex_device_id) (pflex_sds_device_usage_bytes / pflex_sds_device_limit_bytes)",
           "device {{pflex_device_id}}")),
    graph("Journal latency by device, p99", "s", "A slow device delays every PG that has a replica on it.",
          (p99("pflex_sds_disk_operation_duration_seconds", "pflex_device_id", '{pflex_operation="journal"}'),
           "device {{pflex_device_id}}")),
    graph("Journal in use", "percentunit", "Data to replay after a crash. A journal that stays full slows writes.",
          ("max by (pflex_device_id) (pflex_sds_journal_usage_bytes / pflex_sds_journal_limit_bytes)",
           "device {{pflex_device_id}}")),
    graph("Journal queue", "short", "Changes that are not durable yet. Blocked changes wait for a checkpoint to free space.",
          ("max by (pflex_device_id) (pflex_sds_journal_pending)", "device {{pflex_device_id}}"),
          ("max by (pflex_device_id) (pflex_sds_journal_blocked)", "device {{pflex_device_id}}, blocked")),
    graph("Checkpoints", "ops", "Checkpoints per second. They run while a journal is half full or its device is idle.",
          (per_second("pflex_sds_checkpoint_completed_total", "pflex_device_id"), "device {{pflex_device_id}}")),
    graph("Checkpoint backlog", "short", "Chunks and PGs with changes that are only in the journal.",
          ("max by (pflex_device_id) (pflex_sds_checkpoint_backlog)", "device {{pflex_device_id}}")),
    graph("Primary PGs by device", "short", "Reads and writes of a PG go to its primary.",
          ('sum by (pflex_device_id) (pflex_sds_group_count{pflex_role="primary"})', "device {{pflex_device_id}}")),
    graph("Metadata in memory", "bytes", "The index stays resident. The cache fills up to its share of memory_limit.",
          ("max by (pflex_device_id) (pflex_sds_index_usage_bytes)", "device {{pflex_device_id}}, index"),
          ("max by (pflex_device_id) (pflex_sds_cache_usage_bytes)", "device {{pflex_device_id}}, cache")),
    graph("Metadata cache", "ops", "Each miss reads from disk. If misses slow down IO, raise memory_limit.",
          (per_second("pflex_sds_cache_hits_total", "pflex_device_id"), "device {{pflex_device_id}}, hits"),
          (per_second("pflex_sds_cache_misses_total", "pflex_device_id"), "device {{pflex_device_id}}, misses")),
    graph("Packet loss by link", "percentunit",
          "The 20 links with the most lost probes, from servers, clients and MDMs. All links to a dead process lose all.",
          ("topk(20, max by (instance, pflex_link_peer) (pflex_link_loss_ratio))", "{{instance}} to {{pflex_link_peer}}")),
    graph("Round-trip time by link", "s", "The 20 slowest links, as the kernel measures them. `pflex links` lists all.",
          ("topk(20, max by (instance, pflex_link_peer) (pflex_link_rtt_seconds))", "{{instance}} to {{pflex_link_peer}}")),
    graph("Process memory", "bytes", "All processes that are scraped.",
          ("process_memory_usage_bytes", "{{instance}}")),
    graph("CPU usage", "short", "1 equals one fully used core.",
          (per_second("process_cpu_time_seconds_total", "instance"), "{{instance}}")),
]

REBUILD = [
    graph("Placement groups by pool and state", "short", "A rebuild is complete when no PG is degraded.",
          ("max by (pflex_pool_name, pflex_state) (pflex_pool_group_count)", "{{pflex_pool_name}} {{pflex_state}}")),
    graph("Jobs by state", "short", "Rebuilds, drains and rebalances. A waiting job needs free space, servers, or permission to proceed.",
          ("max by (pflex_state) (pflex_cluster_job_count)", "{{pflex_state}}")),
    graph("Rebuild: left to copy", "bytes", "Data left to compare or send to resyncing replicas, by source device.",
          ("sum by (pflex_device_id) (pflex_sds_resync_left_bytes)", "device {{pflex_device_id}}")),
    graph("Rebuild: sent", "Bps", "`pflex rebuild policy` sets the rate limit.",
          (per_second("pflex_sds_resync_sent_bytes_total", "pflex_device_id"), "device {{pflex_device_id}}")),
    graph("Scrub: chunks left", "short", "Chunks remaining in the current pass.",
          ("sum by (pflex_device_id) (pflex_sds_scrub_left)", "device {{pflex_device_id}}")),
    graph("Scrub errors", "ops",
          "Unreadable blocks are disk faults. Replicas that differ indicate a bug: see the PflexCopiesDiffer runbook.",
          (per_second("pflex_sds_scrub_found_total", "pflex_device_id, pflex_fault"), "device {{pflex_device_id}} {{pflex_fault}}")),
    graph("Unreadable blocks", "ops", "Blocks are repaired immediately from another replica if possible; otherwise they are lost.",
          (per_second("pflex_sds_block_repaired_total", "pflex_device_id"), "device {{pflex_device_id}} repaired"),
          (per_second("pflex_sds_block_unreadable_total", "pflex_device_id"), "device {{pflex_device_id}} lost")),
    graph("Stuck PGs", "short", "PGs whose only in-sync replica failed to apply a write.",
          ("sum by (pflex_device_id) (pflex_sds_group_stuck)", "device {{pflex_device_id}}")),
]

ERASURE = [
    graph("Failures survived", "short",
          "How many more servers or fault sets each erasure-coded pool can lose. A gap: some data may be unreadable.",
          ("min by (pflex_pool_name) (pflex_pool_failures_survived)", "{{pflex_pool_name}}")),
    graph("Overhead", "short", "Bytes stored for a byte of data. Unsealed and dead data raise it; compression lowers it.",
          ("max by (pflex_pool_name) (pflex_pool_overhead_ratio)", "{{pflex_pool_name}}")),
    graph("Coded and stored", "bytes", "Data in stripes before compression, and all that the pool's devices allocate.",
          ("max by (pflex_pool_name) (pflex_pool_coded_bytes)", "{{pflex_pool_name}} coded"),
          ("max by (pflex_pool_name) (pflex_pool_stored_bytes)", "{{pflex_pool_name}} stored")),
    graph("Left to seal", "bytes", "Data that is still replicated, and overwritten data that is still in stripes.",
          ("max by (pflex_pool_name) (pflex_pool_unsealed_bytes)", "{{pflex_pool_name}} unsealed"),
          ("max by (pflex_pool_name) (pflex_pool_dead_bytes)", "{{pflex_pool_name}} dead")),
    graph("Seals", "ops", "Stripes sealed or abandoned, and writes that waited for sealing to free space.",
          (per_second("pflex_sds_seal_completed_total", "pflex_result"), "{{pflex_result}}"),
          ("sum(rate(pflex_sds_seal_write_waits_total[$__rate_interval]))", "writes that waited")),
    graph("Shards", "ops", "Degraded reads decode around a holder that is down, slow or incomplete.",
          ("sum(rate(pflex_sds_shard_reads_total[$__rate_interval]))", "reads"),
          ("sum(rate(pflex_sds_shard_degraded_reads_total[$__rate_interval]))", "degraded reads"),
          ("sum(rate(pflex_sds_shard_rebuilt_total[$__rate_interval]))", "rebuilt")),
    graph("Pools with findings", "short", "`pflex status` names the pools, and the remedies.",
          ("max by (pflex_finding_code) (pflex_cluster_finding_count"
           '{pflex_finding_code=~"shards-unavailable|cannot-heal|writers-slowed|sealing-blocked"})',
           "{{pflex_finding_code}}"), width=24),
]

ONE_VOLUME = [
    graph("Latency, p99", "s", "Request latency as applications see it.",
          (p99("pflex_sdc_io_duration_seconds", "pflex_operation", VOLUME), "{{pflex_operation}}")),
    graph("Longest stall", "s", "The highest latency of a retried request since the client started.",
          (f"max by (instance) (pflex_sdc_io_stall_longest_seconds{VOLUME})", "{{instance}}")),
    graph("Requests", "iops", "Completed per second.",
          (per_second("pflex_sdc_io_duration_seconds_count", "pflex_operation", VOLUME), "{{pflex_operation}}")),
    graph("Throughput", "Bps", "Read and written per second.",
          (per_second("pflex_sdc_io_transferred_bytes_total", "pflex_operation", VOLUME), "{{pflex_operation}}")),
    graph("Retries, throttling and errors", "ops", "Requests per second. `pflex why volume` shows the cause.",
          (f"sum(rate(pflex_sdc_io_retried_total{VOLUME}[$__rate_interval]))", "retried"),
          (f"sum(rate(pflex_sdc_io_throttled_total{VOLUME}[$__rate_interval]))", "throttled"),
          (f"sum(rate(pflex_sdc_io_failed_total{VOLUME}[$__rate_interval]))", "failed")),
    graph("Writes in flight", "short", "Normally the application's queue depth; higher when IO is slow.",
          (f"sum by (instance) (pflex_sdc_write_active{VOLUME})", "{{instance}}")),
]

ISSUE = '{rpc_method=~".*Tokens/Issue"}'

TOKENS = [
    graph("Tokens issued", "ops", "Per second. A client renews each volume's token well before it expires.",
          (per_second("pflex_mdm_token_issued_total", "pflex_token_scope"), "{{pflex_token_scope}}")),
    graph("Token requests denied", "ops", "A client requested a volume that it may not access, or an operation that cannot be planned now.",
          (per_second("pflex_mdm_token_refused_total", "pflex_token_scope"), "{{pflex_token_scope}}")),
    graph("Token issue latency, p99", "s", "In per-io mode, every application request waits for a token.",
          (p99("rpc_server_call_duration_seconds", "instance", ISSUE), "{{instance}}")),
    graph("Requests with rejected tokens", "ops",
          "By device. A few are normal after an unmap; a sustained rate means a revoked client or clock skew.",
          (per_second("pflex_sds_io_refused_total", "pflex_device_id"), "device {{pflex_device_id}}")),
]

REPLICATION = "pflex_replication_name"
TARGET = "pflex_backup_target"
SCHEDULE = f"{TARGET}, pflex_schedule_name"

OFFSITE = [
    number("Objectives missed", "Replications whose lag exceeds their objective. n/a: nothing has been replicated.",
           f"sum({of_leader('pflex_replication_lag_seconds > bool pflex_replication_objective_seconds')})", optional=True,
           levels=((1, "orange"),)),
    number("Split brain", "Replications with a primary on both sides. Nothing is sent until one side is demoted.",
           "sum(" + of_leader('pflex_replication_state{pflex_state="split_brain"}') + ")", optional=True),
    number("Peers unreachable", "`pflex peer list` shows the cause.",
           f"sum({of_leader('1 - pflex_peer_reachable')})", optional=True, levels=((1, "orange"),)),
    number("Backups overdue", "Schedules, also of the metadata, without a backup for two intervals. n/a: there is no target.",
           f"sum({of_leader('pflex_backup_schedule_overdue or pflex_backup_metadata_overdue')})", optional=True,
           levels=((1, "orange"),)),
    number("Failed jobs", "Backup jobs that failed in the last hour. `pflex backup job list` shows the cause.",
           f"sum({of_leader('pflex_backup_job_failed')})", optional=True, levels=((1, "orange"),)),
    number("Targets unusable", "`pflex backup target list` shows the cause.",
           f"sum({of_leader('1 - pflex_backup_target_usable')})", optional=True, levels=((1, "orange"),)),
    graph("Replication lag", "s", "The age of the standby's data, which a failover would start from. It drops with each transfer.",
          (f"max by ({REPLICATION}) (pflex_replication_lag_seconds)", "{{pflex_replication_name}}"),
          (f"max by ({REPLICATION}) (pflex_replication_objective_seconds)", "{{pflex_replication_name}} objective")),
    graph("Replications by state", "short", "`pflex replication list` names them.",
          (f"sum by (pflex_state) (max by ({REPLICATION}, pflex_state) (pflex_replication_state))", "{{pflex_state}}")),
    graph("Last transfer: size", "bytes", "Volume data changed between two recovery points.",
          (f"max by ({REPLICATION}) (pflex_replication_transfer_size_bytes)", "{{pflex_replication_name}}")),
    graph("Last transfer: duration", "s", "If this nears half of the objective, the link or the bandwidth limit is too slow.",
          (f"max by ({REPLICATION}) (pflex_replication_transfer_duration_seconds)", "{{pflex_replication_name}}")),
    graph("Age of the newest backup, by schedule", "s", "A line that keeps rising is a schedule that makes no backups.",
          (f"max by ({SCHEDULE}) (pflex_backup_schedule_age_seconds)", "{{pflex_schedule_name}} in {{pflex_backup_target}}"),
          (f"max by ({TARGET}) (pflex_backup_metadata_age_seconds)", "metadata in {{pflex_backup_target}}")),
    graph("Age of the newest backup, by volume", "s", "The ten volumes, among those with backups, that would lose the most.",
          ("topk(10, min by (pflex_volume_id) (pflex_backup_volume_age_seconds))", "volume {{pflex_volume_id}}")),
    graph("Backup jobs", "short", "A job stays queued while it waits for an earlier job or for a worker.",
          (f"max by ({TARGET}, pflex_state) (pflex_backup_job_count)", "{{pflex_backup_target}} {{pflex_state}}"), width=24),
]

DASHBOARDS = {
    "overview": ("pflex: cluster", "Health, redundancy, client IO and capacity.", OVERVIEW),
    "quorum": ("pflex: quorum", "MDM leadership, replication and latency.", QUORUM),
    "io": ("pflex: IO", "IO latency by layer, retries and errors.", IO),
    "servers": ("pflex: servers and devices", "State, usage and journals of servers and devices, and the network.", SERVERS),
    "rebuild": ("pflex: rebuild and health", "Rebuild progress and scrub results.", REBUILD),
    "erasure": ("pflex: erasure coding", "Redundancy, overhead and sealing of erasure-coded pools.", ERASURE),
    "offsite": ("pflex: backups and replication", "Replication lag, backup age and failed jobs.", OFFSITE),
    "tokens": ("pflex: tokens", "IO tokens issued, denied and rejected.", TOKENS),
    "volume": ("pflex: one volume", "Latency, throughput and errors of one volume.", ONE_VOLUME),
}


def panel(number_, spec, x, y, height):
    """One panel as Grafana has it."""
    defaults = {"unit": spec["unit"], "min": 0}
    options = {"legend": {"displayMode": "list", "placement": "bottom"}, "tooltip": {"mode": "multi", "sort": "desc"}}
    if spec["kind"] == "stat":
        # Grafana gives "No data" the base colour.
        steps = [{"color": "red", "value": None}] + [{"color": c, "value": v} for v, c in spec["levels"]]
        defaults["thresholds"] = {"mode": "absolute", "steps": steps}
        options = {"colorMode": "background", "graphMode": "none", "reduceOptions": {"calcs": ["lastNotNull"]}}
        if spec["words"]:
            defaults["mappings"] = [{"type": "value", "options": spec["words"]}]
    targets = [{"refId": chr(ord("A") + i), "datasource": SOURCE, "expr": expr, "legendFormat": legend}
               for i, (expr, legend) in enumerate(spec["queries"])]
    for target in targets:
        if "$__rate_interval" in target["expr"]:
            target["interval"] = "$sample_interval"
        if spec["kind"] == "stat":
            # A range query would keep showing the last value before an outage.
            target |= {"instant": True, "range": False}
    return {"id": number_, "type": spec["kind"], "title": spec["title"], "description": spec["description"],
            "gridPos": {"x": x, "y": y, "w": spec["width"], "h": height}, "datasource": SOURCE, "targets": targets,
            "fieldConfig": {"defaults": defaults, "overrides": []}, "options": options}


def dashboard(name, title, description, specs):
    """Panels go from left to right, and to a new line where one does not fit."""
    panels, x, y, height = [], 0, 0, 0
    for spec in specs:
        if x + spec["width"] > 24:
            x, y = 0, y + height
        height = 4 if spec["kind"] == "stat" else 8
        panels.append(panel(len(panels) + 1, spec, x, y, height))
        x += spec["width"]
    # Without `current`, Grafana takes the first data source.
    variables = [{"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus",
                  "current": {"text": "default", "value": "default", "selected": True}}]
    variables.append(SAMPLE_INTERVAL)
    if name == "volume":
        query = "label_values(pflex_sdc_io_duration_seconds_count, pflex_volume_id)"
        variables.append({"name": "volume", "label": "Volume", "type": "query", "datasource": SOURCE, "refresh": 2,
                          "query": {"query": query, "refId": "volume"}, "sort": 3})
    links = [{"type": "dashboards", "title": "pflex", "tags": ["pflex"], "asDropdown": True, "keepTime": True,
              "includeVars": True, "targetBlank": False, "icon": "", "tooltip": ""}]
    annotations = [one | {"datasource": SOURCE, "enable": True, "step": "15s"} for one in ANNOTATIONS]
    return {"uid": f"pflex-{name}", "title": title, "description": description, "tags": ["pflex"], "schemaVersion": 39,
            "editable": True, "refresh": "5s", "time": {"from": "now-1h", "to": "now"}, "links": links,
            "templating": {"list": variables}, "annotations": {"list": annotations}, "panels": panels}


def for_containers(text: str) -> str:
    """Presets a dashboard for the shipped store. Grafana cannot take a variable's value from its provisioning."""
    board = json.loads(text)
    # In a longer range, Grafana's step would exceed the interval.
    board["time"]["from"] = "now-15m"
    for variable in board["templating"]["list"]:
        if variable["name"] == "sample_interval":
            variable["current"] |= {"text": CONTAINER_INTERVAL, "value": CONTAINER_INTERVAL}
    for annotation in board["annotations"]["list"]:
        annotation["step"] = CONTAINER_INTERVAL
    # VictoriaMetrics caches the series of a selector for 10 s, which hides a new leader's, and no flag turns that off.
    # This matcher is true of every series, and differs at each refresh.
    for query in board["annotations"]["list"] + [target for one in board["panels"] for target in one["targets"]]:
        query["expr"] = each_selector(query["expr"], lambda match: (
            match[1] + "{" + (f"{match[2]}, " if match[2] else "") + 'refresh!="$__to"}'))
    return json.dumps(board) + "\n"


def main():
    stale = []
    for name, (title, description, specs) in DASHBOARDS.items():
        general = json.dumps(dashboard(name, title, description, specs), indent=1) + "\n"
        for file, text in ((OUT / f"{name}.json", general), (CONTAINER_OUT / f"{name}.json", for_containers(general))):
            if "--check" not in sys.argv:
                file.write_text(text)
            elif not file.exists() or file.read_text() != text:
                stale.append(str(file.relative_to(OUT.parent)))
    if stale:
        sys.exit(f"error: not what scripts/build/dashboards.py writes: {', '.join(stale)}")


main()
