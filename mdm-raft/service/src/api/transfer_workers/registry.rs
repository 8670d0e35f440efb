//! The leader's soft state about workers: which are alive, and what they last reported.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::planner::standby_keys::{DeclinedKeys, KeyReport};
use pflex_proto::{ids::SdcId, pb};
use tokio::sync::watch;

/// A worker is alive for this long after a poll has ended.
const ALIVE_FOR: Duration = Duration::from_secs(3);
/// Its work moves to another worker after this much longer. Together they leave room within an objective of 15 s.
const GONE_AFTER: Duration = Duration::from_secs(2);
/// A client counts as busy for this long after a health report that shows IO; reports come every 10 s.
const BUSY_FOR: Duration = Duration::from_secs(12);
/// Fewer requests between two health reports are background noise, such as a file system's journal.
const BUSY_REQUESTS: f64 = 100.0;
/// By this time every running client has found a new leader.
const ALL_POLLED_AFTER: Duration = Duration::from_secs(30);
/// Bounds on what is kept of one poll.
const MAX_STATUSES: usize = 1_024;
const MAX_PROBLEM_CHARS: usize = 500;

/// The workers that have polled this leader. Only clients of the cluster have entries.
#[derive(Default)]
pub(crate) struct Workers {
    table: Mutex<Table>,
    declined_keys: Mutex<DeclinedKeys>,
    wake: watch::Sender<()>,
}

#[derive(Default)]
struct Table {
    /// The leader's term, and when it first got a poll in it.
    leadership: Option<(u64, Instant)>,
    workers: BTreeMap<SdcId, Worker>,
    /// Each client's count of requests, and until when it counts as busy.
    activity: BTreeMap<SdcId, (f64, Option<Instant>)>,
}

struct Worker {
    alive_until: Instant,
    /// Counts polls, so that the end of an old one does not shorten the life of a newer one.
    serial: u64,
    report: pb::WorkerPoll,
}

/// Keeps a worker alive while its poll is held.
pub(super) struct Polling<'a>(&'a Workers, SdcId, u64);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        if let Some(worker) = self.0.table().workers.get_mut(&self.1).filter(|worker| worker.serial == self.2) {
            worker.alive_until = Instant::now() + ALIVE_FOR;
        }
    }
}

impl Workers {
    pub(super) fn record_poll(&self, term: u64, mut report: pb::WorkerPoll, hold: Duration) -> Polling<'_> {
        for statuses in [&mut report.jobs, &mut report.replications, &mut report.peers] {
            statuses.truncate(MAX_STATUSES);
            statuses.iter_mut().for_each(|it| it.problem = it.problem.chars().take(MAX_PROBLEM_CHARS).collect());
        }
        report.peers.iter_mut().for_each(|peer| peer.without_primary.truncate(MAX_STATUSES));
        report.opens = report.opens.into_iter().take(MAX_STATUSES).collect();
        let sdc = SdcId(report.sdc_id);
        let now = Instant::now();
        let mut table = self.table();
        if table.leadership.is_none_or(|(known, _)| known != term) {
            table.leadership = Some((term, now));
            table.workers.clear();
        }
        let serial = table.workers.get(&sdc).map_or(0, |worker| worker.serial + 1);
        table.workers.insert(sdc, Worker { alive_until: now + hold + ALIVE_FOR, serial, report });
        Polling(self, sdc, serial)
    }

    /// Makes all held polls check their assignments. Needed for a query, or when a client has become a worker.
    pub(crate) fn wake(&self) {
        self.wake.send_replace(());
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.wake.subscribe()
    }

    pub(crate) fn is_alive(&self, sdc: SdcId) -> bool {
        self.table().workers.get(&sdc).is_some_and(|worker| Instant::now() < worker.alive_until)
    }

    /// Returns whether a worker has been silent for long enough to lose its work. A new leader waits as long.
    pub(crate) fn is_gone(&self, sdc: SdcId) -> bool {
        let table = self.table();
        let alive_until = table.workers.get(&sdc).map(|worker| worker.alive_until);
        let alive_until = alive_until.or(table.leadership.map(|(_, since)| since + ALIVE_FOR));
        alive_until.is_some_and(|until| Instant::now() >= until + GONE_AFTER)
    }

    /// Returns what the live worker `sdc` last reported about a backup job.
    pub(crate) fn job_status(&self, sdc: SdcId, id: u64) -> Option<pb::WorkerStatus> {
        self.status(sdc, id, |report| &report.jobs)
    }

    pub(crate) fn replication_status(&self, sdc: SdcId, id: u64) -> Option<pb::WorkerStatus> {
        self.status(sdc, id, |report| &report.replications)
    }

    pub(crate) fn peer_status(&self, sdc: SdcId, id: u64) -> Option<pb::WorkerStatus> {
        self.status(sdc, id, |report| &report.peers)
    }

    /// Returns what the clients with a key file have last answered.
    pub(crate) fn key_reports(&self, only_alive: bool) -> Vec<KeyReport> {
        let counts = |worker: &&Worker| worker.report.has_keys && (!only_alive || Instant::now() < worker.alive_until);
        self.table().workers.values().filter(counts).map(|worker| worker.report.opens.clone()).collect()
    }

    pub(super) fn has_keys(&self, sdc: SdcId) -> bool {
        self.table().workers.get(&sdc).is_some_and(|worker| worker.report.has_keys)
    }

    pub(crate) fn have_all_polled(&self) -> bool {
        self.table().leadership.is_some_and(|(_, since)| since.elapsed() >= ALL_POLLED_AFTER)
    }

    pub(crate) fn declined_keys(&self) -> MutexGuard<'_, DeclinedKeys> {
        self.declined_keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the request counters of a client's health report.
    pub(crate) fn record_client_io(&self, sdc: SdcId, metrics: &BTreeMap<String, f64>) {
        let requests: f64 = ["pflex.sdc.reads", "pflex.sdc.writes"].iter().filter_map(|name| metrics.get(*name)).sum();
        let mut table = self.table();
        let (before, busy_until) = table.activity.entry(sdc).or_insert((requests, None));
        *busy_until = (requests - *before >= BUSY_REQUESTS).then(|| Instant::now() + BUSY_FOR);
        *before = requests;
    }

    /// A worker knows the IO of its own client sooner than the leader does.
    pub(super) fn has_busy_client_other_than(&self, sdc: SdcId) -> bool {
        let now = Instant::now();
        self.table().activity.iter().any(|(id, (_, until))| *id != sdc && until.is_some_and(|until| now < until))
    }

    /// Forgets the clients that were removed from the cluster.
    pub(crate) fn retain(&self, exists: impl Fn(SdcId) -> bool) {
        let mut table = self.table();
        table.workers.retain(|sdc, _| exists(*sdc));
        table.activity.retain(|sdc, _| exists(*sdc));
    }

    fn status(
        &self,
        sdc: SdcId,
        id: u64,
        list: impl Fn(&pb::WorkerPoll) -> &Vec<pb::WorkerStatus>,
    ) -> Option<pb::WorkerStatus> {
        let table = self.table();
        let worker = table.workers.get(&sdc).filter(|worker| Instant::now() < worker.alive_until)?;
        list(&worker.report).iter().find(|status| status.id == id).cloned()
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
