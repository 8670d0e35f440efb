//! Generates network faults, and works out which clients must be served despite them.
//!
//! The rule: if switching some hosts off would give a working cluster, the fault costs no more than that would. The
//! oracle tries every set of hosts. It shares no code with the product.

use std::{collections::BTreeSet, fmt};

/// Hosts by number, from 0.
pub type Hosts = BTreeSet<usize>;

/// A kind of traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Port {
    /// Between MDMs.
    Raft,
    /// From any process to an MDM.
    Api,
    /// From a server or a client to a server.
    Data,
}

/// Lost packets in one direction of a link. A connection needs both directions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The sender of the packets.
    pub from: usize,
    /// Their receiver.
    pub to: usize,
    /// `None` for all traffic.
    pub port: Option<Port>,
    /// 100 for a cut.
    pub loss_percent: u8,
}

/// Where the processes and the data are.
#[derive(Clone, Debug, Default)]
pub struct Site {
    /// The number of hosts.
    pub hosts: usize,
    /// The hosts with a voting MDM.
    pub mdms: Hosts,
    /// The hosts with a server.
    pub servers: Hosts,
    /// The hosts with a client. Each needs all data.
    pub clients: Hosts,
    /// For each PG, or its shards: the hosts that have it whole, and how many of them it needs.
    pub data: Vec<(Hosts, usize)>,
}

impl Fault {
    /// Whether the fault hits connections on this port between these hosts.
    pub fn hits(&self, a: usize, b: usize, port: Port) -> bool {
        self.joins(a, b) && self.port.is_none_or(|own| own == port)
    }

    /// Whether the fault is on the link between these hosts.
    pub fn joins(&self, a: usize, b: usize) -> bool {
        (self.from, self.to) == (a, b) || (self.from, self.to) == (b, a)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}>{}", self.from, self.to)?;
        self.port.map_or(Ok(()), |port| write!(f, " {port:?}"))?;
        if self.loss_percent < 100 { write!(f, " {} %", self.loss_percent) } else { Ok(()) }
    }
}

impl Site {
    /// Whether the fault hits connections on this port that the processes at its ends make.
    pub fn is_felt(&self, fault: &Fault, port: Port) -> bool {
        let connects = |from, to| match port {
            Port::Raft => self.mdms.contains(from) && self.mdms.contains(to),
            Port::Api => self.mdms.contains(to),
            Port::Data => self.servers.contains(to) && (self.servers.contains(from) || self.clients.contains(from)),
        };
        fault.port.is_none_or(|own| own == port)
            && (connects(&fault.from, &fault.to) || connects(&fault.to, &fault.from))
    }

    /// Returns the sets of clients that switching hosts off can keep served, without those that others contain.
    pub fn choices(&self, faults: &[Fault]) -> Vec<Hosts> {
        let is_felt =
            |fault: &&Fault| [Port::Raft, Port::Api, Port::Data].iter().any(|port| self.is_felt(fault, *port));
        let felt: Vec<_> = faults.iter().filter(is_felt).collect();
        let works = |on: &Hosts| {
            !felt.iter().any(|fault| on.contains(&fault.from) && on.contains(&fault.to))
                && self.mdms.intersection(on).count() > self.mdms.len() / 2
                && self.data.iter().all(|(hosts, needed)| hosts.intersection(on).count() >= *needed)
        };
        let sets = (0..1_u32 << self.hosts).map(|bits| (0..self.hosts).filter(|host| bits >> host & 1 == 1).collect());
        let all: BTreeSet<Hosts> = sets.filter(works).map(|on| &on & &self.clients).collect();
        let is_maximal =
            |one: &&Hosts| !one.is_empty() && !all.iter().any(|other| other != *one && other.is_superset(one));
        all.iter().filter(is_maximal).cloned().collect()
    }
}

/// Whether serving these clients is as good as one of the [choices](Site::choices).
pub fn is_acceptable(choices: &[Hosts], served: &Hosts) -> bool {
    choices.iter().any(|choice| served.is_superset(choice)) || choices.iter().all(|choice| served.len() >= choice.len())
}

/// Returns the two-way cuts that the bits of `graph` select among all pairs of hosts.
pub fn cuts(hosts: usize, graph: u64) -> Vec<Fault> {
    let cut = pairs(hosts).into_iter().enumerate().filter(|(bit, _)| graph >> bit & 1 == 1);
    let fault = |(from, to)| Fault { from, to, port: None, loss_percent: 100 };
    cut.flat_map(|(_, (a, b))| [(a, b), (b, a)]).map(fault).collect()
}

/// Returns random faults. `below(n)` draws a number below n.
pub fn random_faults(hosts: usize, below: &mut dyn FnMut(usize) -> usize) -> Vec<Fault> {
    let mut links = pairs(hosts);
    let one = below(hosts);
    let rooms: Vec<_> = (0..hosts).map(|_| below(3)).collect();
    let shape = below(4);
    match shape {
        // The cable of a host.
        0 => links.retain(|(a, b)| *a == one || *b == one),
        // The link between two rooms, with a third site that reaches both.
        1 => links.retain(|(a, b)| rooms[*a] + rooms[*b] == 1),
        _ => links = (0..=below(3)).map(|_| links[below(links.len())]).collect(),
    }
    let mut draw = || {
        let port = [None, None, None, Some(Port::Data), Some(Port::Data), Some(Port::Api), Some(Port::Raft)][below(7)];
        (port, if below(4) == 0 { 10 + below(11) as u8 } else { 100 }, below(4))
    };
    let common = draw();
    let mut faults = Vec::new();
    for (a, b) in links {
        let (port, loss_percent, direction) = if shape == 3 { draw() } else { common };
        let ways = [(a, b), (b, a)].into_iter().enumerate().filter(|(way, _)| *way != direction);
        faults.extend(ways.map(|(_, (from, to))| Fault { from, to, port, loss_percent }));
    }
    if faults.is_empty() { random_faults(hosts, below) } else { faults }
}

/// Describes faults in one line.
pub fn describe(faults: &[Fault]) -> String {
    faults.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn pairs(hosts: usize) -> Vec<(usize, usize)> {
    (0..hosts).flat_map(|b| (0..b).map(move |a| (a, b))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three hosts have everything, with two copies. Host 3 has only a client.
    fn choices(faults: &[(usize, usize, Option<Port>)]) -> Vec<Hosts> {
        let three = Hosts::from([0, 1, 2]);
        let data = pairs(3).into_iter().map(|(a, b)| (Hosts::from([a, b]), 1));
        let site =
            Site { hosts: 4, mdms: three.clone(), servers: three, clients: (0..4).collect(), data: data.collect() };
        let fault = |(from, to, port): &(_, _, _)| Fault { from: *from, to: *to, port: *port, loss_percent: 100 };
        site.choices(&faults.iter().map(fault).collect::<Vec<_>>())
    }

    #[test]
    fn either_end_of_a_cut_may_go_unless_the_quorum_or_the_data_needs_it() {
        assert_eq!(choices(&[(0, 1, None)]), [[0, 2, 3], [1, 2, 3]].map(Hosts::from));
        assert_eq!(choices(&[(0, 1, None), (0, 2, Some(Port::Data))]), [Hosts::from([1, 2, 3])]);
        assert_eq!(choices(&[(0, 1, None), (0, 2, None), (1, 2, None)]), Vec::<Hosts>::new());
        assert_eq!(choices(&[(3, 0, Some(Port::Raft))]), [Hosts::from([0, 1, 2, 3])], "a client speaks no Raft");
    }

    #[test]
    fn serving_fewer_clients_than_any_choice_is_not_acceptable() {
        let choices = choices(&[(0, 1, None)]);
        assert_eq!(
            [&[1, 2, 3][..], &[0, 1, 2], &[2, 3]].map(|it| is_acceptable(&choices, &it.iter().copied().collect())),
            [true, true, false]
        );
    }
}
