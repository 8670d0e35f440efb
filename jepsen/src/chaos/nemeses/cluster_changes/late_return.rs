//! Keeps a server down until its replicas were rebuilt on the others. It then returns with data that is all stale.

use crate::{
    chaos::nemeses::{
        Round,
        steps::{self, STEP_TIMEOUT},
    },
    cluster::{Cluster, ClusterError, Process, Role},
};

/// `lead.return_ms` is added for each recent failure, so in a long run no server could receive replicas for minutes.
const SHORTEN_DELAYS: &str = "settings set rebuild.delay_ms=1000 lead.return_ms=0";
const RESET_DELAYS: &str = "settings reset rebuild.delay_ms lead.return_ms";

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let server = steps::any(round, Role::Sds);
    let run = |cluster: &Cluster, command| cluster.wait_while_running(STEP_TIMEOUT, || cluster.expect(command, &[]));
    run(round.cluster, SHORTEN_DELAYS)?;
    // A server whose replicas were rebuilt elsewhere in an earlier round may not have received new replicas yet.
    round.cluster.wait_while_running(STEP_TIMEOUT, || match replicas_on(round.cluster, server)? {
        0 => Err(ClusterError::Unexpected(format!("{server} is in service, but receives no replicas"))),
        _ => Ok(()),
    })?;
    steps::restarting(round, &[server], |round| {
        steps::kill(round, server)?;
        round.cluster.wait_while_running(STEP_TIMEOUT, || match replicas_on(round.cluster, server)? {
            left if left > 0 && !(round.stop)() => {
                Err(ClusterError::Unexpected(format!("{left} replicas of {server} were not rebuilt on other servers")))
            }
            _ => Ok(()),
        })?;
        round.journal.note(format!("{server} holds no replica any more"));
        steps::hold_ms(round, 0..1_000);
        steps::start(round, server)
    })?;
    run(round.cluster, RESET_DELAYS).map(drop)
}

/// Returns the number of placement groups that have a replica on `server`, in sync or not.
fn replicas_on(cluster: &Cluster, server: Process) -> Result<usize, ClusterError> {
    // `pflex pg list` lists each replica as SERVER/DEVICE.
    let prefix = format!("{server}/");
    let pgs = cluster.rows("pg list -o json --timeout 5s", &[])?;
    let replicas = pgs.iter().filter_map(|pg| pg["copies"].as_array()).flatten();
    Ok(replicas.filter(|replica| replica.as_str().is_some_and(|name| name.starts_with(&prefix))).count())
}
