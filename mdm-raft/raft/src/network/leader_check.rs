//! A member's answer to the question whether a given leader is down (`group::early_election`).

use openraft::{Raft, errors::Fatal, vote::RaftLeaderId as _};
use pflex_proto::ids::MdmId;

use super::{leader_streams::LeaderStreams, removal::RemovalNotice, succession::Succession, vote_guard::RollbackCheck};
use crate::{
    openraft_types::{LogId, TypeConfig, Vote},
    state_store::StateStore,
};

/// What one member knows about a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaderReport {
    /// The member's current term.
    pub term: u64,
    /// From a follower: it has evidence that the leader is down, and may itself stand for election. From the leader
    /// itself: it no longer leads, and knows of no later term.
    pub is_down: bool,
    /// The end of the member's log.
    pub last_log: Option<LogId>,
}

/// Makes this MDM's [`LeaderReport`]s. Clones share the state.
#[derive(Clone)]
pub(crate) struct LeaderCheck {
    pub me: MdmId,
    pub raft: Raft<TypeConfig, StateStore>,
    pub streams: LeaderStreams,
    pub(crate) removal: RemovalNotice,
    pub(crate) rollback_check: RollbackCheck,
    pub(crate) succession: Succession,
}

impl LeaderCheck {
    /// Reports on the leader that was elected with the vote `leader`.
    pub(crate) async fn report(&self, leader: Vote) -> Result<LeaderReport, Fatal<TypeConfig>> {
        // The evidence is read first, and the log through openraft's queue, behind the leader's last appends. So a
        // report of a dead leader has the final log, and all members rank the candidates alike.
        let has_evidence = self.streams.watch().get().is_down(&leader);
        let me = self.me;
        // Callers are often cancelled, which `with_raft_state` would log as an error.
        let (sender, state) = tokio::sync::oneshot::channel();
        let request = self.raft.external_request(move |state| {
            let is_voter = state.membership_state.effective().membership().voter_ids().any(|id| id == me);
            let last_log = state.log_ids.last().copied();
            let _ = sender.send((*state.vote_ref(), state.server_state.is_leader(), is_voter, last_log));
        });
        request.await?;
        let (vote, is_leader, is_voter, last_log) = state.await.map_err(|_| Fatal::Stopped)?;
        let term = vote.leader_id().term();
        let is_down = if leader.leader_id().voted_for == me {
            !is_leader && term == leader.leader_id().term()
        } else {
            // A member whose log may have been rolled back cannot vouch for a candidate's log (safety rule S18).
            let is_eligible = is_voter && self.rollback_check.has_ended() && self.removal.removed_at().is_none();
            has_evidence && vote == leader && is_eligible
        };
        Ok(LeaderReport { term, is_down, last_log })
    }
}
