//! Loses all MDMs and restores them, by the steps of `docs/guides/mdm-backup-and-restore.md`. Servers and clients
//! keep running.

use std::fs;

use super::membership;
use crate::{
    chaos::nemeses::{
        Round,
        steps::{self, STEP_TIMEOUT},
    },
    cluster::{ClusterError, Role},
};

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let restored = steps::any(round, Role::Mdm);
    let mut others = round.cluster.processes_of(Role::Mdm);
    others.retain(|mdm| *mdm != restored);
    let backup = round.cluster.dir().join("backup").display().to_string();
    let config = round.cluster.config_file(restored).display().to_string();

    let closed_gate = round.gate.close();
    round.journal.note("suspend changes of metadata, and back up the MDMs");
    round.cluster.wait_while_running(STEP_TIMEOUT, || {
        // A backup never overwrites a file, such as that of the previous round.
        drop(fs::remove_file(&backup));
        round.cluster.expect("cluster backup", &[&backup])
    })?;
    others.iter().try_for_each(|mdm| membership::destroy(round, *mdm).map(drop))?;
    round.journal.note(format!("kill {restored} and erase its store"));
    round.cluster.erase_store(restored)?;
    steps::hold_ms(round, 0..2_000);

    round.journal.note(format!("restore {restored} from the backup"));
    round.cluster.expect("cluster restore --yes", &[&backup, "--config", &config])?;
    steps::start(round, restored)?;
    // The command is refused until every server has reported.
    round.cluster.wait_while_running(STEP_TIMEOUT, || match round.cluster.status()?["recovering"] == true {
        true => round.cluster.expect("cluster end-recovery", &[]).map(drop),
        false => Ok(()),
    })?;
    round.journal.note("the recovery has ended; resume changes of metadata");
    drop(closed_gate);

    others.iter().try_for_each(|mdm| membership::add(round, *mdm))
}
