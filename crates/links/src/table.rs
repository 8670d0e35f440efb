//! The leader's table of all links: the latest reports, and the faults that they confirm.
//!
//! Probes of a dead process fail too. So a link counts as down only if the leader heard from both ends while its
//! probes failed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{LinkEnd, MAX_REPORTS, Report, State};

/// How long both ends must have been heard during an outage.
const OVERLAP: Duration = Duration::from_secs(1);
/// The same if the peer is an MDM, whose API opens some time after its Raft port and is probed less often.
const MDM_OVERLAP: Duration = Duration::from_secs(3);
/// A link is avoided for this long after its fault. The time doubles with each further fault.
const FIRST_HOLD: Duration = Duration::from_secs(10);
/// A link's faults are forgotten after this long without one.
const MEMORY: Duration = Duration::from_secs(600);

/// The two ends of a link, in their order.
pub type Pair = (LinkEnd, LinkEnd);

/// A link that is bad, or was so lately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The worse of the two ends' last verdicts.
    pub state: State,
    /// The probes that were lost then.
    pub loss_percent: u8,
    /// When the link was first avoided.
    pub since: Duration,
    /// Whether the link is still bad.
    pub is_current: bool,
    /// When the link will have been clean for long enough.
    pub held_until: Duration,
    /// How often the link has failed lately.
    pub episodes: u32,
}

/// The reports of all processes.
#[derive(Debug, Default)]
pub struct Table {
    processes: BTreeMap<LinkEnd, Process>,
    /// The processes with a troubled link, so that a healthy cluster costs no scan.
    troubled: BTreeSet<LinkEnd>,
    /// Includes those that are no longer held, until they are forgotten.
    faults: BTreeMap<Pair, Fault>,
}

#[derive(Debug)]
struct Process {
    life: u128,
    /// The beginning and the end of the latest unbroken contact.
    contact: (Duration, Duration),
    reported_at: Duration,
    links: Vec<Report>,
}

/// Returns the longest silence of a process that works. Servers report each second, and the others at least every ten.
const fn max_silence(node: LinkEnd) -> Duration {
    match node {
        LinkEnd::Server(_) => Duration::from_secs(3),
        LinkEnd::Client(_) | LinkEnd::Mdm(_) => Duration::from_secs(12),
    }
}

pub(crate) fn pair(a: LinkEnd, b: LinkEnd) -> Pair {
    (a.min(b), a.max(b))
}

impl Table {
    /// Records a report of `from`. `life` identifies its process.
    pub fn record(&mut self, now: Duration, from: LinkEnd, life: u128, mut links: Vec<Report>) {
        links.retain(|link| link.peer != from);
        links.truncate(MAX_REPORTS);
        if links.iter().any(Report::is_bad) {
            self.troubled.insert(from);
        } else {
            self.troubled.remove(&from);
        }
        let same = self.present(now, from).filter(|before| before.life == life);
        let contact = (same.map_or(now, |before| before.contact.0), now);
        self.processes.insert(from, Process { life, contact, reported_at: now, links });
    }

    /// Records whether an MDM acknowledges the leader, which shows sooner than its reports that it runs.
    pub fn record_contact(&mut self, now: Duration, node: LinkEnd) {
        let new = || Process { life: 0, contact: (now, now), reported_at: now, links: Vec::new() };
        let process = self.processes.entry(node).or_insert_with(new);
        let is_unbroken = now.saturating_sub(process.contact.1) < OVERLAP;
        process.contact = (if is_unbroken { process.contact.0 } else { now }, now);
    }

    /// Confirms the faults in the latest reports, and returns those that are new. No link is held beyond `max_hold`.
    pub fn refresh(&mut self, now: Duration, max_hold: Duration) -> Vec<Pair> {
        let mut found: BTreeMap<Pair, Report> = BTreeMap::new();
        for (from, link) in self.troubled_links(now).filter(|(from, link)| self.is_confirmed(now, *from, link)) {
            let worst = found.entry(pair(from, link.peer)).or_insert(*link);
            if link.state > worst.state {
                *worst = *link;
            }
        }
        let processes = &self.processes;
        self.troubled.retain(|node| processes.get(node).is_some_and(|it| it.is_heard(now, *node)));
        let mut new = Vec::new();
        for (ends, link) in &found {
            let before = self.faults.get(ends).copied();
            let held = before.filter(|fault| fault.is_held(now));
            new.extend(held.is_none().then_some(*ends));
            let episodes = before.map_or(1, |fault| fault.episodes.saturating_add(u32::from(!fault.is_current)));
            let fault = Fault {
                state: link.state,
                loss_percent: (link.loss() * 100.0).round() as u8,
                since: held.map_or(now.saturating_sub(link.age), |fault| fault.since),
                is_current: true,
                held_until: now + (FIRST_HOLD * (1 << (episodes - 1).min(10))).min(max_hold),
                episodes,
            };
            self.faults.insert(*ends, fault);
        }
        self.faults.retain(|ends, fault| {
            fault.is_current = found.contains_key(ends);
            now < fault.held_until + MEMORY
        });
        new
    }

    /// Returns the links that are bad, or not yet trusted again.
    pub fn faults(&self, now: Duration) -> impl Iterator<Item = (Pair, Fault)> {
        self.faults.iter().filter(move |(_, fault)| fault.is_held(now)).map(|(ends, fault)| (*ends, *fault))
    }

    /// Returns the fault of one link, as in [`faults`](Self::faults).
    pub fn fault(&self, now: Duration, a: LinkEnd, b: LinkEnd) -> Option<Fault> {
        self.faults.get(&pair(a, b)).copied().filter(|fault| fault.is_held(now))
    }

    /// Returns each reported link with its reporter.
    pub fn links(&self, now: Duration) -> impl Iterator<Item = (LinkEnd, &Report)> {
        self.processes.keys().flat_map(move |from| self.links_of(now, *from).iter().map(|link| (*from, link)))
    }

    /// Returns the links between running processes that have lost probes lately.
    pub fn troubled_links(&self, now: Duration) -> impl Iterator<Item = (LinkEnd, &Report)> {
        let all = self.troubled.iter().flat_map(move |from| self.links_of(now, *from).iter().map(|link| (*from, link)));
        all.filter(move |(_, link)| link.is_bad() && self.is_present(now, link.peer))
    }

    /// Whether either end has lost probes of the other lately.
    pub(crate) fn is_troubled(&self, now: Duration, a: LinkEnd, b: LinkEnd) -> bool {
        let says = |from, to| self.links_of(now, from).iter().any(|link| link.peer == to && link.is_bad());
        says(a, b) || says(b, a)
    }

    /// Whether a process reports any link. Those of release 0.5.0 do not.
    pub(crate) fn probes(&self, now: Duration, node: LinkEnd) -> bool {
        !self.links_of(now, node).is_empty()
    }

    /// Whether the leader hears from a process.
    pub fn is_present(&self, now: Duration, node: LinkEnd) -> bool {
        self.present(now, node).is_some()
    }

    /// Returns the beginning and the end of the present contact with a process.
    pub(crate) fn contact(&self, now: Duration, node: LinkEnd) -> Option<(Duration, Duration)> {
        self.present(now, node).map(|process| process.contact)
    }

    /// Drops the processes that have been silent for long, which includes the removed ones.
    pub fn prune(&mut self, now: Duration) {
        self.processes.retain(|node, process| process.is_heard(now, *node));
    }

    fn present(&self, now: Duration, node: LinkEnd) -> Option<&Process> {
        self.processes.get(&node).filter(|process| process.is_heard(now, node))
    }

    pub(crate) fn links_of(&self, now: Duration, node: LinkEnd) -> &[Report] {
        let process = self.processes.get(&node).filter(|it| now.saturating_sub(it.reported_at) < max_silence(node));
        process.map_or(&[], |process| &process.links)
    }

    fn is_confirmed(&self, now: Duration, from: LinkEnd, link: &Report) -> bool {
        let Some((reporter, peer)) = self.present(now, from).zip(self.present(now, link.peer)) else { return false };
        match link.state {
            State::Good => false,
            // The peer answers some probes, so it runs.
            State::Lossy | State::DropsLarge => true,
            State::Down => {
                let both_heard = reporter.contact.0.max(peer.contact.0);
                let ago = |it| reporter.reported_at.saturating_sub(it);
                let needed = if matches!(link.peer, LinkEnd::Mdm(_)) { MDM_OVERLAP } else { OVERLAP };
                let overlap = reporter.reported_at.min(peer.contact.1).saturating_sub(ago(link.age).max(both_heard));
                // A slow schedule may not have probed the peer since its return.
                overlap >= needed && ago(link.idle) >= both_heard + needed / 2
            }
        }
    }
}

impl Process {
    fn is_heard(&self, now: Duration, node: LinkEnd) -> bool {
        now.saturating_sub(self.contact.1) < max_silence(node)
    }
}

impl Fault {
    fn is_held(&self, now: Duration) -> bool {
        self.is_current || now < self.held_until
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use pflex_proto::ids::SdsId;

    use super::*;

    pub(crate) const fn server(id: u32) -> LinkEnd {
        LinkEnd::Server(SdsId(id))
    }

    /// Returns a report on a link that is down for this many seconds, or works.
    pub(crate) fn link(peer: u32, down_for: Option<u64>) -> Report {
        Report {
            peer: server(peer),
            state: if down_for.is_some() { State::Down } else { State::Good },
            age: Duration::from_secs(down_for.unwrap_or(0)),
            idle: Duration::ZERO,
            is_troubled: down_for.is_some(),
            probes: 40,
            lost: 0,
            rtt: None,
        }
    }

    /// Server 1 probes server 2 for five minutes. Returns the seconds in which their link is avoided.
    fn avoided(fails: impl Fn(u64) -> bool, life_of_peer: impl Fn(u64) -> Option<u128>) -> Vec<u64> {
        let mut table = Table::default();
        let mut since = None;
        let is_avoided = |second: &u64| {
            let now = Duration::from_secs(*second);
            since = fails(*second).then(|| since.unwrap_or(*second));
            table.record(now, server(1), 1, vec![link(2, since.map(|since| second - since))]);
            if let Some(life) = life_of_peer(*second) {
                table.record(now, server(2), life, Vec::new());
            }
            table.refresh(now, Duration::from_secs(300));
            table.fault(now, server(2), server(1)).is_some()
        };
        (0..300).filter(is_avoided).collect()
    }

    #[test]
    fn a_link_is_avoided_until_it_has_been_clean_for_a_while() {
        assert_eq!(avoided(|second| (10..20).contains(&second), |_| Some(1)), Vec::from_iter(11..29));
    }

    #[test]
    fn a_flapping_link_is_soon_avoided_without_a_break() {
        let seconds = avoided(|second| second % 30 < 3, |_| Some(1));
        assert!(!seconds.contains(&20) && (61..300).all(|second| seconds.contains(&second)), "{seconds:?}");
    }

    #[test]
    fn a_probe_from_before_a_peer_returned_says_nothing_about_the_link() {
        let mut table = Table::default();
        for now in (100..110).map(Duration::from_secs) {
            table.record(now, server(1), 1, vec![Report { idle: now - Duration::from_secs(99), ..link(2, Some(60)) }]);
            table.record(now, server(2), 1, Vec::new());
            assert_eq!(table.refresh(now, MEMORY), []);
        }
    }

    #[test]
    fn a_peer_that_dies_restarts_or_is_cut_from_everyone_is_no_fault_of_the_link() {
        for end in 11..40 {
            let is_out = |second| (10..end).contains(&second);
            // The prober notices the return a second late.
            let fails = |second| (10..=end).contains(&second);
            assert_eq!(avoided(fails, |second| (!is_out(second)).then_some(1 + u128::from(second >= end))), [0; 0]);
            if end > 12 {
                assert_eq!(avoided(fails, |second| (!is_out(second)).then_some(1)), [0; 0], "until {end}");
            }
        }
    }
}
