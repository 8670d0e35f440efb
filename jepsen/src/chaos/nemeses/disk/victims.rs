//! Chooses the processes whose disks get a round's fault.

use rand::seq::IndexedRandom as _;

use super::super::Round;
use crate::cluster::{ClusterError, Process, Role};

/// The victims of one round. Nemeses take these in a fixed order, so that a few rounds cover all of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Victims {
    Leader,
    Follower,
    Server,
    LeaderAndServer,
    /// Every MDM and server.
    All,
}

impl Victims {
    pub(super) fn choose(self, round: &mut Round<'_>) -> Result<Vec<Process>, ClusterError> {
        let all = round.cluster.processes();
        let leader = leader(round)?;
        let mut one_of = |role| -> Vec<Process> {
            let candidates: Vec<_> = all.iter().copied().filter(|it| it.role == role && *it != leader).collect();
            candidates.choose(round.random).copied().into_iter().collect()
        };
        Ok(match self {
            Self::Leader => vec![leader],
            Self::Follower => one_of(Role::Mdm),
            Self::Server => one_of(Role::Sds),
            Self::LeaderAndServer => [vec![leader], one_of(Role::Sds)].concat(),
            Self::All => all.iter().copied().filter(|process| process.role != Role::Sdc).collect(),
        })
    }
}

/// Returns the servers whose device holds its own metadata once the faults have begun.
pub(super) fn self_contained_servers(round: &Round<'_>) -> Vec<Process> {
    let mut servers = round.cluster.processes_of(Role::Sds);
    servers.retain(|server| !round.options.features.keeps_old_layout(*server));
    servers
}

/// Returns the leader, after waiting for an election that may be in progress.
fn leader(round: &Round<'_>) -> Result<Process, ClusterError> {
    round.cluster.leader().or_else(|_| {
        round.cluster.wait_until_healthy(super::TIMEOUT, round.stop)?;
        round.cluster.leader()
    })
}
