//! Decides when this member may start elections: not after its removal from the Raft group, and not during the rollback
//! check after startup, while it may lack entries that it acknowledged (`network::vote_guard`).

use std::time::{Duration, Instant};

use openraft::{
    Raft, RaftMetrics,
    network::{RPCOption, RaftNetworkFactory as _, RaftNetworkV2 as _},
    raft::VoteRequest,
};
use tokio_util::sync::CancellationToken;

use super::check_quorum::QuorumState;
use crate::{
    network::{PeerFactory, removal::RemovalNotice, vote_guard::RollbackCheck},
    openraft_types::TypeConfig,
    state_store::{SharedState, StateStore},
    watch::pick,
};

/// Poll interval while a restarted MDM checks whether its Raft log was rolled back.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between queries for the other voters' last Raft log index.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a query for another voter's last Raft log index.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The task that decides whether this MDM may stand in Raft elections.
pub(super) struct Elections {
    raft: Raft<TypeConfig, StateStore>,
    shared: SharedState,
    removal: RemovalNotice,
    rollback_check: RollbackCheck,
    peers: PeerFactory,
    /// When this MDM last asked the other Raft voters for their last log index.
    last_query: Option<Instant>,
}

impl Elections {
    pub(super) fn new(
        raft: Raft<TypeConfig, StateStore>,
        shared: SharedState,
        (removal, rollback_check): (RemovalNotice, RollbackCheck),
        peers: PeerFactory,
    ) -> Self {
        Self { raft, shared, removal, rollback_check, peers, last_query: None }
    }

    /// Enables and disables elections until `stop`. Pre-vote already keeps an ineligible member from disrupting the
    /// others; this also keeps it from sending vote requests.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut removal = self.removal.watch();
        let mut removed = false;
        loop {
            let removed_at = removal.get_and_update();
            match removed_at {
                Some(at) if !removed => tracing::warn!(
                    "this MDM was removed from the cluster (log entry {}); it no longer starts elections and \
                         can be stopped",
                    at.index
                ),
                None if removed => tracing::info!("this MDM belongs to the cluster again"),
                Some(_) | None => {}
            }
            removed = removed_at.is_some();
            let should_wait = self.must_wait().await;
            self.raft.runtime_config().elect(!removed && !should_wait);
            // Poll while this MDM checks whether its Raft log was rolled back: only `must_wait` ends that check.
            let poll = async {
                match self.rollback_check.has_ended() {
                    true => std::future::pending().await,
                    false => tokio::time::sleep(POLL_INTERVAL).await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                changed = removal.changed() => if changed.is_err() { return },
                () = poll => {}
            }
        }
    }

    /// Whether elections must wait because this MDM's Raft log may have been rolled back. Ends the rollback check once
    /// that is settled.
    async fn must_wait(&mut self) -> bool {
        if self.rollback_check.has_ended() {
            return false;
        }
        let now = Instant::now();
        let seen = pick(&self.raft.metrics(), Clone::clone);
        let applied = seen.last_applied.as_ref().map(|last| last.index);
        if self.rollback_check.is_log_complete(applied)
            || matches!(QuorumState::from_raft(&self.raft), QuorumState::Acknowledged { .. })
        {
            self.rollback_check.end();
            return false;
        }
        if self.rollback_check.is_collecting(now, self.expected_servers()) {
            return true;
        }
        let Some(committed) = self.rollback_check.missing_index(seen.last_log_index) else { return false };
        if self.last_query.is_some_and(|queried_at| now.duration_since(queried_at) < QUERY_INTERVAL) {
            return true;
        }
        // Only a warning: any MDM that was down is behind. One that has just joined has no Raft log yet.
        if self.last_query.is_none() && seen.last_log_index.is_some() {
            tracing::warn!(
                "this MDM is behind the cluster: its log ends at entry {}, but the cluster \
                     reached {committed}; while another MDM may have the missing entries, this one will not lead or \
                     vote for an MDM without them",
                seen.last_log_index.unwrap_or(0)
            );
        }
        self.last_query = Some(now);
        let peer_may_have_it = self.peer_may_have_entry(&seen, committed).await;
        if !peer_may_have_it {
            tracing::error!("the files of all MDMs are older than the cluster: none has log entry {committed}");
            self.rollback_check.end();
        }
        peer_may_have_it
    }

    /// Returns the number of SDSs expected to call: those that are alive, and at least one if any is registered.
    fn expected_servers(&self) -> usize {
        let (_, servers) = self.shared.read(|state| {
            let registered = state.all_sds().any(|sds| sds.registration.is_some());
            state.all_sds().filter(|sds| sds.alive).count().max(usize::from(registered))
        });
        servers
    }

    /// Whether another voter has, or may have, the Raft log entry that this MDM lacks; no answer counts as yes.
    async fn peer_may_have_entry(&mut self, seen: &RaftMetrics<TypeConfig>, entry: u64) -> bool {
        let membership = seen.membership_config.membership();
        let others: Vec<_> = membership.voter_ids().filter(|id| *id != seen.id).collect();
        if others.is_empty() {
            // Either openraft has not published metrics yet, or these files date from a single-MDM cluster that may
            // have grown since.
            return true;
        }
        for id in others {
            let Some(node) = membership.get_node(&id) else { continue };
            let mut peer = self.peers.new_client(id, node).await;
            let request = VoteRequest::new(seen.vote, None);
            match peer.pre_vote(request, RPCOption::new(QUERY_TIMEOUT)).await {
                Ok(answer) if answer.last_log_id.is_none_or(|last| last.index < entry) => {}
                Ok(_) | Err(_) => return true,
            }
        }
        false
    }
}
