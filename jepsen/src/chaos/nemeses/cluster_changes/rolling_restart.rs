//! Restarts every daemon in random order, by the steps of a rolling upgrade in `docs/guides/upgrades.md`.

use rand::seq::SliceRandom as _;

use crate::{
    chaos::nemeses::{
        Round,
        steps::{self, STEP_TIMEOUT},
    },
    cluster::ClusterError,
};

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let mut all = round.cluster.processes();
    all.shuffle(round.random);
    for process in all {
        if (round.stop)() {
            break;
        }
        round.cluster.wait_while_running(STEP_TIMEOUT, || round.cluster.expect("cluster upgrade-check", &[]))?;
        steps::restarting(round, &[process], |round| {
            round.journal.note(format!("restart {process} with SIGTERM"));
            round.cluster.terminate(process)?;
            round.cluster.start_one(process)
        })?;
    }
    Ok(())
}
