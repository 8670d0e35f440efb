//! Steps that several nemeses share. Those that change something write a note to the journal.

use std::{ops::Range, time::Duration};

use rand::{RngExt as _, seq::IndexedRandom as _};

use crate::{
    chaos::nemeses::{Nemesis, Round},
    cluster::{Cluster, ClusterError, Process, Role},
};

/// Timeout for a step that the cluster must complete. Generous: only a step that never completes is a failure.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(240);

/// `lead.return_ms` is added for each recent failure, so in a long run no server could receive replicas for minutes.
pub(crate) const SHORTEN_DELAYS: &str = "settings set rebuild.delay_ms=1000 lead.return_ms=0";
pub(crate) const RESET_DELAYS: &str = "settings reset rebuild.delay_ms lead.return_ms";

pub(crate) const FIRST_CLIENT: Process = Process { role: Role::Sdc, index: 0 };

/// A shorter fault is undone unchecked, because faults that end before they are detected must be tested too.
const DETECTABLE: Duration = Duration::from_secs(3);

/// Declares a nemesis that needs no preparation, from the function that runs one round.
macro_rules! kind {
    ($name:literal, $round:expr, needs_hosts: $hosts:literal, $description:literal) => {
        NemesisKind {
            name: $name,
            description: $description,
            needs_hosts: $hosts,
            unavailable: if $hosts { $crate::chaos::nemeses::hosts_unavailable } else { || None },
            create: |_| Ok(Box::new($crate::chaos::nemeses::steps::Stateless($round))),
        }
    };
}
pub(crate) use kind;

/// A nemesis that keeps nothing between its rounds.
pub(crate) struct Stateless(pub(crate) fn(&mut Round<'_>) -> Result<(), ClusterError>);

impl Nemesis for Stateless {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        self.0(round)
    }
}

/// Waits until there is a leader, and returns it with its term.
pub(crate) fn leader_and_term(cluster: &Cluster) -> Result<(Process, u64), ClusterError> {
    cluster.wait_while_running(STEP_TIMEOUT, || cluster.leader_and_term())
}

/// Waits until there is a leader, and returns it.
pub(crate) fn leader(cluster: &Cluster) -> Result<Process, ClusterError> {
    leader_and_term(cluster).map(|(leader, _)| leader)
}

/// Returns one of `items`, which must not be empty.
pub(crate) fn pick<T: Copy>(round: &mut Round<'_>, items: &[T]) -> T {
    *items.choose(round.random).expect("there is something to choose from")
}

/// Returns the server with this index.
pub(crate) const fn server(index: u32) -> Process {
    Process { role: Role::Sds, index }
}

/// Returns a random process of this role.
pub(crate) fn any(round: &mut Round<'_>, role: Role) -> Process {
    pick(round, &round.cluster.processes_of(role))
}

/// Returns a random MDM other than `leader`.
pub(crate) fn follower(round: &mut Round<'_>, leader: Process) -> Process {
    let mut mdms = round.cluster.processes_of(Role::Mdm);
    mdms.retain(|mdm| *mdm != leader);
    pick(round, &mdms)
}

/// Returns the leader, a follower, a server or a client, with equal probability.
pub(crate) fn any_victim(round: &mut Round<'_>) -> Result<Process, ClusterError> {
    let leader = leader(round.cluster)?;
    let candidates = [leader, follower(round, leader), any(round, Role::Sds), any(round, Role::Sdc)];
    Ok(pick(round, &candidates))
}

/// Waits for a random number of milliseconds.
pub(crate) fn hold_ms(round: &mut Round<'_>, range: Range<u64>) {
    let duration = Duration::from_millis(round.random.random_range(range));
    round.hold(duration);
}

/// Like [`hold_ms`], while these processes are down. A long enough fault lasts until all views show it.
pub(crate) fn hold_down(round: &mut Round<'_>, down: &[Process], range: Range<u64>) -> Result<(), ClusterError> {
    let duration = Duration::from_millis(round.random.random_range(range));
    round.hold(duration);
    if duration >= DETECTABLE { round.check_truth(down) } else { Ok(()) }
}

/// Lists processes for a message.
pub(crate) fn names(processes: &[Process]) -> String {
    processes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Repeats a command until it succeeds.
pub(crate) fn run(round: &Round<'_>, command: &str) -> Result<(), ClusterError> {
    round.cluster.wait_while_running(STEP_TIMEOUT, || round.cluster.expect(command, &[])).map(drop)
}

/// Kills a process with SIGKILL.
pub(crate) fn kill(round: &mut Round<'_>, process: Process) -> Result<(), ClusterError> {
    round.journal.note(format!("kill {process}"));
    round.cluster.kill(process)
}

/// Kills all processes at once.
pub(crate) fn kill_all(round: &mut Round<'_>) -> Result<(), ClusterError> {
    round.journal.note("kill all processes");
    round.cluster.kill_all()
}

/// Freezes a process with SIGSTOP.
pub(crate) fn pause(round: &Round<'_>, process: Process) -> Result<(), ClusterError> {
    round.journal.note(format!("pause {process}"));
    round.cluster.pause(process)
}

/// Resumes a frozen process.
pub(crate) fn resume(round: &Round<'_>, process: Process) -> Result<(), ClusterError> {
    round.journal.note(format!("resume {process}"));
    round.cluster.resume(process)
}

/// Starts a stopped process, without waiting until it serves.
pub(crate) fn start(round: &mut Round<'_>, process: Process) -> Result<(), ClusterError> {
    round.journal.note(format!("start {process}"));
    round.cluster.start_one(process)
}

/// Waits until a server has a replica or shards of some PG.
pub(crate) fn wait_until_used(round: &Round<'_>, server: Process) -> Result<(), ClusterError> {
    round.cluster.wait_while_running(STEP_TIMEOUT, || match round.cluster.pgs_on(server)? {
        0 => Err(ClusterError::Unexpected(format!("{server} is running, but receives no PGs"))),
        _ => Ok(()),
    })
}

/// Waits until the replicas and shards of a server that is down were rebuilt on the others.
pub(crate) fn wait_until_rebuilt(round: &Round<'_>, server: Process) -> Result<(), ClusterError> {
    round.cluster.wait_while_running(STEP_TIMEOUT, || match round.cluster.pgs_on(server)? {
        left if left > 0 && !(round.stop)() => {
            Err(ClusterError::Unexpected(format!("{left} PGs of {server} were not rebuilt on other servers")))
        }
        _ => Ok(()),
    })?;
    round.journal.note(format!("{server} is in no PG any more"));
    Ok(())
}

/// Runs `restart`, which stops and starts these processes, and waits until the cluster has noticed their return. Before
/// that it may still report the health that it had before.
pub(crate) fn restarting(
    round: &mut Round<'_>,
    processes: &[Process],
    restart: impl FnOnce(&mut Round<'_>) -> Result<(), ClusterError>,
) -> Result<(), ClusterError> {
    let before = round.cluster.wait_while_running(STEP_TIMEOUT, || incarnations(round.cluster, processes))?;
    restart(round)?;
    let cluster = &*round.cluster;
    cluster.wait_while_running(STEP_TIMEOUT, || {
        for mdm in processes.iter().filter(|process| process.role == Role::Mdm) {
            cluster.expect("cluster status --stale --timeout 5s --mdm", &[&cluster.mdm_address(*mdm).to_string()])?;
        }
        match incarnations(cluster, processes)?.into_iter().find(|device| before.contains(device)) {
            Some((server, _)) => Err(ClusterError::Unexpected(format!("{server} did not register after its restart"))),
            None => Ok(()),
        }
    })
}

/// Returns the servers among `processes`, each with the incarnation of its device.
fn incarnations(cluster: &Cluster, processes: &[Process]) -> Result<Vec<(Process, Option<u64>)>, ClusterError> {
    let devices = cluster.rows("device list -o json --timeout 5s", &[])?;
    let of = |server: &Process| {
        let device = devices.iter().find(|device| device["sds"] == server.to_string())?;
        Some((*server, device["incarnation"].as_u64()))
    };
    Ok(processes.iter().filter_map(of).collect())
}
