//! Hands proposals to openraft in batches.
//!
//! A replication round costs every member a message, a sync and several context switches, whether it has one entry or
//! hundreds. openraft starts a round for whatever has arrived, so under load most rounds are small. Here, proposals
//! that arrive during a round wait for it to finish and form the next batch. A proposal that finds the log idle does
//! not wait.

use std::time::Duration;

use futures::StreamExt as _;
use openraft::{Raft, raft::WriteResult};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use super::MAX_PROPOSALS;
use crate::{
    openraft_types::{Proposal, TypeConfig},
    state_store::StateStore,
};

/// The longest wait for the previous Raft replication round before the next batch of proposals is sent. Slower rounds
/// overlap, as with slow disks or distant members.
const MAX_WAIT: Duration = Duration::from_millis(5);

type Queued = (Proposal, oneshot::Sender<WriteResult<TypeConfig>>);

/// The sending end of the Raft proposal queue. The batching task ends when this is dropped.
pub(super) struct Batcher(mpsc::Sender<Queued>);

impl Batcher {
    pub(super) fn start(raft: Raft<TypeConfig, StateStore>, runtime: &Handle) -> Self {
        let (sender, queue) = mpsc::channel(MAX_PROPOSALS);
        runtime.spawn(run(raft, queue));
        Self(sender)
    }

    /// Submits a proposal and returns its result, or `None` if Raft stopped without answering.
    pub(super) async fn write(&self, proposal: Proposal) -> Option<WriteResult<TypeConfig>> {
        let (sender, result) = oneshot::channel();
        self.0.send((proposal, sender)).await.ok()?;
        result.await.ok()
    }
}

async fn run(raft: Raft<TypeConfig, StateStore>, mut queue: mpsc::Receiver<Queued>) {
    let mut round: Option<JoinHandle<()>> = None;
    while let Some(first) = queue.recv().await {
        if let Some(round) = round.take() {
            // After a timeout the previous replication round keeps running and still answers its callers.
            drop(tokio::time::timeout(MAX_WAIT, round).await);
        }
        let others = std::iter::from_fn(|| queue.try_recv().ok());
        let (proposals, callers): (Vec<_>, Vec<_>) = std::iter::once(first).chain(others).take(MAX_PROPOSALS).unzip();
        let Ok(mut results) = raft.client_write_many(proposals, Default::default()).await else { return };
        round = Some(tokio::spawn(async move {
            for caller in callers {
                let Some(Ok(result)) = results.next().await else { return };
                // Ignore a failed send: the proposer of this Raft command may have stopped waiting.
                drop(caller.send(result));
            }
        }));
    }
}
