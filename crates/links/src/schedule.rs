//! Which peers a process probes, and when.
//!
//! A small cluster is probed whole. In a large one a process keeps its troubled links and rotates through the others,
//! so that its cost and its reports are bounded. A peer that IO waits for is probed at once.

use std::{collections::BTreeMap, time::Duration};

use crate::{LinkEnd, Outcome, Report, State, meter::Meter};

/// The time between the probes of a link that works.
const INTERVAL: Duration = Duration::from_millis(250);
/// A troubled link is probed this many times as often, to measure its loss within seconds.
const SPEED_UP: u32 = 5;
/// The time between the probes of a peer that does not answer, and that the cluster knows to be down.
const DOWN_INTERVAL: Duration = Duration::from_millis(600);
/// The loopback has no cable, so its probes only fill the lists.
const LOCAL_INTERVAL: Duration = Duration::from_secs(2);
/// The time between probes with a full-sized packet.
const LARGE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a suspicion speeds up the probes.
const SUSPECT_FOR: Duration = Duration::from_secs(3);
/// The peers that are probed without a reason, and for how long each has its turn.
const MAX_ROUTINE: usize = 12;
const TURN: Duration = Duration::from_secs(10);
/// The further peers that are probed because their links are troubled.
const MAX_TROUBLED: usize = 16;
/// The routine probes of all clients reach each server at most this often.
const CLIENT_PROBE_GAP: Duration = Duration::from_millis(10);

/// A peer that may be probed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The process.
    pub peer: LinkEnd,
    /// Changes when the peer restarts. The probes of its earlier life then say nothing about the link.
    pub life: u64,
    /// The cluster knows that the peer is down, so other links matter more.
    pub is_down: bool,
    /// The peer has a loopback address.
    pub is_local: bool,
}

/// A probe to send now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    /// The process to connect to.
    pub peer: LinkEnd,
    /// Whether to send a full-sized packet too.
    pub is_large: bool,
    /// The time of sending.
    pub sent_at: Duration,
}

/// The probes of one process.
#[derive(Debug)]
pub struct Schedule {
    /// Differs between processes, so that together they cover all links.
    offset: usize,
    interval: Duration,
    candidates: BTreeMap<LinkEnd, Candidate>,
    links: BTreeMap<LinkEnd, Link>,
    turn: Option<u64>,
}

#[derive(Debug)]
struct Link {
    candidate: Candidate,
    began: Duration,
    meter: Meter,
    last_probe: Option<Duration>,
    large_due: Duration,
    suspect_until: Duration,
}

impl Link {
    fn new(candidate: Candidate, now: Duration) -> Self {
        let meter = Meter::default();
        let suspect_until = Duration::ZERO;
        Self { candidate, began: now, meter, last_probe: None, large_due: now, suspect_until }
    }

    fn is_watched(&self, now: Duration) -> bool {
        now < self.suspect_until || self.meter.is_troubled(now)
    }

    fn due(&self, now: Duration, interval: Duration) -> Duration {
        let pause = match self.is_watched(now) {
            true if self.meter.is_down() && self.candidate.is_down => interval.max(DOWN_INTERVAL),
            true if self.meter.is_down() => interval,
            true => interval / SPEED_UP,
            false if self.candidate.is_local => interval.max(LOCAL_INTERVAL),
            false => interval,
        };
        self.last_probe.map_or(self.began, |last| last + pause)
    }
}

impl Schedule {
    /// Creates a schedule without peers. `offset` is any number, at best a random one.
    pub const fn new(offset: usize) -> Self {
        Self { offset, interval: INTERVAL, candidates: BTreeMap::new(), links: BTreeMap::new(), turn: None }
    }

    /// Sets the time between the probes of a link that works.
    pub fn set_interval(&mut self, interval: Duration) {
        self.interval = interval.max(INTERVAL);
    }

    /// Slows the probes down as if this many clients had the same peers.
    pub fn share_with(&mut self, clients: u32) {
        let peers = self.candidates.len().max(1) as u32;
        self.set_interval(CLIENT_PROBE_GAP * clients * peers.min(MAX_ROUTINE as u32) / peers);
    }

    /// Replaces the peers that may be probed.
    pub fn set_candidates(&mut self, candidates: impl IntoIterator<Item = Candidate>) {
        self.candidates = candidates.into_iter().map(|candidate| (candidate.peer, candidate)).collect();
        self.links.retain(|peer, link| {
            let same = self.candidates.get(peer).filter(|candidate| candidate.life == link.candidate.life);
            same.map(|candidate| link.candidate = *candidate).is_some()
        });
        self.turn = None;
    }

    /// Probes a peer at once and often, because IO waits for it.
    pub fn suspect(&mut self, now: Duration, peer: LinkEnd) {
        let Some(candidate) = self.candidates.get(&peer) else { return };
        if self.links.len() < MAX_ROUTINE + MAX_TROUBLED || self.links.contains_key(&peer) {
            let link = self.links.entry(peer).or_insert_with(|| Link::new(*candidate, now));
            if !link.is_watched(now) {
                link.large_due = now;
                link.last_probe = None;
            }
            link.suspect_until = now + SUSPECT_FOR;
        }
    }

    /// Returns the probes that are due, which the caller sends and [records](Self::record).
    pub fn take_due(&mut self, now: Duration) -> Vec<Probe> {
        self.rotate(now);
        let due = self.links.iter_mut().filter(|(_, link)| link.due(now, self.interval) <= now);
        let probe = |(peer, link): (&LinkEnd, &mut Link)| {
            let is_large = !link.candidate.is_local && (now >= link.large_due || link.meter.lacks_large());
            if is_large {
                link.large_due = now + LARGE_INTERVAL;
            }
            link.last_probe = Some(now);
            Probe { peer: *peer, is_large, sent_at: now }
        };
        due.map(probe).collect()
    }

    /// Returns when the next probe is due, if there is a peer.
    pub fn next_due(&self, now: Duration) -> Option<Duration> {
        self.links.values().map(|link| link.due(now, self.interval)).min()
    }

    /// Records a probe's result.
    pub fn record(&mut self, now: Duration, probe: Probe, outcome: Outcome) {
        let Some(link) = self.links.get_mut(&probe.peer).filter(|link| link.began <= probe.sent_at) else { return };
        let is_first_loss = outcome == Outcome::Lost && !link.meter.has_lost_any() && !link.candidate.is_down;
        link.meter.record(now, probe.sent_at, outcome);
        if is_first_loss {
            // This host's own cable may be at fault, which only its other links can show.
            self.links.values_mut().for_each(|link| link.suspect_until = now + SUSPECT_FOR);
        }
    }

    /// Returns what is known about each probed link.
    pub fn reports(&self, now: Duration) -> Vec<Report> {
        let known = self.links.iter().filter(|(_, link)| !link.meter.is_empty());
        known.map(|(peer, link)| link.meter.report(now, *peer)).collect()
    }

    /// Returns the verdict on each link that is [bad](Report::is_bad).
    pub fn trouble(&self, now: Duration) -> Vec<(LinkEnd, State)> {
        let reports = self.links.iter().filter(|(_, link)| link.meter.has_failed_any());
        let reports = reports.map(|(peer, link)| link.meter.report(now, *peer));
        reports.filter(Report::is_bad).map(|report| (report.peer, report.state)).collect()
    }

    fn rotate(&mut self, now: Duration) {
        let turn = now.as_secs() / TURN.as_secs();
        if self.turn.replace(turn) == Some(turn) {
            return;
        }
        let (up, down): (Vec<&Candidate>, Vec<_>) = self.candidates.values().partition(|it| !it.is_down);
        let first = self.offset.wrapping_add(turn as usize * MAX_ROUTINE) % up.len().max(1);
        let mut before = std::mem::take(&mut self.links);
        for candidate in up[first..].iter().chain(&up[..first]).chain(&down).take(MAX_ROUTINE) {
            let link = before.remove(&candidate.peer).unwrap_or_else(|| Link::new(**candidate, now));
            self.links.insert(candidate.peer, link);
        }
        // Some room is left for new suspects.
        let mut watched: Vec<_> = before.into_iter().filter(|(_, link)| link.is_watched(now)).collect();
        // A peer that is kept down for this link would return if the probes stopped.
        watched.sort_by_key(|(_, link)| link.candidate.is_down);
        self.links.extend(watched.into_iter().take(MAX_TROUBLED * 3 / 4));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pflex_proto::ids::SdsId;

    use super::*;
    use crate::MAX_REPORTS;

    const STEP: Duration = Duration::from_millis(50);

    fn server(id: u32) -> LinkEnd {
        LinkEnd::Server(SdsId(id))
    }

    fn schedule(servers: u32, life: u64) -> Schedule {
        let mut schedule = Schedule::new(7);
        schedule.set_candidates(candidates(servers, life));
        schedule
    }

    fn candidates(servers: u32, life: u64) -> impl Iterator<Item = Candidate> {
        (1..=servers).map(move |id| Candidate { peer: server(id), life, is_down: false, is_local: false })
    }

    /// Runs the schedule for these seconds, and returns its probes.
    fn run(schedule: &mut Schedule, seconds: std::ops::Range<u32>, is_cut: impl Fn(LinkEnd) -> bool) -> Vec<Probe> {
        let mut sent = Vec::new();
        for now in (seconds.start * 20..seconds.end * 20).map(|step| STEP * step) {
            for probe in schedule.take_due(now) {
                let outcome = if is_cut(probe.peer) { Outcome::Lost } else { Outcome::Answered(STEP) };
                schedule.record(now, probe, outcome);
                sent.push(probe);
            }
            assert!(schedule.links.len() < MAX_REPORTS);
        }
        sent
    }

    #[test]
    fn a_large_cluster_is_covered_in_turns_at_the_cost_of_a_small_one() {
        let probes = run(&mut schedule(120, 1), 0..100, |_| false);
        assert_eq!(probes.iter().map(|probe| probe.peer).collect::<BTreeSet<_>>().len(), 120);
        assert_eq!(probes.len(), run(&mut schedule(12, 1), 0..100, |_| false).len());
        assert_eq!(probes.iter().filter(|probe| probe.is_large).count(), probes.len() / 4);
    }

    #[test]
    fn a_suspect_is_probed_at_once_and_stays_while_its_link_is_down() {
        let mut schedule = schedule(2_048, 1);
        schedule.suspect(Duration::ZERO, server(2_000));
        let down = |schedule: &Schedule, seconds| {
            let reports = schedule.reports(Duration::from_secs(seconds)).into_iter();
            reports.filter(|report| report.state == State::Down).map(|report| report.peer).collect::<Vec<_>>()
        };
        run(&mut schedule, 0..1, |peer| peer == server(2_000));
        assert_eq!(down(&schedule, 1), [server(2_000)]);
        schedule.set_candidates(candidates(2_048, 1).map(|it| Candidate { is_down: it.peer == server(2_000), ..it }));
        run(&mut schedule, 1..60, |peer| peer == server(2_000));
        assert_eq!(down(&schedule, 60), [server(2_000)]);
        schedule.set_candidates(candidates(2_048, 2));
        assert_eq!(down(&schedule, 60), [], "the peer has restarted");
    }

    #[test]
    fn a_dead_server_is_probed_less_than_twice_a_second_and_at_once_when_it_returns() {
        let mut schedule = schedule(1, 1);
        run(&mut schedule, 0..2, |_| true);
        schedule.set_candidates(candidates(1, 1).map(|it| Candidate { is_down: true, ..it }));
        assert!((10..20).contains(&run(&mut schedule, 2..12, |_| true).len()));
        schedule.set_candidates(candidates(1, 2));
        assert_eq!(schedule.take_due(Duration::from_secs(12)).len(), 1);
    }

    #[test]
    fn a_host_without_its_cable_reports_a_bounded_number_of_links() {
        let mut schedule = schedule(2_048, 1);
        (1..=2_048).for_each(|id| schedule.suspect(Duration::ZERO, server(id)));
        assert!(run(&mut schedule, 0..60, |_| true).len() < 60 * 200);
    }

    #[test]
    fn many_clients_probe_less_often() {
        let interval_ms = |(clients, servers)| {
            let mut schedule = schedule(servers, 1);
            schedule.share_with(clients);
            schedule.interval.as_millis()
        };
        assert_eq!([(20, 3), (8_192, 2_048), (1_000, 3)].map(interval_ms), [250, 480, 10_000]);
    }
}
