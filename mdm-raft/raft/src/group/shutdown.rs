//! Shutting a member down. A leader first transfers leadership, so that the Raft group stays available.

use std::{
    sync::{Mutex, PoisonError},
    thread,
    time::Duration,
};

use tokio::runtime::Runtime;

use super::{Group, Inner};
use pflex_proto::ids::MdmId;

/// Timeout of a leadership transfer, which takes one message and one election. After it a normal election takes over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping MDM waits for its Raft peers' requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The name of the Raft runtime's threads.
pub(super) const THREAD_NAME: &str = "raft";
/// How long a stopping MDM waits for the Raft runtime's tasks and disk work.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Group {
    /// Transfers leadership if this MDM is the leader, then stops the member and closes its stores. Other clones of the
    /// handle only get errors afterwards.
    pub async fn shutdown(&self) {
        self.transfer_leadership_away().await;
        self.stop().await;
    }

    /// Stops this MDM's Raft member without transferring leadership, and closes its stores.
    pub async fn stop(&self) {
        self.0.stop.cancel();
        if let Some(server) = take(&self.0.server) {
            // Raft peers' streams that are still open after the shutdown timeout are dropped with the runtime.
            drop(tokio::time::timeout(DRAIN_TIMEOUT, server).await);
        }
        match tokio::time::timeout(RUNTIME_SHUTDOWN_TIMEOUT, self.0.raft.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!("Raft did not shut down cleanly: {error}"),
            Err(_) => tracing::error!("Raft did not shut down within {} s", RUNTIME_SHUTDOWN_TIMEOUT.as_secs()),
        }
        if let Some(runtime) = take(&self.0.runtime) {
            // Wait for the Raft runtime to end, so that the databases are closed when this returns.
            drop(tokio::task::spawn_blocking(move || runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT)).await);
        }
    }

    /// Transfers leadership if this MDM is the leader.
    pub async fn transfer_leadership_away(&self) {
        let mut leader = self.leader();
        if !leader.get().is_leader {
            return;
        }
        let Some(successor) = self.successor() else { return };
        tracing::info!(%successor, "transferring leadership to another MDM before shutdown");
        if self.transfer_leader(successor).await.is_ok() {
            // Wait until the new leader is known here, so that clients can be redirected to it.
            let transferred = leader.wait_for(|view| !view.is_leader && view.leader.is_some());
            drop(tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await);
        }
    }

    /// Returns the live voter with the longest log, because only an up-to-date voter can win the election.
    fn successor(&self) -> Option<MdmId> {
        let quorum = self.quorum();
        let others = quorum.voters().filter(|member| member.id != quorum.viewer);
        others.min_by_key(|it| (!it.is_up(), it.lag, it.is_witness, it.last_contact)).map(|member| member.id)
    }
}

fn take<T>(slot: &Mutex<Option<T>>) -> Option<T> {
    slot.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Shuts the Raft runtime down from synchronous code and waits until its databases are closed. A database that closes
/// during process exit finds RocksDB's static state destroyed, and aborts the process.
pub(super) fn shut_down_runtime(runtime: Runtime) {
    if thread::current().name() == Some(THREAD_NAME) {
        // A thread of the Raft runtime cannot wait for that runtime to end, so shut it down in the background.
        runtime.shutdown_background();
        return;
    }
    // Use a separate thread, because tokio panics if async code blocks on a runtime's shutdown.
    drop(thread::spawn(move || runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT)).join());
}

impl Drop for Inner {
    /// Stops the tasks of this MDM's Raft member without a graceful shutdown.
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(runtime) = take(&self.runtime) {
            shut_down_runtime(runtime);
        }
    }
}
