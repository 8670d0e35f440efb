//! The MDM's exported metrics: the state of its Raft log and, on the leader, of the cluster. Apart from the token
//! counters, values are read at export or scrape time.
//!
//! Only the leader exports cluster metrics, so that sums over all MDMs are correct.

mod offsite;

use pflex_common::telemetry::metrics::{Observer, Readings, observe};
use pflex_mdm_core::state::{DeviceReports, State};
use pflex_mdm_raft::RaftGroup;
use pflex_proto::{
    health::Code,
    pb::{ClusterStatus, CodingStatus, ComponentKind},
};

use crate::api::{Mdm, Services};

pflex_common::instruments! {
    /// The MDM's metrics.
    pub table TABLE of "MDM";

    /// The highest Raft term that this MDM has seen. Each election starts a new term.
    TERM: Gauge = "pflex.mdm.raft.term", "{term}", [];
    /// 1 if this MDM is the leader and has a quorum, otherwise 0. The sum over all MDMs is 1 while the cluster has a
    /// leader.
    LEADING: UpDownCounter = "pflex.mdm.raft.leading", "{member}", [];
    /// Leader changes that this MDM has seen since it started. An election without a winner raises only the term.
    LEADER_CHANGES: Counter = "pflex.mdm.raft.leader.changes", "{change}", [];
    /// Time since this MDM's last contact with a quorum.
    SILENCE: Gauge = "pflex.mdm.raft.silence", "s", [];
    /// Index of the last entry in this MDM's Raft log.
    LOG_LAST: Gauge = "pflex.mdm.raft.log.last", "{entry}", [];
    /// Index of the last Raft log entry that this MDM has applied.
    LOG_APPLIED: Gauge = "pflex.mdm.raft.log.applied", "{entry}", [];
    /// Durable writes to the Raft log: appends, votes and truncations.
    LOG_WRITTEN: Counter = "pflex.mdm.raft.log.written", "{write}", [];
    /// Disk syncs of the Raft log. One sync can cover many writes.
    LOG_SYNCED: Counter = "pflex.mdm.raft.log.synced", "{sync}", [];
    /// Duration of one disk sync of the Raft log.
    LOG_SYNC_DURATION: Durations = "pflex.mdm.raft.log.sync.duration", "s", [];
    /// Time from appending an entry to this MDM's log until it is known to be committed.
    COMMIT_DURATION: Durations = "pflex.mdm.raft.commit.duration", "s", [];
    /// Time to apply one batch of committed entries.
    APPLY_DURATION: Durations = "pflex.mdm.raft.apply.duration", "s", [];
    /// Log entries by which another MDM lags behind the leader.
    MEMBER_LAG: Gauge = "pflex.mdm.raft.member.lag", "{entry}", ["pflex.mdm.id"];
    /// Time since another MDM last responded to the leader. Absent if it has never responded to the current leader.
    MEMBER_SILENCE: Gauge = "pflex.mdm.raft.member.silence", "s", ["pflex.mdm.id"];

    /// Cluster health: 0 is ok, 1 degraded, 2 critical. `pflex cluster status` shows the reasons. Only the leader
    /// exports cluster and pool metrics.
    HEALTH: Gauge = "pflex.cluster.health", "{level}", [];
    /// Health findings by their code, such as `mdm-down`.
    FINDINGS: UpDownCounter = "pflex.cluster.finding.count", "{finding}", ["pflex.finding.code"];
    /// Findings about faults, by state: `planned` if daemons in maintenance explain them, and otherwise `unplanned`.
    FAULTS: UpDownCounter = "pflex.cluster.fault.count", "{finding}", ["pflex.state"];
    /// Processes of the cluster by kind (`mdm`, `sds`, `sdc`, `mgmt`) and state: `active`, `stale`, `down`, or
    /// `never_seen`.
    COMPONENTS: UpDownCounter = "pflex.cluster.component.count", "{component}", ["pflex.component.kind", "pflex.state"];
    /// Devices by state: `in_service`, `slow` (still in service), or `out_of_service` (down).
    DEVICES: UpDownCounter = "pflex.cluster.device.count", "{device}", ["pflex.state"];
    /// Number of volumes.
    VOLUMES: UpDownCounter = "pflex.cluster.volume.count", "{volume}", [];
    /// Unfinished rebuilds, drains and rebalances, by state: `running` or `waiting`.
    JOBS: UpDownCounter = "pflex.cluster.job.count", "{job}", ["pflex.state"];
    /// Placement groups that rebuilds, drains and rebalances have yet to process.
    JOBS_LEFT: UpDownCounter = "pflex.cluster.job.left", "{group}", [];
    /// Detected stalls: lagging maps and Raft logs, blocked IO, jobs without progress, and MDMs low on disk space.
    STALLS: UpDownCounter = "pflex.cluster.stall.count", "{finding}", [];
    /// Snapshot schedules by state: `ok`, or `failing` while a snapshot that is due cannot be taken.
    SCHEDULES: UpDownCounter = "pflex.cluster.schedule.count", "{schedule}", ["pflex.state"];

    /// Placement groups by state: `active`, `degraded` (fewer replicas than configured), `unavailable`, or `unassigned`
    /// (no devices yet).
    POOL_GROUPS: UpDownCounter = "pflex.pool.group.count", "{group}", ["pflex.pool.name", "pflex.state"];
    /// CAPACITY: the data that a pool can store with each replica in a different fault domain, excluding spare space.
    POOL_LIMIT: UpDownCounter = "pflex.pool.limit", "By", ["pflex.pool.name"];
    /// USED: the space allocated by the pool's volumes and snapshots, counting one replica, or its data shards once
    /// sealed. Absent until the pool's devices have reported to this leader.
    POOL_USAGE: UpDownCounter = "pflex.pool.usage", "By", ["pflex.pool.name"];
    /// LEFT: the data that can be written before the pool's first device is full.
    POOL_AVAILABLE: UpDownCounter = "pflex.pool.available", "By", ["pflex.pool.name"];
    /// Utilization of the pool's fullest device, excluding spare space. At 1, writes that need space wait and then
    /// fail.
    POOL_FULLNESS: Gauge = "pflex.pool.fullness", "1", ["pflex.pool.name"];
    /// Total size of the pool's volumes.
    POOL_PROVISIONED: UpDownCounter = "pflex.pool.provisioned", "By", ["pflex.pool.name"];
    /// Data of an erasure-coded pool that is in stripes, before compression. This and the next four are absent until
    /// the pool's primaries have reported to this leader.
    POOL_CODED: UpDownCounter = "pflex.pool.coded", "By", ["pflex.pool.name"];
    /// Data of an erasure-coded pool that is still replicated.
    POOL_UNSEALED: UpDownCounter = "pflex.pool.unsealed", "By", ["pflex.pool.name"];
    /// Data of an erasure-coded pool that was overwritten or deleted, but is still in stripes.
    POOL_DEAD: UpDownCounter = "pflex.pool.dead", "By", ["pflex.pool.name"];
    /// All that the devices of an erasure-coded pool allocate.
    POOL_STORED: UpDownCounter = "pflex.pool.stored", "By", ["pflex.pool.name"];
    /// Bytes that an erasure-coded pool stores for a byte of data. Absent without data.
    POOL_OVERHEAD: Gauge = "pflex.pool.overhead", "1", ["pflex.pool.name"];
    /// How many more servers or fault sets an erasure-coded pool can lose. Absent while some of its data is not known
    /// to be readable.
    POOL_FAILURES_SURVIVED: Gauge = "pflex.pool.failures.survived", "{failure}", ["pflex.pool.name"];

    /// 1 if a backup target can be used, 0 while `pflex backup target list` shows a problem. Only the leader exports
    /// the metrics of backups, peers and replications.
    BACKUP_TARGET_USABLE: UpDownCounter = "pflex.backup.target.usable", "{target}", ["pflex.backup.target"];
    /// Unfinished backup jobs by state: `queued` or `running`.
    BACKUP_JOBS: UpDownCounter = "pflex.backup.job.count", "{job}", ["pflex.backup.target", "pflex.state"];
    /// Jobs that failed in the last hour, by kind: `backup`, `metadata`, `restore`, `verify`, `delete` or `prune`.
    BACKUP_FAILED: UpDownCounter = "pflex.backup.job.failed", "{job}", ["pflex.backup.target", "pflex.operation"];
    /// Age of the data in a backup schedule's newest backup. Absent before the first.
    BACKUP_SCHEDULE_AGE: Gauge = "pflex.backup.schedule.age", "s", ["pflex.backup.target", "pflex.schedule.name"];
    /// A backup schedule's interval.
    BACKUP_SCHEDULE_INTERVAL: Gauge = "pflex.backup.schedule.interval", "s", ["pflex.backup.target", "pflex.schedule.name"];
    /// 1 if a backup schedule has made no backup for two intervals, otherwise 0.
    BACKUP_SCHEDULE_OVERDUE: UpDownCounter = "pflex.backup.schedule.overdue", "{schedule}", ["pflex.backup.target", "pflex.schedule.name"];
    /// Age of the newest metadata backup in a target. Absent before the first.
    BACKUP_METADATA_AGE: Gauge = "pflex.backup.metadata.age", "s", ["pflex.backup.target"];
    /// 1 if a target's scheduled metadata backup is overdue, otherwise 0.
    BACKUP_METADATA_OVERDUE: UpDownCounter = "pflex.backup.metadata.overdue", "{target}", ["pflex.backup.target"];
    /// Age of the last verification of the least recently verified volume in a target. Absent before the first.
    BACKUP_VERIFICATION_AGE: Gauge = "pflex.backup.verification.age", "s", ["pflex.backup.target"];
    /// Age of the data in a volume's newest backup. Absent if more than 1,000 volumes have backups, unless
    /// `PFLEX_METRICS_EVERY_VOLUME` is set.
    BACKUP_VOLUME_AGE: Gauge = "pflex.backup.volume.age", "s", ["pflex.backup.target", "pflex.volume.id"];

    /// 1 if a peer cluster is connected, otherwise 0. Absent while an invitation waits to be used.
    PEER_REACHABLE: UpDownCounter = "pflex.peer.reachable", "{peer}", ["pflex.peer.name"];
    /// 1 for a replication's present state and 0 for the others: `initial_sync`, `replicating`, `behind`, `paused`,
    /// `switching_over`, `split_brain`, `failed_over` or `no_primary`.
    REPLICATION_STATE: UpDownCounter = "pflex.replication.state", "{replication}", ["pflex.replication.name", "pflex.state"];
    /// 1 if this cluster is the replication's primary, 0 if it is the standby.
    REPLICATION_PRIMARY: UpDownCounter = "pflex.replication.primary", "{replication}", ["pflex.replication.name"];
    /// Age of the newest data that the standby has completely. Absent before the first recovery point.
    REPLICATION_LAG: Gauge = "pflex.replication.lag", "s", ["pflex.replication.name"];
    /// The recovery point objective: the longest lag that is intended.
    REPLICATION_OBJECTIVE: Gauge = "pflex.replication.objective", "s", ["pflex.replication.name"];
    /// Volume data in the last completed transfer, before compression.
    REPLICATION_TRANSFER_SIZE: Gauge = "pflex.replication.transfer.size", "By", ["pflex.replication.name"];
    /// Duration of the last completed transfer.
    REPLICATION_TRANSFER_DURATION: Gauge = "pflex.replication.transfer.duration", "s", ["pflex.replication.name"];

    /// IO tokens that this MDM signed as leader, by scope: `volume` (all IO of a mapping until expiry) or `operation`
    /// (one request).
    TOKENS_ISSUED: Counter = "pflex.mdm.token.issued", "{token}", ["pflex.token.scope"];
    /// IO token requests that were refused, by scope.
    TOKENS_REFUSED: Counter = "pflex.mdm.token.refused", "{token}", ["pflex.token.scope"];
}

/// Each component status and its metric label. All are exported, even with a count of zero.
const STATES: [(&str, &str); 4] =
    [("ACTIVE", "active"), ("STALE", "stale"), ("DOWN", "down"), ("NEVER-SEEN", "never_seen")];
const KINDS: [(ComponentKind, &str); 4] = [
    (ComponentKind::Mdm, "mdm"),
    (ComponentKind::Sds, "sds"),
    (ComponentKind::Sdc, "sdc"),
    (ComponentKind::Mgmt, "mgmt"),
];

/// Exports this MDM's metrics until the returned observer is dropped.
pub(crate) fn publish(mdm: &Mdm, services: &Services) -> Observer {
    let mdm = mdm.clone();
    let health = services.health.clone();
    let schedules = services.schedules.clone();
    let backups = services.backups.clone();
    let replication = services.replication.clone();

    // Export the IO token counters from the start, at zero.
    ["volume", "operation"].into_iter().for_each(|scope| tokens(scope, 0, 0));
    observe(move |readings| {
        let is_leader = mdm.group().leader_term().is_some();
        raft(readings, mdm.group(), is_leader);
        if is_leader {
            cluster(readings, &health.cluster_status(&mdm.group().quorum()));
            readings.put(&STALLS, [], to_gauge_value(mdm.reports().stalls().len()));
            let all = mdm.read_local(|state| state.snapshots().all_policies().len());
            let failing = schedules.failing_schedules().len();
            readings.put(&SCHEDULES, [&"ok"], to_gauge_value(all.saturating_sub(failing)));
            readings.put(&SCHEDULES, [&"failing"], to_gauge_value(failing));
            let device_reports = mdm.device_reports();
            mdm.read_local_copy(|state| rows(readings, state, &device_reports));
            mdm.read_local_copy(|state| offsite::read(readings, &backups, &replication, state));
        }
    })
}

/// Adds to the counters of issued and refused IO tokens of `scope`.
pub(crate) fn tokens(scope: &'static str, issued: usize, refused: usize) {
    TOKENS_ISSUED.shared([&scope]).add(issued as u64);
    TOKENS_REFUSED.shared([&scope]).add(refused as u64);
}

fn raft(readings: &mut Readings<'_>, group: &RaftGroup, is_leader: bool) {
    let status = group.status();
    let syncs = group.sync_count();
    let last = status.last_log.unwrap_or(0);
    readings.put(&TERM, [], status.term as f64);
    readings.put(&LEADING, [], i64::from(is_leader));
    readings.put(&LEADER_CHANGES, [], group.leader().get().leaderships);
    readings.put(&SILENCE, [], group.outage().as_secs_f64());
    readings.put(&LOG_LAST, [], last as f64);
    readings.put(&LOG_APPLIED, [], status.applied.map_or(0, |applied| applied.index) as f64);
    readings.put(&LOG_WRITTEN, [], syncs.writes);
    readings.put(&LOG_SYNCED, [], syncs.syncs);
    let took = group.stage_latencies();
    readings.put(&LOG_SYNC_DURATION, [], took.sync.snapshot());
    readings.put(&COMMIT_DURATION, [], took.commit.snapshot());
    readings.put(&APPLY_DURATION, [], took.apply.snapshot());
    if !is_leader {
        return;
    }
    for (member, matched) in status.matched.iter().filter(|(member, _)| **member != status.id) {
        let lag = last.saturating_sub(matched.map_or(0, |matched| matched.index));
        readings.put(&MEMBER_LAG, [member], lag as f64);
    }
    for (member, silence) in group.since_peer_contact() {
        if let Some(silence) = silence {
            readings.put(&MEMBER_SILENCE, [&member], silence.as_secs_f64());
        }
    }
}

/// Exports the metrics derived from the cluster status.
fn cluster(readings: &mut Readings<'_>, status: &ClusterStatus) {
    let level = match status.health.as_str() {
        "ok" => 0.0,
        "degraded" => 1.0,
        _ => 2.0,
    };
    readings.put(&HEALTH, [], level);
    for code in Code::ALL.iter().map(|code| code.as_str()) {
        readings.put(&FINDINGS, [&code], to_gauge_value(status.reasons.iter().filter(|it| it.code == code).count()));
    }
    let planned = status.reasons.iter().filter(|it| it.planned).count();
    let unplanned = status.reasons.iter().filter(|it| !it.planned && it.is_fault()).count();
    readings.put(&FAULTS, [&"planned"], to_gauge_value(planned));
    readings.put(&FAULTS, [&"unplanned"], to_gauge_value(unplanned));
    for (kind, kind_word) in KINDS {
        for (state, state_word) in STATES {
            let matching = status.components.iter().filter(|one| one.kind() == kind && one.status == state);
            readings.put(&COMPONENTS, [&kind_word, &state_word], to_gauge_value(matching.count()));
        }
    }
    readings.put(&JOBS, [&"running"], to_gauge_value(status.rebuilds_running));
    readings.put(&JOBS, [&"waiting"], to_gauge_value(status.rebuilds_waiting));
    readings.put(&JOBS_LEFT, [], to_gauge_value(status.rebuild_groups_left));
}

/// Exports the device, volume and per-pool metrics from the replicated state.
fn rows(readings: &mut Readings<'_>, state: &State, device_reports: &DeviceReports) {
    let [mut in_service, mut slow, mut down] = [0_i64; 3];
    for device in state.all_devices() {
        match (device.alive, &device.slow) {
            (true, None) => in_service += 1,
            (true, Some(_)) => slow += 1,
            (false, _) => down += 1,
        }
    }
    readings.put(&DEVICES, [&"in_service"], in_service);
    readings.put(&DEVICES, [&"slow"], slow);
    readings.put(&DEVICES, [&"out_of_service"], down);
    readings.put(&VOLUMES, [], to_gauge_value(state.user_volume_count()));
    for pool in state.all_pools() {
        let usage = state.usage_of(pool);
        readings.put(&POOL_GROUPS, [&pool.name, &"active"], i64::from(usage.active));
        readings.put(&POOL_GROUPS, [&pool.name, &"degraded"], i64::from(usage.degraded));
        readings.put(&POOL_GROUPS, [&pool.name, &"unavailable"], i64::from(usage.unavailable));
        readings.put(&POOL_GROUPS, [&pool.name, &"unassigned"], i64::from(usage.unassigned));
        let space = state.capacity().pool_space(pool, device_reports);
        readings.put(&POOL_LIMIT, [&pool.name], to_gauge_value(space.capacity.get()));
        if space.is_measured {
            readings.put(&POOL_USAGE, [&pool.name], to_gauge_value(space.used.get()));
        }
        if let Some(left) = space.left {
            readings.put(&POOL_AVAILABLE, [&pool.name], to_gauge_value(left.writable.get()));
            readings.put(&POOL_FULLNESS, [&pool.name], f64::from(left.percent) / 100.0);
        }
        readings.put(&POOL_PROVISIONED, [&pool.name], to_gauge_value(usage.provisioned.get()));
        if let Some(status) = state.capacity().coding_status(pool, device_reports) {
            coding(readings, &pool.name, &status);
        }
    }
}

fn coding(readings: &mut Readings<'_>, pool: &str, status: &CodingStatus) {
    if let Some(failures) = status.failures_survived {
        readings.put(&POOL_FAILURES_SURVIVED, [&pool], f64::from(failures));
    }
    let Some(space) = &status.space else { return };
    readings.put(&POOL_CODED, [&pool], to_gauge_value(space.coded_bytes));
    readings.put(&POOL_UNSEALED, [&pool], to_gauge_value(space.unsealed_bytes));
    readings.put(&POOL_DEAD, [&pool], to_gauge_value(space.dead_bytes));
    readings.put(&POOL_STORED, [&pool], to_gauge_value(space.stored_bytes));
    if let Some(overhead) = space.overhead() {
        readings.put(&POOL_OVERHEAD, [&pool], overhead);
    }
}

fn to_gauge_value(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}
