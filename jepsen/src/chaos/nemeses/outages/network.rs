//! Network faults between live processes. The admin host, on which the workloads run, keeps all its links.

use std::ops::Range;

use super::steps;
use crate::{
    chaos::nemeses::{
        Round,
        mixed::{self, Target},
    },
    cluster::{
        ClusterError, Process, Role, default_ports,
        links::{Direction, NetworkFault, Peers},
    },
    network::PacketAction,
};

/// Both directions are as likely as either one.
pub(super) const DIRECTIONS: [Direction; 4] = [Direction::Both, Direction::Both, Direction::In, Direction::Out];

pub(super) fn partition(round: &mut Round<'_>) -> Result<(), ClusterError> {
    inject_random(round, 500..8_000)?;
    heal(round)
}

/// Injects one of the random network faults of the nemesis `mixed`, and waits for a random time.
pub(super) fn inject_random(round: &mut Round<'_>, duration_ms: Range<u64>) -> Result<(), ClusterError> {
    let (fault, target) = mixed::schedule(round, false).next_network_fault();
    let victim = mixed::victim(round, target)?;
    inject(round, &fault, victim, duration_ms)
}

/// Drops the leader's packets: all, or only those of the other MDMs, so that clients still reach a deposed leader.
pub(super) fn partition_leader(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let leader = steps::leader(round.cluster)?;
    let peers = steps::pick(round, &[Peers::All, Peers::Every(Role::Mdm)]);
    let fault = NetworkFault { direction: steps::pick(round, &DIRECTIONS), ..NetworkFault::from(peers) };
    inject(round, &fault, Some(leader), 0..1)?;
    steps::hold_down(round, &[leader], 2_000..6_000)?;
    heal(round)
}

/// Gives the followers false evidence of the leader's death, while clients and servers still reach the leader. Each
/// round rejects in both ways, in random order: a reset closes connections, but ICMP only refuses new ones.
pub(super) fn reject_leader(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let reset = PacketAction::Reset;
    let icmp = PacketAction::Refused;
    for action in steps::pick(round, &[[reset, icmp], [icmp, reset]]) {
        let leader = steps::leader(round.cluster)?;
        // With `In` the leader gets no reset, so only the followers know that the connections are closed.
        let direction = steps::pick(round, &[Direction::Both, Direction::In]);
        let port = steps::pick(round, &[None, Some(default_ports::RAFT)]);
        inject(
            round,
            &NetworkFault { peers: Peers::Every(Role::Mdm), direction, port, action },
            Some(leader),
            300..3_500,
        )?;
        heal(round)?;
        steps::hold_ms(round, 500..1_500);
    }
    Ok(())
}

/// Turns one host's link into an MTU black hole.
pub(super) fn large_packets(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let victim = steps::any_victim(round)?;
    let direction = steps::pick(round, &DIRECTIONS);
    let fault = NetworkFault { peers: Peers::All, direction, port: None, action: PacketAction::LargeDropped };
    inject(round, &fault, Some(victim), 4_000..9_000)?;
    heal(round)
}

/// Breaks the links of `victim`, or of all processes, and waits for a random time.
pub(crate) fn inject(
    round: &mut Round<'_>,
    fault: &NetworkFault,
    victim: Option<Process>,
    duration_ms: Range<u64>,
) -> Result<(), ClusterError> {
    let all = round.cluster.processes();
    let (links, description) = match victim {
        Some(victim) => (fault.links(&[victim], &all), fault.describe(&victim)),
        None => (fault.links(&all, &all), fault.describe(&Target::All)),
    };
    round.journal.note(description);
    round.cluster.set_broken(&links)?;
    steps::hold_ms(round, duration_ms);
    Ok(())
}

pub(crate) fn heal(round: &Round<'_>) -> Result<(), ClusterError> {
    round.journal.note("heal the network");
    round.cluster.heal()
}
