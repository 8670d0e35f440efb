//! Computes which links a network fault breaks, from its victims and the list of all processes. Pure.

use std::fmt;

use crate::{
    cluster::{Process, Role},
    network::PacketAction,
};

/// The processes from which an injected network fault cuts off its victim, the targeted process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peers {
    /// The network fault cuts its victim off from all other processes.
    All,
    /// The network fault cuts its victim off from all processes of this role.
    Every(Role),
    /// The network fault cuts its victim off from this process only.
    One(Process),
    /// The network fault cuts its victim off from all processes of this process's role, except this one.
    AllBut(Process),
    /// The network fault cuts its victim off from the MDM and the SDS with this index, as if they shared a machine.
    Machine(u32),
    /// The network fault cuts its victim off from the other side of a two-way partition.
    Across(Side),
    /// With all processes in a ring, all except the two that are `step` positions away. Each process then reaches two
    /// others, and no two processes reach the same pair.
    NoNeighbour {
        /// In a ring-shaped network partition, the distance to the two peers still reachable; 1 for direct neighbours.
        step: u8,
    },
}

/// One side of a two-way partition, as a bitmask of process indices, modulo 8, for each role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Side {
    /// The metadata managers on this side of the partition, one bit each.
    pub mdms: u8,
    /// The storage servers on this side of the partition, one bit each.
    pub servers: u8,
    /// The clients on this side of the partition, one bit each.
    pub clients: u8,
}

impl Side {
    fn has(self, process: Process) -> bool {
        let bits = match process.role {
            Role::Mdm => self.mdms,
            Role::Sds => self.servers,
            Role::Sdc => self.clients,
        };
        bits >> (process.index % u8::BITS) & 1 == 1
    }
}

/// Which packets an injected network fault affects, as seen from the process that it targets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// The network fault affects packets both to and from the targeted process.
    Both,
    /// The network fault affects only packets sent by the targeted process.
    Out,
    /// The network fault affects only packets sent to the targeted process.
    In,
}

/// A network fault to inject, described independently of a particular test cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NetworkFault {
    /// The processes from which the network fault cuts off the process that it targets.
    pub peers: Peers,
    /// Whether the network fault affects the targeted process's incoming packets, outgoing packets or both.
    pub direction: Direction,
    /// The service port that the network fault affects; `None` affects all traffic.
    pub port: Option<u16>,
    /// How the network fault treats the affected packets, for example by dropping them.
    pub action: PacketAction,
}

/// One direction of a network link between two test processes that an injected fault breaks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Link {
    /// The test process at the sending end of the broken network link.
    pub from: Process,
    /// The test process at the receiving end of the broken network link.
    pub to: Process,
    /// The service port affected on the broken network link; `None` affects all traffic.
    pub port: Option<u16>,
    /// How packets on the broken network link are treated, for example dropped.
    pub action: PacketAction,
}

impl NetworkFault {
    /// Creates a network fault that drops all packets between each targeted process and these peers.
    pub const fn from(peers: Peers) -> Self {
        Self { peers, direction: Direction::Both, port: None, action: PacketAction::Dropped }
    }

    /// Returns the network links that this fault breaks when it targets `victims`, without duplicates.
    pub fn links(&self, victims: &[Process], all: &[Process]) -> Vec<Link> {
        let link = |from, to| Link { from, to, port: self.port, action: self.action };
        let mut links = Vec::new();
        for &victim in victims {
            for &other in all.iter().filter(|other| **other != victim && self.peers.include(**other, victim, all)) {
                let out = link(victim, other);
                let into = link(other, victim);
                match self.direction {
                    Direction::Both => links.extend([out, into]),
                    Direction::Out => links.push(out),
                    Direction::In => links.push(into),
                }
            }
        }
        links.sort_unstable();
        links.dedup();
        links
    }
}

impl Peers {
    fn include(self, other: Process, victim: Process, all: &[Process]) -> bool {
        match self {
            Self::All => true,
            Self::Every(role) => other.role == role,
            Self::One(process) => other == process,
            Self::AllBut(process) => other.role == process.role && other != process,
            Self::Machine(index) => other.role != Role::Sdc && other.index == index,
            Self::Across(side) => side.has(victim) != side.has(other),
            Self::NoNeighbour { step } => {
                let ring_index = |process| all.iter().position(|one| *one == process);
                let (Some(from), Some(to)) = (ring_index(victim), ring_index(other)) else { return true };
                let step = usize::from(step);
                (from + step) % all.len() != to && (to + step) % all.len() != from
            }
        }
    }
}

impl NetworkFault {
    /// Returns a human-readable description of this fault applied to `victim`.
    pub fn describe(&self, victim: &dyn fmt::Display) -> String {
        let action = match self.action {
            PacketAction::Dropped => "cut".to_owned(),
            PacketAction::Refused => "reject".to_owned(),
            PacketAction::Reset => "reset".to_owned(),
            PacketAction::Lost { percent } => format!("lose {percent} %"),
            PacketAction::LargeDropped => "drop large packets".to_owned(),
        };
        let port = self.port.map(|port| format!(" of port {port}")).unwrap_or_default();
        let with = self.peers;
        match self.direction {
            Direction::Both => format!("{action}{port} between {victim} and {with}"),
            Direction::Out => format!("{action}{port} from {victim} to {with}"),
            Direction::In => format!("{action}{port} to {victim} from {with}"),
        }
    }
}

impl fmt::Display for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all others"),
            Self::Every(role) => write!(f, "each {role}"),
            Self::One(process) => write!(f, "{process}"),
            Self::AllBut(process) => write!(f, "each {} but {process}", process.role),
            Self::Machine(index) => write!(f, "mdm{0}+sds{0}", index + 1),
            Self::Across(side) => {
                write!(f, "the other side (mdm {:b}, sds {:b}, sdc {:b})", side.mdms, side.servers, side.clients)
            }
            Self::NoNeighbour { step } => write!(f, "those that are not {step} places away in the ring"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn mdm(index: u32) -> Process {
        Process { role: Role::Mdm, index }
    }
    const fn sds(index: u32) -> Process {
        Process { role: Role::Sds, index }
    }
    const SDC: Process = Process { role: Role::Sdc, index: 0 };
    const ALL: [Process; 7] = [mdm(0), mdm(1), mdm(2), sds(0), sds(1), sds(2), SDC];

    fn text(links: &[Link]) -> String {
        links.iter().map(|Link { from, to, .. }| format!("{from}>{to}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_one_way_fault_breaks_only_that_direction() {
        let links =
            |direction| NetworkFault { direction, ..NetworkFault::from(Peers::One(sds(1))) }.links(&[sds(0)], &ALL);
        assert_eq!(text(&links(Direction::Out)), "sds1>sds2");
        assert_eq!(text(&links(Direction::In)), "sds2>sds1");
        assert_eq!(text(&links(Direction::Both)), "sds1>sds2 sds2>sds1");
    }

    #[test]
    fn a_client_that_reaches_one_server_has_all_its_other_links() {
        let links =
            NetworkFault { direction: Direction::Out, ..NetworkFault::from(Peers::AllBut(sds(2))) }.links(&[SDC], &ALL);
        assert_eq!(text(&links), "sdc1>sds1 sdc1>sds2");
    }

    #[test]
    fn a_server_partitioned_from_the_mdms_keeps_its_other_links() {
        let links = NetworkFault { direction: Direction::In, ..NetworkFault::from(Peers::Every(Role::Mdm)) }
            .links(&[sds(0)], &ALL);
        assert_eq!(text(&links), "mdm1>sds1 mdm2>sds1 mdm3>sds1");
    }

    #[test]
    fn a_machine_is_partitioned_in_one_direction() {
        let fault = NetworkFault { direction: Direction::In, ..NetworkFault::from(Peers::Machine(1)) };
        let links = fault.links(&[mdm(0), sds(0)], &ALL);
        assert_eq!(text(&links), "mdm2>mdm1 mdm2>sds1 sds2>mdm1 sds2>sds1");
    }

    #[test]
    fn each_half_reaches_only_itself() {
        let side = Side { mdms: 0b001, servers: 0b011, clients: 0 };
        let links = NetworkFault::from(Peers::Across(side)).links(&ALL, &ALL);
        let on_it = |process: Process| [mdm(0), sds(0), sds(1)].contains(&process);
        assert!(links.iter().all(|link| on_it(link.from) != on_it(link.to)), "{}", text(&links));
        assert_eq!(links.len(), 2 * 3 * 4);
    }

    #[test]
    fn in_a_ring_each_reaches_its_two_neighbours() {
        for step in 1..=3 {
            let links = NetworkFault::from(Peers::NoNeighbour { step }).links(&ALL, &ALL);
            for one in ALL {
                assert_eq!(links.iter().filter(|link| link.to == one).count(), ALL.len() - 3, "step {step}, {one}");
            }
        }
        let links = text(&NetworkFault::from(Peers::NoNeighbour { step: 1 }).links(&ALL, &ALL));
        assert!(!links.contains("mdm1>mdm2") && !links.contains("sdc1>mdm1") && links.contains("mdm1>mdm3"), "{links}");
    }
}
