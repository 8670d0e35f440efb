#!/usr/bin/env python3
"""Writes the Grafana dashboards of deploy/grafana/ from the tables below.

A panel is its question, its unit and its queries; what Grafana wants around that is alike for all of them. With --check
nothing is written, and the exit status is 1 if a file is not what this script would write.
"""
import json
import sys
from pathlib import Path

OUT = Path(__file__).resolve().parents[2] / "deploy" / "grafana"
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
VOLUME = '{pflex_volume_id=~"$volume"}'


def p99(histogram, by, where=""):
    """The time within which 99 of 100 requests were done."""
    return f"histogram_quantile(0.99, sum by (le, {by}) (rate({histogram}_bucket{where}[$__rate_interval])))"


def per_second(counter, by, where=""):
    return f"sum by ({by}) (rate({counter}{where}[$__rate_interval]))"


def graph(title, unit, description, *queries, width=12, kind="timeseries"):
    """Each query is an expression and the legend of its lines."""
    return {"title": title, "unit": unit, "description": description, "queries": queries, "width": width, "kind": kind}


def number(title, description, query, unit="short", width=4, levels=((1, "red"),), words=None):
    """One number that is green below the first of its levels."""
    panel = graph(title, unit, description, (query, ""), width=width, kind="stat")
    return panel | {"levels": levels, "words": words}


# What the leading MDM alone tells (`pflex_cluster_...`, `pflex_pool_...`) is taken by `max`, never added up: after an election
# a store has the last values of the one before for a while, beside those of the new one.
OVERVIEW = [
    number("Health", "What `pflex status` says; it has the reasons, too. No data: no MDM leads, or none is scraped.",
           "max(pflex_cluster_health)", levels=((1, "orange"), (2, "red")), words=("well", "degraded", "critical")),
    number("Groups without service", "Placement groups of which no good copy is there. Their IO waits.",
           'sum(max by (pflex_pool_name) (pflex_pool_group_count{pflex_state="unavailable"}))'),
    number("Groups with fewer copies", "They serve, but the loss of another server or disk may stop them.",
           'sum(max by (pflex_pool_name) (pflex_pool_group_count{pflex_state="degraded"}))', levels=((1, "orange"),)),
    number("Chunks that cannot be read", "Data that no copy has any more. An event names the volume.",
           "sum(pflex_sds_chunk_unreadable)"),
    number("Processes that are away", "MDMs, storage servers and clients that have stopped reporting. `pflex health` names them.",
           'sum(max by (pflex_component_kind, pflex_state) (pflex_cluster_component_count{pflex_state=~"stale|down"}))',
           levels=((1, "orange"),)),
    number("Disks out of service", "`pflex device list` names them.",
           'max(pflex_cluster_device_count{pflex_state="out_of_service"})', levels=((1, "orange"),)),
    graph("Placement groups by state", "short",
          "What a loss did to the data, and when it was whole again. Without a leader nobody counts them: a gap.",
          ("sum by (pflex_state) (max by (pflex_pool_name, pflex_state) (pflex_pool_group_count))", "{{pflex_state}}")),
    graph("Latency of applications, 99 of 100", "s",
          "From an application's request to its answer. A pause here beside a step on the left is what a loss cost.",
          (p99("pflex_sdc_io_duration_seconds", "pflex_operation"), "{{pflex_operation}}")),
    graph("Requests of applications", "iops", "Completed per second, of all volumes.",
          (per_second("pflex_sdc_io_duration_seconds_count", "pflex_operation"), "{{pflex_operation}}")),
    graph("Bytes of applications", "Bps", "Read and written per second, of all volumes.",
          (per_second("pflex_sdc_io_transferred_bytes_total", "pflex_operation"), "{{pflex_operation}}")),
    graph("Groups left to copy", "short",
          "What rebuilds, drains and rebalances have still to do. `pflex rebuild list` has the time that is left.",
          ("max(pflex_cluster_job_left)", "groups")),
    graph("Space used", "percentunit", "How full the fullest disk of each pool is. At 100 % new writes fail.",
          ("max by (pflex_pool_name) (pflex_pool_fullness_ratio)", "{{pflex_pool_name}}")),
]

QUORUM = [
    graph("Who leads", "short", "1 for the member that leads. A gap in all lines is a time without decisions.",
          ("max by (instance) (pflex_mdm_raft_leading)", "{{instance}}")),
    graph("Term", "short", "Each step is an election. Steps without a restart mean a slow disk or network between MDMs.",
          ("max by (instance) (pflex_mdm_raft_term)", "{{instance}}")),
    graph("Leader changes", "short", "Leaderships that each member has seen begin since it started.",
          ("max by (instance) (pflex_mdm_raft_leader_changes_total)", "{{instance}}")),
    graph("Time without a majority", "s", "For how long each member has known of no working majority.",
          ("max by (instance) (pflex_mdm_raft_silence_seconds)", "{{instance}}")),
    graph("Silence of members", "s", "How long ago each of the others answered the leader. A line that rises is a lost member.",
          ("max by (pflex_mdm_id) (pflex_mdm_raft_member_silence_seconds)", "mdm {{pflex_mdm_id}}")),
    graph("Entries that members lack", "short", "A member that stays behind has a slow disk, or gets a snapshot.",
          ("max by (pflex_mdm_id) (pflex_mdm_raft_member_lag)", "mdm {{pflex_mdm_id}}")),
    graph("Commands applied", "ops", "Entries of the log per second and member. All members apply the same.",
          ("sum by (instance) (rate(pflex_mdm_raft_log_applied[$__rate_interval]))", "{{instance}}")),
    graph("Syncs of the log", "ops", "Syncs per second and member. Each command waits for one on a majority of the members.",
          (per_second("pflex_mdm_raft_log_synced_total", "instance"), "{{instance}}")),
    graph("Latency of the log's steps, 99 of 100", "s",
          "Every command waits for a sync, for the answer of a majority, and until it is applied.",
          (p99("pflex_mdm_raft_log_sync_duration_seconds", "instance"), "{{instance}} sync"),
          (p99("pflex_mdm_raft_commit_duration_seconds", "instance"), "{{instance}} commit"),
          (p99("pflex_mdm_raft_apply_duration_seconds", "instance"), "{{instance}} apply")),
    graph("Latency of requests to MDMs, 99 of 100", "s", "By method, as the MDMs measure it. Streams that stay open are long.",
          (p99("rpc_server_call_duration_seconds", "rpc_method", '{rpc_method!~".*Management/.*"}'), "{{rpc_method}}")),
]

IO = [
    graph("Latency by volume, 99 of 100", "s", "The ten slowest volumes, writes and reads together.",
          ("topk(10, " + p99("pflex_sdc_io_duration_seconds", "pflex_volume_id", '{pflex_operation!="flush"}') + ")",
           "{{pflex_volume_id}}")),
    graph("Latency in the storage servers, 99 of 100", "s",
          "From admission to the answer. If it is low and that of volumes is high, look at the network, limits and clients.",
          (p99("pflex_sds_io_duration_seconds", "instance, pflex_operation"), "{{instance}} {{pflex_operation}}")),
    graph("Latency of disks, 99 of 100", "s", "Every write waits for `journal` on each of its copies.",
          (p99("pflex_sds_disk_operation_duration_seconds", "pflex_operation"), "{{pflex_operation}}")),
    graph("Requests by storage server", "iops", "Completed per second. One far above the others leads too many groups.",
          (per_second("pflex_sds_io_duration_seconds_count", "instance"), "{{instance}}")),
    graph("Attempts beyond the first", "ops", "Requests that were sent again, because a server was lost, busy or moved its groups.",
          (per_second("pflex_sdc_io_retried_total", "instance"), "{{instance}}")),
    graph("Requests that failed", "ops", "Errors that applications saw.",
          (per_second("pflex_sdc_io_failed_total", "instance"), "{{instance}}")),
    graph("Requests held back by limits", "short", "Those that wait now because of the limits of their mapping.",
          ("sum by (pflex_volume_id) (pflex_sdc_io_throttled_waiting)", "{{pflex_volume_id}}")),
    graph("Requests refused for their token", "ops", "`pflex token refused` says who came with bad ones.",
          (per_second("pflex_sds_io_refused_total", "instance"), "{{instance}}")),
]

SERVERS = [
    graph("Disks by state", "short", "As each storage server sees its own.",
          ("sum by (instance, pflex_state) (pflex_sds_device_count)", "{{instance}} {{pflex_state}}")),
    graph("Space used by disk", "percentunit",
          "Copies even out by themselves; one disk far above the others is still waiting for that.",
          ("max by (pflex_device_id) (pflex_sds_device_usage_bytes / pflex_sds_device_limit_bytes)",
           "device {{pflex_device_id}}")),
    graph("Latency of journals by disk, 99 of 100", "s", "A disk far above the others slows every group that has a copy on it.",
          (p99("pflex_sds_disk_operation_duration_seconds", "pflex_device_id", '{pflex_operation="journal"}'),
           "device {{pflex_device_id}}")),
    graph("Journal in use", "percentunit", "What a crash now would replay. A journal that stays full slows writes.",
          ("max by (pflex_device_id) (pflex_sds_journal_usage_bytes / pflex_sds_journal_limit_bytes)",
           "device {{pflex_device_id}}")),
    graph("Journal queue", "short", "Changes that are not durable yet. Blocked changes wait for a checkpoint to free space.",
          ("max by (pflex_device_id) (pflex_sds_journal_pending)", "device {{pflex_device_id}}"),
          ("max by (pflex_device_id) (pflex_sds_journal_blocked)", "device {{pflex_device_id}}, blocked")),
    graph("Checkpoints", "ops", "Checkpoints per second. They run while a journal is half full, and while its disk is idle.",
          (per_second("pflex_sds_checkpoint_completed_total", "pflex_device_id"), "device {{pflex_device_id}}")),
    graph("Checkpoint backlog", "short", "Chunks and groups with changes that only the journal has.",
          ("max by (pflex_device_id) (pflex_sds_checkpoint_backlog)", "device {{pflex_device_id}}")),
    graph("Groups that a disk leads", "short", "Reads and writes of a group go to the disk that leads it.",
          ('sum by (pflex_device_id) (pflex_sds_group_count{pflex_role="primary"})', "device {{pflex_device_id}}")),
    graph("Memory of processes", "bytes", "All processes that are scraped.",
          ("process_memory_usage_bytes", "{{instance}}")),
    graph("Processors in use", "short", "1 is one processor that is always busy.",
          (per_second("process_cpu_time_seconds_total", "instance"), "{{instance}}")),
]

REBUILD = [
    graph("Placement groups by pool and state", "short", "A rebuild is done when none of them is degraded any more.",
          ("max by (pflex_pool_name, pflex_state) (pflex_pool_group_count)", "{{pflex_pool_name}} {{pflex_state}}")),
    graph("Jobs by state", "short", "Rebuilds, drains and rebalances. One that waits lacks room, servers, or leave to go on.",
          ("max by (pflex_state) (pflex_cluster_job_count)", "{{pflex_state}}")),
    graph("Rebuild: left to copy", "bytes", "To be compared or sent to copies that are being filled, by the disk that fills them.",
          ("sum by (pflex_device_id) (pflex_sds_resync_left_bytes)", "device {{pflex_device_id}}")),
    graph("Rebuild: sent", "Bps", "`pflex rebuild policy` says how fast this may be.",
          (per_second("pflex_sds_resync_sent_bytes_total", "pflex_device_id"), "device {{pflex_device_id}}")),
    graph("Scrub: chunks left", "short", "What the present pass has still to look at.",
          ("sum by (pflex_device_id) (pflex_sds_scrub_left)", "device {{pflex_device_id}}")),
    graph("Faults that scrubs found", "ops",
          "Blocks that cannot be read come from disks. Copies that differ are a bug: see the runbook of PflexCopiesDiffer.",
          (per_second("pflex_sds_scrub_found_total", "pflex_device_id, pflex_fault"), "device {{pflex_device_id}} {{pflex_fault}}")),
    graph("Blocks that a disk could not read", "ops", "Those that another copy had are repaired at once. The others are lost.",
          (per_second("pflex_sds_block_repaired_total", "pflex_device_id"), "device {{pflex_device_id}} repaired"),
          (per_second("pflex_sds_block_unreadable_total", "pflex_device_id"), "device {{pflex_device_id}} lost")),
    graph("Groups that wait for their disk", "short", "A disk has their only good copy and could not apply a write to it.",
          ("sum by (pflex_device_id) (pflex_sds_group_stuck)", "device {{pflex_device_id}}")),
]

ONE_VOLUME = [
    graph("Latency, 99 of 100", "s", "From an application's request to its answer.",
          (p99("pflex_sdc_io_duration_seconds", "pflex_operation", VOLUME), "{{pflex_operation}}")),
    graph("Longest stall", "s", "The longest time that a request took which was sent more than once, since the client started.",
          (f"max by (instance) (pflex_sdc_io_stall_longest_seconds{VOLUME})", "{{instance}}")),
    graph("Requests", "iops", "Completed per second.",
          (per_second("pflex_sdc_io_duration_seconds_count", "pflex_operation", VOLUME), "{{pflex_operation}}")),
    graph("Bytes", "Bps", "Read and written per second.",
          (per_second("pflex_sdc_io_transferred_bytes_total", "pflex_operation", VOLUME), "{{pflex_operation}}")),
    graph("Trouble", "ops", "Requests sent again, held back by limits, and failed, per second. `pflex why volume` says why.",
          (f"sum(rate(pflex_sdc_io_retried_total{VOLUME}[$__rate_interval]))", "sent again"),
          (f"sum(rate(pflex_sdc_io_throttled_total{VOLUME}[$__rate_interval]))", "held back"),
          (f"sum(rate(pflex_sdc_io_failed_total{VOLUME}[$__rate_interval]))", "failed")),
    graph("Writes under way", "short", "As many as the application sends at a time, unless something is slow.",
          (f"sum by (instance) (pflex_sdc_write_active{VOLUME})", "{{instance}}")),
]

ISSUE = '{rpc_method=~".*Tokens/Issue"}'

TOKENS = [
    graph("Tokens issued", "ops", "Per second. A client renews the token of each volume well before it ends.",
          (per_second("pflex_mdm_token_issued_total", "pflex_token_scope"), "{{pflex_token_scope}}")),
    graph("Tokens refused", "ops", "A client asked for a volume that it may not use, or for an operation that cannot be planned now.",
          (per_second("pflex_mdm_token_refused_total", "pflex_token_scope"), "{{pflex_token_scope}}")),
    graph("Time to get a token, 99 of 100", "s", "With one token for each operation, every request of an application waits for it.",
          (p99("rpc_server_call_duration_seconds", "instance", ISSUE), "{{instance}}")),
    graph("Requests refused for their token", "ops",
          "By disk. Some are normal when a mapping ends; a lasting line is a client with a wrong clock, or one that was revoked.",
          (per_second("pflex_sds_io_refused_total", "pflex_device_id"), "device {{pflex_device_id}}")),
]

DASHBOARDS = {
    "overview": ("pflex: cluster", "Is data safe, what is going on, what do applications feel, is there room?", OVERVIEW),
    "quorum": ("pflex: quorum", "Do the MDMs decide, and how fast?", QUORUM),
    "io": ("pflex: IO", "Where does time go, and what fails?", IO),
    "servers": ("pflex: servers and disks", "Which server or disk is in trouble?", SERVERS),
    "rebuild": ("pflex: rebuild and health", "How far are rebuilds, and are all copies sound?", REBUILD),
    "tokens": ("pflex: tokens", "Do clients get their rights, and what is refused?", TOKENS),
    "volume": ("pflex: one volume", "What does one volume's application feel?", ONE_VOLUME),
}


def panel(number_, spec, x, y, height):
    """One panel as Grafana has it."""
    defaults = {"unit": spec["unit"], "min": 0}
    options = {"legend": {"displayMode": "list", "placement": "bottom"}, "tooltip": {"mode": "multi", "sort": "desc"}}
    if spec["kind"] == "stat":
        steps = [{"color": "green", "value": None}] + [{"color": c, "value": v} for v, c in spec["levels"]]
        defaults["thresholds"] = {"mode": "absolute", "steps": steps}
        options = {"colorMode": "background", "graphMode": "none", "reduceOptions": {"calcs": ["lastNotNull"]}}
        if spec["words"]:
            words = {str(value): {"text": word} for value, word in enumerate(spec["words"])}
            defaults["mappings"] = [{"type": "value", "options": words}]
    targets = [{"refId": chr(ord("A") + i), "datasource": SOURCE, "expr": expr, "legendFormat": legend}
               for i, (expr, legend) in enumerate(spec["queries"])]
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
    variables = [{"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"}]
    if name == "volume":
        query = "label_values(pflex_sdc_io_duration_seconds_count, pflex_volume_id)"
        variables.append({"name": "volume", "label": "Volume", "type": "query", "datasource": SOURCE, "refresh": 2,
                          "query": {"query": query, "refId": "volume"}, "sort": 3})
    links = [{"type": "dashboards", "title": "pflex", "tags": ["pflex"], "asDropdown": True, "keepTime": True,
              "includeVars": False, "targetBlank": False, "icon": "", "tooltip": ""}]
    return {"uid": f"pflex-{name}", "title": title, "description": description, "tags": ["pflex"], "schemaVersion": 39,
            "editable": True, "refresh": "10s", "time": {"from": "now-1h", "to": "now"}, "links": links,
            "templating": {"list": variables}, "panels": panels}


def main():
    stale = []
    for name, (title, description, specs) in DASHBOARDS.items():
        file = OUT / f"{name}.json"
        text = json.dumps(dashboard(name, title, description, specs), indent=1) + "\n"
        if "--check" not in sys.argv:
            file.write_text(text)
        elif not file.exists() or file.read_text() != text:
            stale.append(file.name)
    if stale:
        sys.exit(f"error: not what scripts/build/dashboards.py writes: {', '.join(stale)}")


main()
