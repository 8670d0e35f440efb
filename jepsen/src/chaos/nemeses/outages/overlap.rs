//! Overlapping faults: each hits a cluster that is still reacting to the others, and they end in another order.
//!
//! Both replicas of a PG, or the MDMs' quorum, may be unreachable meanwhile. No disk is lost, so no data may be.

use std::ops::Range;

use rand::{RngExt as _, seq::SliceRandom as _};

use super::{network, steps};
use crate::{
    chaos::nemeses::Round,
    cluster::{ClusterError, Process, Role},
};

/// The time between two steps: from none to enough for an election, an eviction or the start of a resync.
const STEP_MS: Range<u64> = 0..2_500;

#[derive(Clone, Copy)]
enum Fault {
    Kill(Process),
    Pause(Process),
    Partition,
}

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let leader = steps::leader(round.cluster)?;
    let mut servers = round.cluster.processes_of(Role::Sds);
    servers.shuffle(round.random);
    let client = steps::any(round, Role::Sdc);
    let mut faults = vec![Fault::Partition];
    let mut killed = Vec::new();
    for victim in [leader, servers[0], steps::pick(round, &[servers[1], client])] {
        if round.random.random() {
            faults.push(Fault::Kill(victim));
            killed.push(victim);
        } else {
            faults.push(Fault::Pause(victim));
        }
    }
    steps::restarting(round, &killed, |round| {
        faults.shuffle(round.random);
        for fault in &faults {
            match *fault {
                Fault::Kill(victim) => steps::kill(round, victim),
                Fault::Pause(victim) => steps::pause(round, victim),
                Fault::Partition => network::inject_random(round, 0..1),
            }?;
            steps::hold_ms(round, STEP_MS);
        }
        faults.shuffle(round.random);
        faults.iter().try_for_each(|fault| {
            steps::hold_ms(round, STEP_MS);
            match *fault {
                Fault::Kill(victim) => steps::start(round, victim),
                Fault::Pause(victim) => steps::resume(round, victim),
                Fault::Partition => network::heal(round),
            }
        })
    })
}
