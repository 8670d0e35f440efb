//! The nemeses that only a coded pool has, and the archive with which every run on one begins.

mod archive;
mod lost_disks;
mod servers_down;

use serde::Deserialize;

pub(in crate::chaos) use archive::create as create_archive;
pub(super) use servers_down::without_servers;

use super::{
    NemesisKind, Round,
    steps::{STEP_TIMEOUT, kind, run},
};
use crate::{
    chaos::liveness::query,
    cluster::{Cluster, ClusterError, Scheme},
};

pub(super) const KINDS: &[NemesisKind] = &[
    kind!("servers-down", servers_down::round, needs_hosts: false, "kills m servers at once, and reads sealed data"),
    kind!("lost-disks", lost_disks::round, needs_hosts: false, "destroys m disks, until their shards are rebuilt"),
];

/// The default pool. Its figures are absent until the primaries have reported.
#[derive(Debug, Deserialize)]
struct Pool {
    failures_survived: Option<u32>,
    coded_bytes: Option<u64>,
    unsealed_bytes: Option<u64>,
    dead_bytes: Option<u64>,
}

fn pool(cluster: &Cluster) -> Result<Pool, ClusterError> {
    query(cluster, "pool show default").map_err(ClusterError::Unexpected)
}

fn scheme(round: &Round<'_>) -> Result<Scheme, ClusterError> {
    round.options.features.erasure.ok_or_else(|| ClusterError::Unexpected("it needs a coded pool".to_owned()))
}

/// Waits until the pool says that it survives a number of further failures that `is_expected`.
fn wait_for_survival(round: &Round<'_>, when: &str, is_expected: impl Fn(u32) -> bool) -> Result<(), ClusterError> {
    round.cluster.wait_while_running(STEP_TIMEOUT, || match pool(round.cluster)?.failures_survived {
        Some(failures) if is_expected(failures) => Ok(()),
        Some(failures) => Err(ClusterError::Unexpected(format!("{when}, the pool survives {failures} more failures"))),
        None => Err(ClusterError::Unexpected(format!("{when}, some of the pool's data is unavailable"))),
    })
}
