//! Progress bars of the running jobs: rebuilds, drains, rebalances, scrubs, volume moves and flattens, backup jobs and
//! initial syncs. Pure.

use maud::{Markup, html};
use pflex_proto::{
    pb::{
        BackupJob, BackupJobKind, BackupJobState, PoolRow, RebuildRow, Replication, ReplicationState, Sds, SdsRow,
        TransferProgress,
    },
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::prose::prose;
use crate::{
    cluster::{ClusterPoll, VolumeMove},
    formatting::{duration, percent, size},
    web::{
        lists::{List, table::Tone},
        percent_encode,
    },
};

/// Maximum reasons shown for a job; when a rack fails there is one for each server.
const MAX_WAITS: usize = 3;
/// Maximum servers named in a drain's title.
const MAX_NAMES: usize = 3;

#[derive(Default)]
struct Job {
    /// The words before the object's name, such as "Rebuild of pool".
    title: String,
    object: String,
    href: String,
    state: String,
    /// The share that is done; `None` if the total is unknown.
    percent: Option<u64>,
    /// What is done and what is left.
    amounts: Vec<String>,
    bytes_per_second: Option<u64>,
    eta_ms: Option<u64>,
    waits_for: Vec<String>,
}

/// Renders the first `limit` jobs. Those that restore redundancy come first.
pub(super) fn list(poll: &ClusterPoll, limit: usize) -> Markup {
    let jobs = jobs(poll);
    html! {
        @if jobs.is_empty() {
            p.idle {
                strong { "No jobs are running." } "Rebuilds, drains, rebalances, scrubs, volume moves and backups appear here."
            }
        } @else {
            ul.jobs { @for job in jobs.iter().take(limit) { (job.markup()) } }
        }
        @if jobs.len() > limit { p { a href=(List::Rebuilds.path()) { (jobs.len() - limit) " more running" } } }
    }
}

fn jobs(poll: &ClusterPoll) -> Vec<Job> {
    let (rebuilds, planned): (Vec<_>, Vec<_>) = poll.rebuilds.iter().partition(|row| row.kind == "rebuild");
    let mut jobs: Vec<Job> = rebuilds.into_iter().chain(planned).map(|row| resync(row, poll)).collect();
    jobs.extend(poll.servers.iter().filter_map(|row| maintenance_without_drain(row, poll)));
    jobs.extend(poll.moves.iter().map(volume_move));
    jobs.extend(poll.offsite.jobs.iter().filter(|job| job.state() == BackupJobState::Running).map(backup_job));
    jobs.extend(
        poll.offsite.replications.iter().filter(|it| it.state() == ReplicationState::InitialSync).map(initial_sync),
    );
    jobs.extend(poll.pools.iter().filter_map(|row| scrub(row, poll.taken_at_ms)));
    jobs
}

fn resync(row: &RebuildRow, poll: &ClusterPoll) -> Job {
    let all = row.groups_done.saturating_add(row.groups_left);
    let mut amounts = vec![format!("{} of {all} placement groups left", row.groups_left)];
    // A drain or rebalance resyncs a few PGs at a time, and its bytes left cover only those.
    let bytes_left = row.bytes_left.filter(|bytes| *bytes > 0 && row.kind == "rebuild");
    amounts.extend(bytes_left.map(|bytes| format!("up to {} to copy", size(bytes))));
    let title = match row.kind.as_str() {
        "drain" => drain_title(&row.pool, poll),
        "rebalance" => "Rebalance of pool".to_owned(),
        _ => "Rebuild of pool".to_owned(),
    };
    Job {
        state: row.state.clone(),
        percent: Some(percent(row.groups_done, all)),
        amounts,
        bytes_per_second: row.bytes_per_second,
        eta_ms: row.eta_ms,
        waits_for: row.waits_for.clone(),
        ..Job::new(title, List::Pools, &row.pool)
    }
}

/// Names the servers that a pool's drain empties. Protected maintenance begins with a drain, and is titled as such.
fn drain_title(pool: &str, poll: &ClusterPoll) -> String {
    let draining = poll.servers.iter().filter(|row| drains_in(row, pool, poll)).filter_map(|row| row.sds.as_ref());
    let servers: Vec<&Sds> = draining.filter(|sds| sds.maintenance_since_ms.is_none()).collect();
    let names = match servers.len() {
        0 => return "Drain in pool".to_owned(),
        1..=MAX_NAMES => servers.iter().map(|sds| sds.name.as_str()).collect::<Vec<_>>().join(", "),
        count => format!("{count} servers"),
    };
    if servers.iter().all(|sds| sds.protected_since_ms.is_some()) {
        format!("Entering maintenance: drain of {names} in pool")
    } else {
        format!("Drain on {names} in pool")
    }
}

fn drains_in(server: &SdsRow, pool: &str, poll: &ClusterPoll) -> bool {
    let id = poll.pools.iter().filter_map(|row| row.pool.as_ref()).find(|row| row.name == pool).map(|row| row.id);
    server.devices.iter().any(|device| device.draining_since_ms.is_some() && Some(device.pool_id) == id)
}

/// Returns a job for a server that is entering protected maintenance, unless a drain already shows its progress.
fn maintenance_without_drain(row: &SdsRow, poll: &ClusterPoll) -> Option<Job> {
    let sds = row.sds.as_ref().filter(|sds| sds.protected_since_ms.is_some() && sds.maintenance_since_ms.is_none())?;
    let has_drain = poll.rebuilds.iter().any(|job| job.kind == "drain" && drains_in(row, &job.pool, poll));
    (!has_drain).then(|| Job {
        amounts: vec![format!("{} replicas left", row.pgs_in_sync)],
        ..Job::new("Entering maintenance: server".to_owned(), List::Servers, &sds.name)
    })
}

fn volume_move(moving: &VolumeMove) -> Job {
    let status = &moving.status;
    let title = if moving.is_flatten {
        "Flatten of volume".to_owned()
    } else {
        format!("Move to pool {} of volume", status.to_pool)
    };
    // Later rounds copy what was written meanwhile, which the estimate does not cover.
    let total = moving.total_bytes.filter(|_| status.round <= 1);
    let mut job = Job::new(title, List::Volumes, &moving.volume);
    job.count_bytes(status.copied_bytes, total, moving.bytes_per_second, "copied");
    if status.round > 1 {
        job.amounts.push(format!("catching up with new writes, round {}", status.round));
    }
    if !status.trouble.is_empty() {
        job = Job { state: "waiting".to_owned(), waits_for: vec![status.trouble.clone()], ..job };
    }
    job
}

fn backup_job(job: &BackupJob) -> Job {
    let title = match job.kind() {
        BackupJobKind::Backup => "Backup to target",
        BackupJobKind::Metadata => "Metadata backup to target",
        BackupJobKind::Restore => "Restore from target",
        BackupJobKind::Verify => "Verification in target",
        BackupJobKind::Delete | BackupJobKind::Prune => "Deletion of backups in target",
        BackupJobKind::Unspecified => "Job in target",
    };
    let mut shown = Job::new(title.to_owned(), List::BACKUP_TARGETS, &job.target);
    shown.amounts.extend((1..=MAX_NAMES).contains(&job.volumes.len()).then(|| job.volumes.join(", ")));
    shown.transfer(job.progress, &job.problem)
}

fn initial_sync(replication: &Replication) -> Job {
    Job::new("Initial sync of replication".to_owned(), List::REPLICATIONS, &replication.name)
        .transfer(replication.progress, &replication.problem)
}

fn scrub(row: &PoolRow, now_ms: u64) -> Option<Job> {
    let scrub = row.scrub.as_ref().filter(|scrub| scrub.ended_at_ms.is_none())?;
    let done = scrub.chunks.saturating_mul(CHUNK_SIZE.into());
    let rate = done.checked_div(now_ms.saturating_sub(scrub.started_at_ms) / 1_000);
    let mut job = Job::new("Scrub of pool".to_owned(), List::Pools, &row.pool.as_ref()?.name);
    job.count_bytes(done, Some(row.used_bytes), rate, "checked");
    Some(job)
}

impl Job {
    fn new(title: String, list: List, object: &str) -> Self {
        let href = format!("{}/{}", list.path(), percent_encode(object));
        Self { title, object: object.to_owned(), href, state: "running".to_owned(), ..Self::default() }
    }

    /// Sets the progress of a job whose `total` is an estimate. An estimate that was exceeded is dropped.
    fn count_bytes(&mut self, done: u64, total: Option<u64>, bytes_per_second: Option<u64>, verb: &str) {
        let total = total.filter(|total| *total > done);
        self.amounts.push(format!("{} {verb}", size(done)));
        self.amounts.extend(total.map(|total| format!("about {} left", size(total - done))));
        self.percent = total.map(|total| percent(done, total));
        self.bytes_per_second = bytes_per_second;
        self.eta_ms = total
            .zip(bytes_per_second)
            .and_then(|(total, rate)| (total - done).saturating_mul(1_000).checked_div(rate));
    }

    /// Sets the progress that a worker has reported, and the problem that it waits for.
    fn transfer(mut self, progress: Option<TransferProgress>, problem: &str) -> Self {
        if let Some(progress) = progress {
            self.count_bytes(progress.done_bytes, progress.total_bytes, Some(progress.bytes_per_second), "done");
        }
        match problem {
            "" => self,
            _ => Self { state: "waiting".to_owned(), waits_for: vec![problem.to_owned()], ..self },
        }
    }

    fn markup(&self) -> Markup {
        let is_running = self.state == "running";
        let tone = if is_running { Tone::Busy } else { Tone::Warning };
        let mut details = self.amounts.clone();
        if is_running {
            details.extend(self.bytes_per_second.filter(|rate| *rate > 0).map(|rate| format!("{}/s", size(rate))));
            details.extend(self.eta_ms.map(|ms| format!("done in {}", duration(ms.max(1_000)))));
        }
        html! {
            li class={ "job " (tone.class()) } {
                div {
                    strong { (self.title) " " a href=(self.href) { (self.object) } }
                    span class={ "state " (tone.class()) } { (self.state) }
                    @if let Some(percent) = self.percent { span.share { (percent) " %" } }
                }
                progress max="100" value=[self.percent] aria-label={ (self.title) " " (self.object) } {}
                p.hint { (details.join(" · ")) }
                @for reason in self.waits_for.iter().take(MAX_WAITS) { p { "Waiting: " (prose(reason)) "." } }
                @if self.waits_for.len() > MAX_WAITS { p.hint { "and " (self.waits_for.len() - MAX_WAITS) " more" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Device, Pool, PoolScrub, TreeMoveStatus};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn assert_shows(poll: &ClusterPoll, texts: &[&str]) -> String {
        let page = list(poll, 9).into_string();
        for text in texts {
            assert!(page.contains(text), "{text}: {page}");
        }
        page
    }

    fn pool() -> PoolRow {
        PoolRow { pool: Some(Pool { id: 1, name: "p".into(), ..Default::default() }), ..Default::default() }
    }

    fn row(kind: &str, state: &str) -> RebuildRow {
        RebuildRow {
            pool: "p".into(),
            kind: kind.into(),
            state: state.into(),
            groups_done: 1,
            groups_left: 3,
            bytes_left: Some(8 * MIB),
            bytes_per_second: Some(2 * MIB),
            eta_ms: Some(4_000),
            ..Default::default()
        }
    }

    #[test]
    fn a_running_rebuild_has_a_rate_and_a_waiting_one_a_reason() {
        let mut poll = ClusterPoll { rebuilds: vec![row("rebuild", "running")], ..Default::default() };
        assert_shows(
            &poll,
            &["value=\"25\"", "3 of 4 placement groups left · up to 8 MiB to copy · 2 MiB/s · done in 4 s"],
        );
        let waits_for = vec!["it starts in 9m (rebuild.delay_ms)".to_owned()];
        poll.rebuilds = vec![row("rebalance", "paused"), RebuildRow { waits_for, ..row("rebuild", "waiting") }];
        let page = assert_shows(&poll, &["Waiting: it starts in 9m.", ">paused<"]);
        assert!(!page.contains("done in") && page.find("Rebuild of") < page.find("Rebalance of"), "{page}");
        assert!(list(&poll, 1).into_string().contains("1 more running"));
    }

    #[test]
    fn entering_maintenance_is_one_job_with_or_without_its_drain() {
        let server = SdsRow {
            sds: Some(Sds { name: "s1".into(), protected_since_ms: Some(1), ..Default::default() }),
            devices: vec![Device { pool_id: 1, draining_since_ms: Some(1), ..Default::default() }],
            ..Default::default()
        };
        let mut poll = ClusterPoll { servers: vec![server], pools: vec![pool()], ..Default::default() };
        assert_shows(&poll, &["Entering maintenance: server s1"]);
        poll.rebuilds.push(row("drain", "running"));
        let page = assert_shows(&poll, &["Entering maintenance: drain of s1 in pool p", "value=\"25\""]);
        assert_eq!(page.matches("<progress").count(), 1);
    }

    #[test]
    fn running_backups_and_initial_syncs_are_jobs() {
        let progress = Some(TransferProgress { done_bytes: MIB, total_bytes: Some(4 * MIB), bytes_per_second: MIB });
        let job = |state: BackupJobState| BackupJob {
            kind: BackupJobKind::Backup.into(),
            state: state.into(),
            target: "s3".into(),
            progress,
            ..Default::default()
        };
        let sync = Replication {
            state: ReplicationState::InitialSync.into(),
            problem: "no worker".into(),
            ..Default::default()
        };
        let jobs = vec![job(BackupJobState::Running), job(BackupJobState::Queued)];
        let offsite = crate::cluster::Offsite { jobs, replications: vec![sync], ..Default::default() }.into();
        let poll = ClusterPoll { offsite, ..Default::default() };
        let page = assert_shows(&poll, &["Backup to target s3", "value=\"25\"", "done in 3 s", "Waiting: no worker."]);
        assert_eq!(page.matches("<progress").count(), 2);
    }

    #[test]
    fn scrubs_and_moves_count_bytes_against_an_estimate() {
        let scrub = Some(PoolScrub { chunks: 20, ..Default::default() });
        let pools = vec![PoolRow { scrub, used_bytes: 80 * MIB, ..pool() }];
        let poll = ClusterPoll { pools, taken_at_ms: 10_000, ..Default::default() };
        assert_shows(&poll, &["20 MiB checked · about 60 MiB left · 2 MiB/s · done in 30 s"]);

        let moving = |round, copied_bytes, trouble: &str| {
            let status =
                TreeMoveStatus { to_pool: "q".into(), round, copied_bytes, trouble: trouble.into(), to_tree_id: 1 };
            let moving = VolumeMove { volume: "db".into(), status, total_bytes: Some(4 * MIB), ..Default::default() };
            ClusterPoll { moves: vec![moving], ..Default::default() }
        };
        assert_shows(
            &moving(1, MIB, "no space"),
            &["Move to pool q of volume db", "value=\"25\"", "Waiting: no space."],
        );
        assert!(!assert_shows(&moving(1, 5 * MIB, ""), &["5 MiB copied"]).contains("value="));
        assert!(!assert_shows(&moving(2, MIB, ""), &["round 2"]).contains("value="));
    }
}
