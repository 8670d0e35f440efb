//! Replication to another cluster: the protocol between the workers of two peers (docs/dev/replication-design.md).
//!
//! The MDMs hold all durable state and take no initiative. This module follows the worker's assignments: it runs a
//! listener for each address, a link check for each peer, and a driver for each replication that it must advance.

mod error;
mod link;
mod listener;
mod mdm;
mod peer;
mod primary;
mod standby;
#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use pflex_common::shutdown::Shutdown;
use pflex_proto::pb::{PeerAssignment, ReplicationSide, WorkerAssignments};
use tokio::sync::watch;
use tokio_util::{sync::DropGuard, task::AbortOnDropHandle};

use self::{peer::Peer, primary::Settings};
use crate::context::Context;

/// Serves this worker's peers and replications until `shutdown`.
pub(crate) async fn run(context: Context, shutdown: Shutdown) {
    let mut assignments = context.assignments.clone();
    let mut tasks = Tasks::default();
    loop {
        let assigned = Arc::clone(&assignments.borrow_and_update());
        tasks.follow(&context, &assigned);
        if !matches!(shutdown.run_until_cancelled(assignments.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

/// The running tasks. Removing an entry stops its task.
#[derive(Default)]
struct Tasks {
    listeners: HashMap<String, ListenerTask>,
    peers: HashMap<u64, PeerTask>,
    /// The values of `peers`, for the listeners.
    published_peers: watch::Sender<Vec<Arc<Peer>>>,
}

struct ListenerTask {
    problem: watch::Receiver<Option<String>>,
    _task: AbortOnDropHandle<()>,
}

struct PeerTask {
    peer: Arc<Peer>,
    drivers: HashMap<u64, DriverTask>,
    _check: AbortOnDropHandle<()>,
    _close_connections: DropGuard,
}

struct DriverTask {
    settings: watch::Sender<Settings>,
    _task: AbortOnDropHandle<()>,
}

impl Tasks {
    fn follow(&mut self, context: &Context, assigned: &WorkerAssignments) {
        self.listeners.retain(|address, _| assigned.peers.iter().any(|peer| peer.listen == *address));
        self.peers.retain(|_, task| assigned.peers.iter().any(|peer| can_continue(&task.peer.assignment(), peer)));
        for assignment in &assigned.peers {
            let listener = self.listeners.entry(assignment.listen.clone()).or_insert_with_key(|address| {
                let (report, problem) = watch::channel(None);
                let task = spawn(listener::run(address.clone(), self.published_peers.subscribe(), report));
                ListenerTask { problem, _task: task }
            });
            let task =
                self.peers.entry(assignment.id).or_insert_with(|| PeerTask::start(context, assignment, listener));
            if *task.peer.assignment() != *assignment {
                task.peer.assignment.send_replace(Arc::new(assignment.clone()));
            }
            task.follow(assigned.replications.iter().filter(|side| side.peer_id == assignment.id));
        }
        self.published_peers.send_replace(self.peers.values().map(|task| Arc::clone(&task.peer)).collect());
    }
}

impl PeerTask {
    fn start(context: &Context, assignment: &PeerAssignment, listener: &ListenerTask) -> Self {
        let peer = Arc::new(Peer::new(context, assignment.clone()));
        let checked = Arc::clone(&peer);
        let problem = listener.problem.clone();
        let check = spawn(async move { checked.check_forever(|| problem.borrow().clone()).await });
        Self { drivers: HashMap::new(), _check: check, _close_connections: peer.ended.clone().drop_guard(), peer }
    }

    fn follow<'a>(&mut self, sides: impl Iterator<Item = &'a ReplicationSide>) {
        let mut previous = std::mem::take(&mut self.drivers);
        for side in sides {
            let driver = previous.remove(&side.id).unwrap_or_else(|| {
                let (settings, changes) = watch::channel(Settings::of(side));
                DriverTask { settings, _task: spawn(primary::drive(Arc::clone(&self.peer), side.clone(), changes)) }
            });
            driver.settings.send_if_modified(|settings| std::mem::replace(settings, Settings::of(side)) != *settings);
            self.drivers.insert(side.id, driver);
        }
    }
}

/// Whether connections that were made under the `old` assignment stay valid under the `new` one.
fn can_continue(old: &PeerAssignment, new: &PeerAssignment) -> bool {
    (old.id, &old.pairing_id, &old.certificate_der, &old.listen)
        == (new.id, &new.pairing_id, &new.certificate_der, &new.listen)
        && (old.peer_fingerprint.is_empty() || old.peer_fingerprint == new.peer_fingerprint)
}

/// Adds time to the age of a recovery point. Rounds up, because the data must not be older than its reported time.
fn aged(age_ms: u64, elapsed: Duration) -> u64 {
    age_ms.saturating_add(elapsed.as_nanos().div_ceil(1_000_000) as u64)
}

/// Starts a task that stops when its handle is dropped.
fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(tokio::spawn(task))
}

/// Returns the result of a task of [`spawn`].
async fn join<T>(task: AbortOnDropHandle<Result<T, error::Error>>) -> Result<T, error::Error> {
    task.await.unwrap_or_else(|failure| Err(error::Error::Other(format!("a transfer task failed: {failure}"))))
}
