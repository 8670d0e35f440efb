//! Generates a Jepsen test's schedule of faults from a seed, without IO.

use std::fmt;

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use crate::{
    cluster::{
        Process, Role, default_ports,
        links::{Direction, NetworkFault, Peers, Side},
    },
    network::PacketAction,
};

/// The process or processes of the test cluster that an injected fault hits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The injected fault hits the MDM that is the leader when the fault begins.
    Leader,
    /// The injected fault hits this storage server, counted from 0; its name counts from 1.
    Sds(u32),
    /// The injected fault hits this storage client, counted from 0; its name counts from 1.
    Sdc(u32),
    /// The injected fault hits all processes of the test cluster.
    All,
}

/// The kind of fault that a Jepsen test injects: a kill, a pause or a network fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Kills the targeted process with SIGKILL, and restarts it when the fault ends.
    Kill,
    /// Pauses the targeted process with SIGSTOP, and resumes it with SIGCONT when the fault ends.
    Pause,
    /// Breaks network links until the fault ends. Requires a separate host for each process.
    Network(NetworkFault),
}

/// One fault that a Jepsen test will inject, with times relative to the start of its round of faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScheduledFault {
    /// Whether the scheduled fault kills its target, pauses it or breaks its network links.
    pub fault: Fault,
    /// The process or processes of the test cluster that the scheduled fault hits.
    pub target: Target,
    /// When the fault is injected, relative to the start of its round of faults.
    pub from_ms: u64,
    /// When the injected fault is healed, relative to the start of its round of faults.
    pub until_ms: u64,
}

/// One round of a Jepsen test's fault injection: a set of faults that may overlap in time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The faults that the test injects in this round; they may overlap in time.
    pub faults: Vec<ScheduledFault>,
}

/// The start or end of the fault with this index. `Begin` sorts first, so a zero-length fault starts before it ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Edge {
    Begin(usize),
    End(usize),
}

impl Plan {
    /// Creates a round of fault injection that consists of a single fault.
    pub fn single(fault: Fault, target: Target, duration_ms: u64) -> Self {
        Self { faults: vec![ScheduledFault { fault, target, from_ms: 0, until_ms: duration_ms }] }
    }

    /// Returns when each fault of this round is injected and healed, sorted by time.
    pub(super) fn timeline(&self) -> Vec<(u64, Edge)> {
        let edges = |(index, scheduled): (usize, &ScheduledFault)| {
            [(scheduled.from_ms, Edge::Begin(index)), (scheduled.until_ms, Edge::End(index))]
        };
        let mut all: Vec<_> = self.faults.iter().enumerate().flat_map(edges).collect();
        all.sort_unstable();
        all
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.fault {
            Fault::Kill => write!(f, "kill {}", self.target),
            Fault::Pause => write!(f, "pause {}", self.target),
            Fault::Network(partition) => f.write_str(&partition.describe(&self.target)),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("the leader"),
            Self::Sds(index) => write!(f, "sds{}", index + 1),
            Self::Sdc(index) => write!(f, "sdc{}", index + 1),
            Self::All => f.write_str("all"),
        }
    }
}

/// An endless iterator of random rounds of faults, determined by a seed.
#[derive(Clone, Debug)]
pub struct Schedule {
    random: ChaCha8Rng,
    sds: u32,
    sdcs: u32,
    rough: bool,
    hosts: bool,
}

impl Schedule {
    /// Creates a random fault schedule for a test cluster of `sds` storage servers and `sdcs` clients.
    pub fn new(seed: u64, sds: u32, sdcs: u32, rough: bool) -> Self {
        Self { random: ChaCha8Rng::seed_from_u64(seed), sds, sdcs, rough, hosts: false }
    }

    /// Adapts the schedule to separate hosts: two of three rounds are network faults. It never kills all processes at
    /// once, which is only for clusters that `pflex up` restarts.
    pub fn on_hosts(self) -> Self {
        Self { hosts: true, ..self }
    }

    fn schedule_fault(&mut self, fault: Fault, target: Target) -> ScheduledFault {
        let from_ms = self.random.random_range(0..2_000);
        // Durations lie on both sides of the 3 s heartbeat timeout after which a server is declared down.
        let lasts_ms = match (fault, target) {
            (Fault::Pause, _) => self.random.random_range(2_000..6_000),
            (Fault::Kill, Target::All) => self.random.random_range(0..1_000),
            (Fault::Kill, _) => self.random.random_range(200..7_000),
            (Fault::Network(_), _) => self.random.random_range(500..12_000),
        };
        ScheduledFault { fault, target, from_ms, until_ms: from_ms + lasts_ms }
    }

    fn storage_fault(&mut self, sds: u32) -> ScheduledFault {
        let fault = *[Fault::Kill, Fault::Pause].choose(&mut self.random).expect("not empty");
        self.schedule_fault(fault, Target::Sds(sds))
    }

    fn control_fault(&mut self) -> ScheduledFault {
        let sdc = Target::Sdc(self.random.random_range(0..self.sdcs));
        match self.random.random_range(0..6) {
            0 | 1 => self.schedule_fault(Fault::Kill, Target::Leader),
            2 => self.schedule_fault(Fault::Pause, Target::Leader),
            3 => self.schedule_fault(Fault::Pause, sdc),
            _ => self.schedule_fault(Fault::Kill, sdc),
        }
    }

    /// Returns the next random network fault, for callers that want no other kind.
    pub fn next_network_fault(&mut self) -> (NetworkFault, Target) {
        let sds = self.random.random_range(0..self.sds);
        self.random_links(sds)
    }

    fn network_fault(&mut self, sds: u32) -> ScheduledFault {
        let (fault, target) = self.random_links(sds);
        self.schedule_fault(Fault::Network(fault), target)
    }

    fn random_links(&mut self, sds: u32) -> (NetworkFault, Target) {
        let server = |index| Process { role: Role::Sds, index: index % self.sds };
        let other = server(sds + 1);
        let sdc = Target::Sdc(self.random.random_range(0..self.sdcs));
        let direction = *[Direction::Both, Direction::Out, Direction::In].choose(&mut self.random).expect("not empty");
        let (target, peers, port, direction) = match self.random.random_range(0..12) {
            0 | 1 => (Target::Leader, Peers::Every(Role::Mdm), Some(default_ports::RAFT), direction),
            2 => (Target::Leader, Peers::All, None, direction),
            3 => (Target::Sds(sds), Peers::One(other), None, direction),
            4 => (Target::Sds(sds), Peers::Every(Role::Sds), Some(default_ports::DATA), direction),
            5 => (Target::Sds(sds), Peers::Every(Role::Mdm), None, direction),
            6 => (Target::Sds(sds), Peers::All, None, direction),
            7 => (sdc, Peers::One(server(sds)), None, direction),
            8 => (sdc, Peers::Every(Role::Mdm), None, direction),
            9 => {
                let mut bits = || self.random.random_range(0..8);
                (Target::All, Peers::Across(Side { mdms: bits(), servers: bits(), clients: 0 }), None, Direction::Both)
            }
            10 => (Target::All, Peers::NoNeighbour { step: self.random.random_range(1..4) }, None, Direction::Both),
            _ => {
                let percent = self.random.random_range(1..40);
                let partition = NetworkFault {
                    peers: Peers::All,
                    direction: Direction::Both,
                    port: None,
                    action: PacketAction::Lost { percent },
                };
                let target =
                    *[Target::All, Target::Sds(sds), Target::Leader].choose(&mut self.random).expect("not empty");
                return (partition, target);
            }
        };
        // No `PacketAction::Reset`: TCP resets are indistinguishable from a dead process, and the product makes no
        // promise there.
        let action = if self.random.random_bool(0.25) { PacketAction::Refused } else { PacketAction::Dropped };
        (NetworkFault { peers, direction, port, action }, target)
    }
}

impl Iterator for Schedule {
    type Item = Plan;

    fn next(&mut self) -> Option<Plan> {
        let sds = self.random.random_range(0..self.sds);
        if self.hosts && self.random.random_range(0..3) > 0 {
            return Some(Plan { faults: vec![self.network_fault(sds)] });
        }
        let mut faults = match self.random.random_range(0..10) {
            0 if self.hosts => vec![self.control_fault()],
            0 => vec![self.schedule_fault(Fault::Kill, Target::All)],
            1 | 2 => vec![self.control_fault()],
            3..=5 => vec![self.storage_fault(sds)],
            _ => vec![self.storage_fault(sds), self.control_fault()],
        };
        let is_storage = matches!(faults[0].target, Target::Sds(_));
        if self.rough && is_storage && self.sds > 1 && self.random.random_bool(0.6) {
            // Hit a second server while the first is down or still resyncing.
            let other = (sds + self.random.random_range(1..self.sds)) % self.sds;
            let mut second = self.storage_fault(other);
            let later = self.random.random_range(0..5_000);
            second.from_ms += later;
            second.until_ms += later;
            faults.push(second);
        }
        Some(Plan { faults })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_determines_the_schedule() {
        let rounds = |seed| Schedule::new(seed, 3, 2, true).take(50).collect::<Vec<_>>();
        assert_eq!(rounds(7), rounds(7));
        assert_ne!(rounds(7), rounds(8));
    }

    #[test]
    fn a_fault_without_duration_begins_before_it_ends() {
        let timeline = Plan::single(Fault::Kill, Target::All, 0).timeline();
        assert_eq!(timeline, [(0, Edge::Begin(0)), (0, Edge::End(0))]);
    }

    #[test]
    fn a_round_hits_at_most_one_server_and_one_other_process_unless_rough() {
        let servers =
            |round: &Plan| round.faults.iter().filter(|scheduled| matches!(scheduled.target, Target::Sds(_))).count();
        for seed in 0..20 {
            let rounds: Vec<_> = Schedule::new(seed, 3, 2, false).take(100).collect();
            assert_eq!(rounds.len(), 100, "seed {seed}");
            for round in rounds {
                assert!(servers(&round) <= 1 && round.faults.len() - servers(&round) <= 1, "seed {seed}: {round:?}");
                let hits_all = round.faults.iter().any(|scheduled| scheduled.target == Target::All);
                assert!(!hits_all || round.faults.len() == 1, "seed {seed}: {round:?}");
            }
        }
        assert!(Schedule::new(1, 3, 2, true).take(100).any(|round| servers(&round) == 2));
    }

    #[test]
    fn on_hosts_every_network_fault_occurs_and_kill_all_never_does() {
        let all_faults: Vec<_> =
            Schedule::new(5, 3, 2, false).on_hosts().take(5_000).flat_map(|round| round.faults).collect();
        assert!(!all_faults.iter().any(|hurt| (hurt.fault, hurt.target) == (Fault::Kill, Target::All)));
        let descriptions: Vec<_> = all_faults.iter().map(ToString::to_string).collect();
        for what in [
            "cut of port 8002 between the leader and each mdm",
            "reject from sds1 to sds2",
            "cut to sds3 from each mdm",
            "cut between all and the other side",
            "cut between all and those that are not 2 places away",
            " % between all and all others",
            "kill the leader",
        ] {
            assert!(descriptions.iter().any(|text| text.contains(what)), "never: {what}");
        }
        assert!(
            !Schedule::new(5, 3, 2, false)
                .take(500)
                .any(|round| { round.faults.iter().any(|hurt| matches!(hurt.fault, Fault::Network(_))) })
        );
    }

    #[test]
    fn each_fault_ends_after_it_began_and_the_timeline_is_in_order() {
        let rounds: Vec<_> = Schedule::new(3, 3, 2, true).take(200).collect();
        assert_eq!(rounds.len(), 200);
        for round in rounds {
            assert!(!round.faults.is_empty());
            let timeline = round.timeline();
            assert!(timeline.is_sorted());
            assert_eq!(timeline.len(), 2 * round.faults.len());
            assert!(round.faults.iter().all(|hurt| hurt.from_ms <= hurt.until_ms));
        }
    }
}
