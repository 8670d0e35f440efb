//! The audit that ends a run: all volumes and snapshots must have the same bytes on each replica alone.
//!
//! Each workload compares its final state with its model, and nothing is written between that and the audit. So every
//! replica equals the models. The audit only kills servers and reads: it asks for no scrub and no checksum.

mod contents;
mod coverage;

use contents::Contents;
use coverage::Coverage;

use super::{
    Round, coded,
    steps::{self, STEP_TIMEOUT},
};
use crate::cluster::{Cluster, ClusterError, Process, Role};

/// Reads everything without each server in turn, or each pair if the pool has three copies. A coded pool is also read
/// without m servers.
pub(in crate::chaos) fn run(round: &mut Round<'_>) -> Result<(), ClusterError> {
    // A replica that moves would be replaced by a copy of the primary's before it is read.
    steps::run(round, "settings set rebalance.auto=0")?;
    let copies = round.cluster.wait_while_running(STEP_TIMEOUT, || copies(round.cluster))?;
    let mut coverage = round.cluster.wait_while_running(STEP_TIMEOUT, || Coverage::at_rest(round.cluster, copies))?;
    let contents = Contents::read(round)?;
    for down in subsets(&round.cluster.processes_of(Role::Sds), copies - 1) {
        steps::restarting(round, &down, |round| {
            down.iter().try_for_each(|server| steps::kill(round, *server))?;
            contents.compare(round, &format!("with {} down", steps::names(&down)))?;
            down.iter().try_for_each(|server| steps::start(round, *server))
        })?;
        round.cluster.wait_until_healthy(STEP_TIMEOUT, round.stop)?;
        coverage.record(&down);
    }
    let unread = round.cluster.wait_while_running(STEP_TIMEOUT, || coverage.unread(round.cluster))?;
    round.expect(unread.is_empty(), format!("each replica outside coded pools was read alone; not read: {unread:?}"));
    if round.options.features.erasure.is_some() {
        coded::without_servers(round, |round, when| contents.compare(round, when))?;
    }
    steps::run(round, "settings reset rebalance.auto")
}

/// Returns the copies of the replicated pools. A nemesis may have raised those of the default pool.
fn copies(cluster: &Cluster) -> Result<usize, ClusterError> {
    let configured = u64::from(cluster.features().copies());
    let pools = cluster.rows("pool list -o json", &[])?;
    let default = pools.iter().find(|pool| pool["name"] == "default" && cluster.features().erasure.is_none());
    Ok(default.and_then(|pool| pool["copies"].as_u64()).unwrap_or(configured) as usize)
}

/// Returns all choices of `size` servers.
fn subsets(servers: &[Process], size: usize) -> Vec<Vec<Process>> {
    let masks = (0..1_u32 << servers.len()).filter(|mask| mask.count_ones() as usize == size);
    let members = |mask: u32| (0..).zip(servers).filter(move |(bit, _)| mask >> bit & 1 == 1).map(|(_, it)| *it);
    masks.map(|mask| members(mask).collect()).collect()
}
