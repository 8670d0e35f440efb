//! Check-quorum: whether a quorum still acknowledges this member as leader.
//!
//! In openraft a leader stays leader until it sees a newer term, which a partitioned leader never does. The others
//! elect a new leader, while the old one would keep answering SDS heartbeats and issuing log time stamps. So outside
//! openraft a member counts as leader only while a quorum acknowledges it.

use std::{sync::atomic::Ordering, time::Instant};

use openraft::{Instant as _, Raft, vote::RaftLeaderId as _};
use pflex_common::clock::MAX_QUORUM_ACK_AGE;

use super::{Group, commit_stall::CommitStall};
use crate::{openraft_types::TypeConfig, state_store::StateStore, watch::pick};

/// This MDM's leadership state, taking quorum acknowledgements into account.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum QuorumState {
    /// This MDM is not the leader.
    NotLeader,
    /// Elected, but not yet acknowledged by a quorum. Lasts a few milliseconds unless the member is already
    /// partitioned.
    Elected { term: u64 },
    /// A quorum acknowledged a message sent less than [`MAX_QUORUM_ACK_AGE`] ago. That period ends after `left`.
    Acknowledged { term: u64, left: std::time::Duration },
    /// This MDM, as Raft leader, lost its quorum, so the other MDMs may have elected another leader.
    QuorumLost { term: u64 },
}

impl QuorumState {
    pub(super) fn from_raft(raft: &Raft<TypeConfig, StateStore>) -> Self {
        // Read the role before the acknowledgement time, so that the latter cannot belong to an earlier leadership.
        let (is_leader, term, is_sole_voter) = pick(&raft.server_metrics(), |metrics| {
            let voters = metrics.membership_config.membership().get_joint_config();
            let is_sole_voter = voters.iter().all(|voters| voters.iter().eq([&metrics.id]));
            (metrics.state.is_leader(), metrics.vote.leader_id().term(), is_sole_voter)
        });
        if !is_leader {
            return Self::NotLeader;
        }
        if is_sole_voter {
            return Self::Acknowledged { term, left: MAX_QUORUM_ACK_AGE };
        }
        let answered = pick(&raft.data_metrics(), |metrics| metrics.last_quorum_acked).map(|sent| sent.elapsed());
        match answered.map(|ago| MAX_QUORUM_ACK_AGE.saturating_sub(ago)) {
            None => Self::Elected { term },
            Some(left) if left.is_zero() => Self::QuorumLost { term },
            Some(left) => Self::Acknowledged { term, left },
        }
    }

    /// Counts a quorum that commits nothing as lost.
    pub(super) fn unless_stalled(self, raft: &Raft<TypeConfig, StateStore>, stall: &CommitStall) -> Self {
        match self {
            Self::Acknowledged { term, .. } if stall.is_on(raft) => Self::QuorumLost { term },
            state => state,
        }
    }
}

impl Group {
    pub(super) fn quorum_state(&self) -> QuorumState {
        QuorumState::from_raft(&self.0.raft).unless_stalled(&self.0.raft, &self.0.stall)
    }

    /// Returns the current term if this MDM is the leader and a quorum acknowledges it.
    pub fn leader_term(&self) -> Option<u64> {
        match self.quorum_state() {
            QuorumState::Acknowledged { term, .. } => Some(term),
            QuorumState::NotLeader | QuorumState::Elected { .. } | QuorumState::QuorumLost { .. } => None,
        }
    }

    /// Whether this MDM is the leader and a quorum has acknowledged a message that it sent after `since`. Its log then
    /// has every entry that was committed by that time. A recent acknowledgement alone does not show that, because an
    /// election may take only milliseconds (safety rule S27).
    pub fn is_confirmed_since(&self, since: Instant) -> bool {
        let elapsed = since.elapsed();
        matches!(self.quorum_state(),
            QuorumState::Acknowledged { left, .. } if MAX_QUORUM_ACK_AGE.saturating_sub(left) <= elapsed)
    }

    /// Whether an entry of `term` or later is applied here, and with it everything that earlier leaders acknowledged.
    pub fn has_applied_term(&self, term: u64) -> bool {
        let applied = pick(&self.0.raft.data_metrics(), |metrics| metrics.last_applied);
        applied.is_some_and(|applied| applied.committed_leader_id().term >= term)
    }

    /// Returns the term if this MDM is a leader that has lost its quorum. Requests should then fail fast: they would
    /// only time out, and another leader may already exist.
    pub(super) fn quorum_lost_term(&self) -> Option<u64> {
        match self.quorum_state() {
            QuorumState::QuorumLost { term } => Some(term),
            // The heartbeats that confirm a read would keep the followers from electing a leader that can hear them.
            QuorumState::Elected { term } if self.0.is_silent.load(Ordering::Relaxed) => Some(term),
            QuorumState::NotLeader | QuorumState::Elected { .. } | QuorumState::Acknowledged { .. } => None,
        }
    }
}
