//! Keeps a server down until its replicas and shards were rebuilt on the others. It then returns with stale data.

use crate::{
    chaos::nemeses::{
        Round,
        steps::{self, RESET_DELAYS, SHORTEN_DELAYS, STEP_TIMEOUT},
    },
    cluster::{Cluster, ClusterError, Role},
};

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let server = steps::any(round, Role::Sds);
    let run = |cluster: &Cluster, command| cluster.wait_while_running(STEP_TIMEOUT, || cluster.expect(command, &[]));
    run(round.cluster, SHORTEN_DELAYS)?;
    // A server whose replicas were rebuilt elsewhere in an earlier round may not have received new replicas yet.
    steps::wait_until_used(round, server)?;
    steps::restarting(round, &[server], |round| {
        steps::kill(round, server)?;
        steps::wait_until_rebuilt(round, server)?;
        steps::hold_ms(round, 0..1_000);
        steps::start(round, server)
    })?;
    run(round.cluster, RESET_DELAYS).map(drop)
}
