//! Kills and pauses. At most one server and a minority of the MDMs fail at a time, unless a nemesis says so.

use std::ops::Range;

use rand::{RngExt as _, seq::SliceRandom as _};

use super::{network, steps};
use crate::{
    chaos::nemeses::Round,
    cluster::{ClusterError, Process, Role},
    network::PacketAction,
};

/// Both ranges span the election timeout and the 3 s after which a silent server is declared down.
const KILL_MS: Range<u64> = 200..5_000;
const PAUSE_MS: Range<u64> = 500..6_000;
/// Long enough that IO resumes without the victims.
const UNPLUGGED_MS: Range<u64> = 8_000..10_000;

pub(super) fn kill_leader(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let leader = steps::leader(round.cluster)?;
    kill_these(round, &[leader])
}

pub(super) fn pause_leader(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let leader = steps::leader(round.cluster)?;
    pause_these(round, &[leader])
}

pub(super) fn pause_follower(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let follower = steps::follower(round, steps::leader(round.cluster)?);
    steps::pause(round, follower)?;
    round.check_truth(&[follower])?;
    steps::resume(round, follower)
}

pub(super) fn kill_majority(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let mut victims = round.cluster.processes_of(Role::Mdm);
    victims.shuffle(round.random);
    victims.truncate(victims.len() / 2 + 1);
    steps::restarting(round, &victims, |round| {
        victims.iter().try_for_each(|victim| steps::kill(round, *victim))?;
        round.check_truth(&victims)?;
        victims.iter().try_for_each(|victim| steps::start(round, *victim))
    })
}

pub(super) fn kill_server(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let server = steps::any(round, Role::Sds);
    kill_these(round, &[server])
}

pub(super) fn kill_leader_host(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let leader = steps::leader(round.cluster)?;
    let server = steps::any(round, Role::Sds);
    kill_these(round, &[leader, server])
}

/// A host without power refuses no connection, so only timeouts reveal its end.
pub(super) fn unplug_leader_host(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let victims = [steps::leader(round.cluster)?, steps::any(round, Role::Sds)];
    steps::restarting(round, &victims, |round| {
        round.cluster.isolate(&victims, PacketAction::Dropped)?;
        victims.iter().try_for_each(|victim| steps::kill(round, *victim))?;
        steps::hold_down(round, &victims, UNPLUGGED_MS)?;
        network::heal(round)?;
        victims.iter().try_for_each(|victim| steps::start(round, *victim))
    })
}

pub(super) fn pause_server(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let server = steps::any(round, Role::Sds);
    pause_these(round, &[server])
}

pub(super) fn kill(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let victims = victims(round)?;
    kill_these(round, &victims)
}

pub(super) fn pause(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let victims = victims(round)?;
    pause_these(round, &victims)
}

pub(super) fn kill_all(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let mut all = round.cluster.processes();
    all.shuffle(round.random);
    steps::restarting(round, &all, |round| {
        steps::kill_all(round)?;
        steps::hold_ms(round, 0..1_000);
        round.journal.note("start all processes");
        all.iter().try_for_each(|process| round.cluster.start_one(*process))
    })
}

/// Chooses any non-empty combination of a server, a client and a follower. Of five MDMs a second one may fail with the
/// follower, and that may be the leader.
fn victims(round: &mut Round<'_>) -> Result<Vec<Process>, ClusterError> {
    let leader = steps::leader(round.cluster)?;
    let follower = steps::follower(round, leader);
    let mut mdms = vec![follower];
    if round.cluster.processes_of(Role::Mdm).len() >= 5 && round.random.random_bool(0.7) {
        let second = steps::follower(round, leader);
        mdms.push(if second == follower { leader } else { second });
    }
    let groups = [vec![steps::any(round, Role::Sds)], vec![steps::any(round, Role::Sdc)], mdms];
    let chosen: u8 = round.random.random_range(1..1 << groups.len());
    Ok(groups.into_iter().enumerate().filter(|(bit, _)| chosen >> bit & 1 == 1).flat_map(|(_, group)| group).collect())
}

fn kill_these(round: &mut Round<'_>, victims: &[Process]) -> Result<(), ClusterError> {
    steps::restarting(round, victims, |round| {
        victims.iter().try_for_each(|victim| steps::kill(round, *victim))?;
        steps::hold_down(round, victims, KILL_MS)?;
        victims.iter().try_for_each(|victim| steps::start(round, *victim))
    })
}

fn pause_these(round: &mut Round<'_>, victims: &[Process]) -> Result<(), ClusterError> {
    victims.iter().try_for_each(|victim| steps::pause(round, *victim))?;
    steps::hold_down(round, victims, PAUSE_MS)?;
    victims.iter().try_for_each(|victim| steps::resume(round, *victim))
}
