//! What `pflex top` reads from the MDMs: the health, the running jobs, and the processes to sample.

use std::time::Duration;

use pflex_admin::mdm_read;
use pflex_common::display::format_ms;
use pflex_proto::pb::{
    ClusterStatus, Component, ComponentKind, ListRebuildsRequest, PoolRow, Reason, RebuildRow, ShowMoveReply,
};
use tokio::sync::watch;

use super::rates::Kind;
use crate::{
    base::{error::Failure, units::format_size},
    cli::volume::moves,
    connection::{
        lists::list_all,
        session::{Freshness, Session},
        status::fetch_status,
    },
};

/// Limits the load that a short interval puts on the MDM leader.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long the header may show the last known health while no leader answers.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// A job is briefly `waiting` between two batches of PGs. For this long, it is shown as running unless it has a reason.
const MAX_BATCH_GAP_MS: u64 = 5_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Overview {
    /// Empty for an unnamed cluster.
    pub(super) cluster_name: String,
    pub(super) health: String,
    pub(super) reasons: Vec<Reason>,
    pub(super) jobs: Vec<Job>,
    pub(super) processes: Vec<Process>,
    /// Why the last poll failed. The health is then `unknown`, and the processes are the last known ones.
    pub(super) error: Option<String>,
}

/// An unfinished rebuild, drain, rebalance, scrub, move or flatten.
#[derive(Clone, Debug)]
pub(super) struct Job {
    pub(super) kind: String,
    /// For a move, the destination.
    pub(super) pool: String,
    pub(super) volume: Option<String>,
    pub(super) state: String,
    pub(super) progress: String,
}

impl Job {
    pub(super) fn describe(&self) -> String {
        let Self { kind, pool, volume, state, progress } = self;
        match volume {
            Some(volume) if kind == "move" => format!("move of {volume} to pool {pool}: {progress}"),
            Some(volume) => format!("{kind} of {volume}: {progress}"),
            None => format!("{kind} of pool {pool} is {state}: {progress}"),
        }
    }
}

/// A server or client, with the address of its management port.
#[derive(Clone, Debug)]
pub(super) struct Process {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) management: String,
}

pub(super) async fn fetch(session: &Session) -> Result<Overview, Failure> {
    let fresh = Freshness::Linearizable;
    let status = fetch_status(session, fresh).await?;
    let request = ListRebuildsRequest { stale: false, pool: String::new(), unfinished: true };
    let rebuilds = mdm_read!(session, "list rebuilds", fresh, Work.list_rebuilds(request))?.rebuilds;
    let pools = mdm_read!(session, "list pools", fresh, Admin.list_pools(list_all(fresh)))?.pools;
    let moves = moves::running_moves(session).await?;
    Ok(overview(status, &rebuilds, &pools, &moves))
}

/// Keeps the published overview current. Never returns.
pub(super) async fn follow(session: &Session, interval: Duration, publish: watch::Sender<Overview>) {
    let session = session.with_timeout(session.timeout().min(POLL_TIMEOUT));
    loop {
        // Twice per long interval, so that a report never carries the health from before its interval.
        tokio::time::sleep((interval / 2).max(MIN_POLL_INTERVAL)).await;
        let next = fetch(&session).await.unwrap_or_else(|failure| Overview {
            cluster_name: publish.borrow().cluster_name.clone(),
            health: "unknown".to_owned(),
            processes: publish.borrow().processes.clone(),
            error: Some(failure.without_remedy()),
            ..Overview::default()
        });
        publish.send_replace(next);
    }
}

fn overview(status: ClusterStatus, rebuilds: &[RebuildRow], pools: &[PoolRow], moves: &[ShowMoveReply]) -> Overview {
    let jobs = rebuilds.iter().map(rebuild_job).chain(moves.iter().filter_map(move_job));
    Overview {
        cluster_name: status.name,
        health: status.health,
        reasons: status.reasons,
        jobs: jobs.chain(pools.iter().filter_map(scrub_job)).collect(),
        processes: status.components.into_iter().filter_map(process).collect(),
        error: None,
    }
}

/// Returns `None` for other kinds of component, and for one that has never registered a management port.
fn process(component: Component) -> Option<Process> {
    let kind = [(ComponentKind::Sdc, Kind::Client), (ComponentKind::Sds, Kind::Server)]
        .into_iter()
        .find_map(|(api, kind)| (component.kind() == api).then_some(kind))?;
    let management = Some(component.addresses?.management).filter(|address| !address.is_empty())?;
    Some(Process { kind, name: component.name, management })
}

fn rebuild_job(row: &RebuildRow) -> Job {
    let is_between_batches = row.state == "waiting" && row.waits_for.is_empty() && row.state_ms < MAX_BATCH_GAP_MS;
    let state = if is_between_batches { "running" } else { &row.state };
    let mut parts = vec![format!("{} of {} PGs done", row.groups_done, row.groups_done + row.groups_left)];
    // The rate is an average that outlasts the copying, so it would contradict a waiting or paused job.
    if state == "running" {
        parts.extend(row.bytes_per_second.map(|rate| format!("{}/s", format_size(rate))));
        parts.extend(row.eta_ms.map(|ms| format!("{} left", format_ms(ms))));
    }
    parts.extend(row.waits_for.first().cloned());
    let kind = if row.kind.is_empty() { "rebuild" } else { &row.kind };
    Job {
        kind: kind.to_owned(),
        pool: row.pool.clone(),
        volume: None,
        state: state.to_owned(),
        progress: parts.join(", "),
    }
}

fn move_job(row: &ShowMoveReply) -> Option<Job> {
    let moving = row.moving.as_ref()?;
    Some(Job {
        kind: moves::kind(&row.pool, moving).to_owned(),
        pool: moving.to_pool.clone(),
        volume: Some(row.volume.as_ref()?.name.clone()),
        state: if moving.trouble.is_empty() { "running" } else { "waiting" }.to_owned(),
        progress: moves::progress(moving),
    })
}

fn scrub_job(row: &PoolRow) -> Option<Job> {
    let scrub = row.scrub.as_ref().filter(|scrub| scrub.ended_at_ms.is_none())?;
    Some(Job {
        kind: "scrub".to_owned(),
        pool: row.pool.as_ref()?.name.clone(),
        volume: None,
        state: "running".to_owned(),
        progress: format!("{} chunks compared", scrub.chunks),
    })
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Pool, PoolScrub, TreeMoveStatus, Volume};

    use super::*;

    #[test]
    fn jobs_are_the_rebuilds_the_moves_and_the_unfinished_scrubs() {
        let drain = RebuildRow {
            kind: "drain".into(),
            pool: "fast".into(),
            state: "running".into(),
            groups_done: 24,
            groups_left: 40,
            bytes_per_second: Some(1 << 20),
            ..RebuildRow::default()
        };
        let between_batches = RebuildRow { state: "waiting".into(), ..drain.clone() };
        let waiting = RebuildRow { state_ms: MAX_BATCH_GAP_MS, ..between_batches.clone() };
        let pool = |name: &str, ended_at_ms| PoolRow {
            pool: Some(Pool { name: name.into(), ..Pool::default() }),
            scrub: Some(PoolScrub { chunks: 7, ended_at_ms, ..PoolScrub::default() }),
            ..PoolRow::default()
        };
        let moves = ["slow", "fast"].map(|to_pool| ShowMoveReply {
            volume: Some(Volume { name: "db".into(), ..Volume::default() }),
            pool: "fast".into(),
            moving: Some(TreeMoveStatus { to_pool: to_pool.into(), round: 1, ..TreeMoveStatus::default() }),
        });
        let pools = [pool("fast", Some(1)), pool("slow", None)];
        let jobs = overview(ClusterStatus::default(), &[drain, between_batches, waiting], &pools, &moves).jobs;
        let expected = [
            "drain of pool fast is running: 24 of 64 PGs done, 1 MiB/s",
            "drain of pool fast is running: 24 of 64 PGs done, 1 MiB/s",
            "drain of pool fast is waiting: 24 of 64 PGs done",
            "move of db to pool slow: 0 B copied, round 1",
            "flatten of db: 0 B copied, round 1",
            "scrub of pool slow is running: 7 chunks compared",
        ];
        assert_eq!(jobs.iter().map(Job::describe).collect::<Vec<_>>(), expected);
    }
}
