//! The task that probes a process's peers, and the handle through which others read its results.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pflex_links::{Candidate, LinkEnd, Outcome, Probe, Report, Schedule, State};
use pflex_proto::pb;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::Path;
use crate::{
    net::Endpoint,
    networks::Networks,
    telemetry::metrics::{Readings, observe},
};

/// Each probe holds a file descriptor, and a process may have only 1,024.
const MAX_IN_FLIGHT: usize = 128;
/// With more peers, only troubled links are exported, or the series would grow with the square of the cluster.
const MAX_EXPORTED: usize = 32;

crate::instruments! {
    /// The links of a server, a client or an MDM to its peers.
    pub(crate) table TABLE of "every process";

    /// Share of the probes of a peer in the last 10 s that were not answered. With more than 32 peers, only for links
    /// that lose probes.
    LOSS: Gauge = "pflex.link.loss", "1", ["pflex.link.peer"];
    /// Median round-trip time of the answered probes, for the same links.
    RTT: Gauge = "pflex.link.rtt", "s", ["pflex.link.peer"];
}

/// A peer to probe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Target {
    /// The peer.
    pub candidate: Candidate,
    /// Its name in metrics.
    pub name: String,
    /// The port that this process needs.
    pub address: Endpoint,
}

/// The probes of one process. Clones share their state.
#[derive(Clone, Debug)]
pub struct Prober(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    started: Instant,
    networks: Networks,
    links: Mutex<Links>,
    rescheduled: Notify,
    /// The links that are bad or troubled.
    trouble: watch::Sender<Vec<(LinkEnd, State)>>,
}

#[derive(Debug)]
struct Links {
    schedule: Schedule,
    targets: BTreeMap<LinkEnd, (String, Arc<Path>)>,
}

impl Prober {
    /// Creates a prober without peers.
    pub fn new(networks: &Networks) -> Self {
        let links = Links { schedule: Schedule::new(rand::random::<u32>() as usize), targets: BTreeMap::new() };
        let links = Mutex::new(links);
        let trouble = watch::Sender::default();
        let networks = networks.clone();
        Self(Arc::new(Shared { started: Instant::now(), networks, links, rescheduled: Notify::new(), trouble }))
    }

    /// Replaces the peers.
    pub fn set_targets(&self, targets: Vec<Target>) {
        let mut links = self.links();
        links.schedule.set_candidates(targets.iter().map(|target| target.candidate));
        let mut before = std::mem::take(&mut links.targets);
        for Target { candidate, name, address } in targets {
            let path = before.remove(&candidate.peer).map(|(_, path)| path).filter(|it| *it.endpoint() == address);
            links.targets.insert(candidate.peer, (name, path.unwrap_or_else(|| Arc::new(Path::new(address)))));
        }
        self.0.rescheduled.notify_one();
    }

    /// Sets the time between the probes of a link that works.
    pub(crate) fn set_interval(&self, interval: Duration) {
        self.links().schedule.set_interval(interval);
    }

    /// Slows the probes down as if this many clients had the same peers.
    pub fn share_with(&self, clients: u32) {
        self.links().schedule.share_with(clients);
    }

    /// Probes a peer at once and often, because IO waits for it.
    pub fn suspect(&self, peer: LinkEnd) {
        self.links().schedule.suspect(self.now(), peer);
        self.0.rescheduled.notify_one();
    }

    /// Returns what is known about each probed link.
    pub fn reports(&self) -> Vec<Report> {
        self.links().schedule.reports(self.now())
    }

    /// Returns the [reports](Self::reports) as they are sent to the leader.
    pub fn messages(&self) -> Vec<pb::LinkReport> {
        self.reports().iter().map(Report::to_message).collect()
    }

    /// Returns the links that are bad or have just lost a probe. The leader should hear of each change at once.
    pub fn trouble(&self) -> watch::Receiver<Vec<(LinkEnd, State)>> {
        self.0.trouble.subscribe()
    }

    /// Sends the probes and exports their metrics, until the future is dropped.
    pub async fn run(&self) {
        let prober = self.clone();
        let _exported = observe(move |readings| prober.export(readings));
        self.send_probes().await;
    }

    pub(crate) async fn send_probes(&self) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            let (due, next) = self.take_due();
            for (probe, path) in due.into_iter().take(MAX_IN_FLIGHT - in_flight.len()) {
                // Only a data port expects large probes.
                let is_large = probe.is_large && matches!(probe.peer, LinkEnd::Server(_));
                in_flight.push(async move { (probe, path.measure_link(&self.0.networks, is_large).await) });
            }
            tokio::select! {
                Some((probe, outcome)) = in_flight.next() => outcome.into_iter().for_each(|it| self.record(probe, it)),
                () = self.0.rescheduled.notified() => {}
                () = tokio::time::sleep_until(self.0.started + next.unwrap_or_default()), if next.is_some() => {}
            }
        }
    }

    fn take_due(&self) -> (Vec<(Probe, Arc<Path>)>, Option<Duration>) {
        let now = self.now();
        let mut links = self.links();
        let due = links.schedule.take_due(now).into_iter();
        let due = due.filter_map(|probe| Some((probe, Arc::clone(&links.targets.get(&probe.peer)?.1)))).collect();
        (due, links.schedule.next_due(now))
    }

    fn record(&self, probe: Probe, outcome: Outcome) {
        let now = self.now();
        let mut links = self.links();
        links.schedule.record(now, probe, outcome);
        let found = links.schedule.trouble(now);
        self.0.trouble.send_if_modified(|known| std::mem::replace(known, found) != *known);
    }

    fn export(&self, readings: &mut Readings<'_>) {
        let links = self.links();
        for report in links.schedule.reports(self.now()) {
            let is_exported = links.targets.len() <= MAX_EXPORTED || report.is_bad();
            let Some((name, _)) = links.targets.get(&report.peer).filter(|_| is_exported) else { continue };
            readings.put(&LOSS, [name], report.loss());
            if let Some(rtt) = report.rtt {
                readings.put(&RTT, [name], rtt.as_secs_f64());
            }
        }
    }

    fn now(&self) -> Duration {
        self.0.started.elapsed()
    }

    fn links(&self) -> MutexGuard<'_, Links> {
        self.0.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
