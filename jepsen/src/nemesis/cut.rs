//! Computes which links a network fault breaks, from its victims and the list of all processes. Pure.

use std::fmt;

use crate::{
    cluster::{Process, Role},
    network::Fate,
};

/// The processes from which a victim is partitioned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peers {
    /// All other processes.
    All,
    /// All processes of this role.
    Every(Role),
    /// Only this process.
    One(Process),
    /// All other processes with this process's role.
    AllBut(Process),
    /// The MDM and the SDS with this index, as if they shared a machine.
    Machine(u32),
    /// The processes on the other side of a two-way partition.
    Across(Side),
    /// With all processes in a ring, all except the two that are `step` positions away. Each process then reaches two
    /// others, and no two processes reach the same pair.
    NoNeighbour {
        /// The distance in the ring; 1 for direct neighbours.
        step: u8,
    },
}

/// One side of a two-way partition, as a bitmask of process indices for each role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Side {
    /// Metadata managers.
    pub mdms: u8,
    /// Storage servers.
    pub servers: u8,
    /// Clients.
    pub clients: u8,
}

impl Side {
    fn has(self, process: Process) -> bool {
        let bits = match process.role {
            Role::Mdm => self.mdms,
            Role::Sds => self.servers,
            Role::Sdc => self.clients,
        };
        bits >> process.index & 1 == 1
    }
}

/// The direction of the affected packets, as seen from the victim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    /// Both directions.
    Both,
    /// Packets sent by the victim.
    Out,
    /// Packets sent to the victim.
    In,
}

/// A network fault, described independently of a particular cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cut {
    /// The peers whose links with the victim are affected.
    pub with: Peers,
    /// The affected direction.
    pub way: Way,
    /// The affected service port; `None` affects all traffic.
    pub port: Option<u16>,
    /// What becomes of the packets.
    pub fate: Fate,
}

/// One direction of one broken link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Link {
    /// The sender.
    pub from: Process,
    /// The receiver.
    pub to: Process,
    /// As in [`Cut`].
    pub port: Option<u16>,
    /// As in [`Cut`].
    pub fate: Fate,
}

impl Cut {
    /// Creates a fault that drops all packets between each victim and these peers.
    pub const fn from(with: Peers) -> Self {
        Self { with, way: Way::Both, port: None, fate: Fate::Dropped }
    }

    /// Returns the links that this fault breaks for `victims`, without duplicates.
    pub fn links(&self, victims: &[Process], all: &[Process]) -> Vec<Link> {
        let link = |from, to| Link { from, to, port: self.port, fate: self.fate };
        let mut links = Vec::new();
        for &victim in victims {
            for &other in all.iter().filter(|other| **other != victim && self.with.include(**other, victim, all)) {
                let (out, into) = (link(victim, other), link(other, victim));
                match self.way {
                    Way::Both => links.extend([out, into]),
                    Way::Out => links.push(out),
                    Way::In => links.push(into),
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
                let place = |process| all.iter().position(|one| *one == process);
                let (Some(from), Some(to)) = (place(victim), place(other)) else { return true };
                let step = usize::from(step);
                (from + step) % all.len() != to && (to + step) % all.len() != from
            }
        }
    }
}

impl Cut {
    /// Returns a human-readable description of this fault applied to `victim`.
    pub fn describe(&self, victim: &dyn fmt::Display) -> String {
        let fate = match self.fate {
            Fate::Dropped => "cut".to_owned(),
            Fate::Refused => "reject".to_owned(),
            Fate::Reset => "reset".to_owned(),
            Fate::Lost { percent } => format!("lose {percent} %"),
        };
        let port = self.port.map(|port| format!(" of port {port}")).unwrap_or_default();
        let with = self.with;
        match self.way {
            Way::Both => format!("{fate}{port} between {victim} and {with}"),
            Way::Out => format!("{fate}{port} from {victim} to {with}"),
            Way::In => format!("{fate}{port} to {victim} from {with}"),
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
    fn one_way_is_one_way() {
        let cut = |way| Cut { way, ..Cut::from(Peers::One(sds(1))) }.links(&[sds(0)], &ALL);
        assert_eq!(text(&cut(Way::Out)), "sds1>sds2");
        assert_eq!(text(&cut(Way::In)), "sds2>sds1");
        assert_eq!(text(&cut(Way::Both)), "sds1>sds2 sds2>sds1");
    }

    #[test]
    fn a_client_that_reaches_one_server_has_all_its_other_links() {
        let links = Cut { way: Way::Out, ..Cut::from(Peers::AllBut(sds(2))) }.links(&[SDC], &ALL);
        assert_eq!(text(&links), "sdc1>sds1 sdc1>sds2");
    }

    #[test]
    fn a_server_without_mdms_keeps_everybody_else() {
        let links = Cut { way: Way::In, ..Cut::from(Peers::Every(Role::Mdm)) }.links(&[sds(0)], &ALL);
        assert_eq!(text(&links), "mdm1>sds1 mdm2>sds1 mdm3>sds1");
    }

    #[test]
    fn one_machine_does_not_hear_another() {
        let cut = Cut { way: Way::In, ..Cut::from(Peers::Machine(1)) };
        let links = cut.links(&[mdm(0), sds(0)], &ALL);
        assert_eq!(text(&links), "mdm2>mdm1 mdm2>sds1 sds2>mdm1 sds2>sds1");
    }

    #[test]
    fn halves_hear_themselves_only() {
        let side = Side { mdms: 0b001, servers: 0b011, clients: 0 };
        let links = Cut::from(Peers::Across(side)).links(&ALL, &ALL);
        let on_it = |process: Process| [mdm(0), sds(0), sds(1)].contains(&process);
        assert!(links.iter().all(|link| on_it(link.from) != on_it(link.to)), "{}", text(&links));
        assert_eq!(links.len(), 2 * 3 * 4);
    }

    #[test]
    fn in_a_ring_each_hears_its_two_neighbours() {
        for step in 1..=3 {
            let links = Cut::from(Peers::NoNeighbour { step }).links(&ALL, &ALL);
            for one in ALL {
                assert_eq!(links.iter().filter(|link| link.to == one).count(), ALL.len() - 3, "step {step}, {one}");
            }
        }
        let cut = text(&Cut::from(Peers::NoNeighbour { step: 1 }).links(&ALL, &ALL));
        assert!(!cut.contains("mdm1>mdm2") && !cut.contains("sdc1>mdm1") && cut.contains("mdm1>mdm3"), "{cut}");
    }
}
