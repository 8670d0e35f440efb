//! The checks of `make acceptance`: one fixed fault each, under the load of another project's NBD client.
//!
//! Most have limits in time, so each runs once, without other workloads, on a cluster like that of `pflex up`.

mod applications;
mod load;
mod sandbox;
mod stalls;

use std::time::{Duration, Instant};

use super::{
    NemesisKind, Round,
    steps::{self, kind},
};
use crate::{
    chaos::Parameters,
    cluster::{Cluster, ClusterError, Process, failed},
};

pub(super) const KINDS: &[NemesisKind] = &[
    kind!("acceptance-leader", stalls::leader, needs_hosts: false, "kills the MDM leader: IO stalls for under 1 s"),
    kind!("acceptance-sds", stalls::sds, needs_hosts: false, "kills a server: under 5 s"),
    kind!("acceptance-freeze", stalls::freeze, needs_hosts: false, "freezes a server: under 5 s"),
    stalls::DEVICE,
    kind!("acceptance-groups", stalls::groups, needs_hosts: false, "splits the PGs twice: under 1 s"),
    kind!("acceptance-quorum", stalls::quorum, needs_hosts: false, "kills two MDMs: IO continues, commands fail"),
    kind!("acceptance-tail", stalls::tail, needs_hosts: false, "kills the leader three times: p99.9 at most doubles"),
    kind!("acceptance-outage", stalls::outage, needs_hosts: false, "kills all MDMs for 30 s: no request is retried"),
    kind!("acceptance-crash", applications::crash, needs_hosts: false, "kills everything: no synced write is lost"),
    mounting(kind!("acceptance-full", applications::full, needs_hosts: false, "fills a pool through ext4 and XFS")),
    mounting(kind!("acceptance-restarts", applications::restarts, needs_hosts: false, "restarts a client under ext4")),
    mounting(kind!("acceptance-postgres", applications::postgres, needs_hosts: false, "restarts all under PostgreSQL")),
];

/// The limit for a daemon to exit after SIGTERM.
const EXIT_LIMIT: Duration = Duration::from_secs(30);

/// Whether this nemesis is an acceptance check.
pub fn is_check(name: &str) -> bool {
    KINDS.iter().any(|kind| kind.name == name)
}

/// Adapts a run to a check.
pub fn parameters(check: &str, run: Parameters) -> Parameters {
    let device_gib = if check == "acceptance-full" { 1 } else { 16 };
    Parameters { servers: 3, sdcs: 1, device_gib, audit: false, liveness: false, ..run }
}

const fn mounting(kind: NemesisKind) -> NemesisKind {
    NemesisKind { unavailable: sandbox::unavailable, ..kind }
}

/// Fails unless the cluster becomes healthy in time, and returns how many milliseconds that took.
fn await_health(cluster: &Cluster, limit_s: u64) -> Result<u128, ClusterError> {
    let started = Instant::now();
    cluster.wait_while_running(Duration::from_secs(limit_s), || cluster.health())?;
    Ok(started.elapsed().as_millis())
}

fn terminate(round: &mut Round<'_>, process: Process) -> Result<(), ClusterError> {
    round.journal.note(format!("stop {process} with SIGTERM"));
    let started = Instant::now();
    round.cluster.terminate(process)?;
    require(started.elapsed() <= EXIT_LIMIT, &format!("{process} took over {EXIT_LIMIT:?} to exit on SIGTERM"))
}

/// Restarts a daemon with a changed configuration file.
fn reconfigure(round: &mut Round<'_>, process: Process, edit: impl Fn(String) -> String) -> Result<(), ClusterError> {
    terminate(round, process)?;
    let file = round.cluster.config_file(process);
    let edited = std::fs::read_to_string(&file).and_then(|text| std::fs::write(&file, edit(text)));
    edited.map_err(failed(format!("edit {}", file.display())))?;
    steps::start(round, process)
}

fn require(condition: bool, otherwise: &str) -> Result<(), ClusterError> {
    if condition { Ok(()) } else { Err(ClusterError::Unexpected(otherwise.to_owned())) }
}
