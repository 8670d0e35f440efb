//! Check-quorum: whether a quorum still acknowledges this member as leader.
//!
//! In openraft a leader stays leader until it sees a newer term, which a partitioned leader never does. The others
//! elect a new leader, while the old one would keep answering SDS heartbeats and issuing log time stamps. So outside
//! openraft a member counts as leader only while a quorum acknowledges it.

use openraft::{Instant as _, Raft, vote::RaftLeaderId as _};
use pflex_common::clock::LEADS_UNANSWERED;

use super::Group;
use crate::{
    raft::{state_store::StateStore, types::TypeConfig},
    watch::pick,
};

/// This member's leadership state, taking quorum acknowledgements into account.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Backing {
    /// This member is not the leader.
    Follows,
    /// Elected, but not yet acknowledged by a quorum. Lasts a few milliseconds unless the member is already
    /// partitioned.
    Elected { term: u64 },
    /// A quorum acknowledged a message sent less than [`LEADS_UNANSWERED`] ago. That period ends after `left`.
    Answered { term: u64, left: std::time::Duration },
    /// The quorum was lost, so the others may have elected another leader.
    Deserted { term: u64 },
}

impl Backing {
    pub(super) fn of(raft: &Raft<TypeConfig, StateStore>) -> Self {
        // Read the role before the acknowledgement time, so that the latter cannot belong to an earlier leadership.
        let (leads, term, alone) = pick(&raft.server_metrics(), |seen| {
            let voters = seen.membership_config.membership().get_joint_config();
            let alone = voters.iter().all(|voters| voters.iter().eq([&seen.id]));
            (seen.state.is_leader(), seen.vote.leader_id().term(), alone)
        });
        if !leads {
            return Self::Follows;
        }
        if alone {
            return Self::Answered { term, left: LEADS_UNANSWERED };
        }
        let answered = pick(&raft.data_metrics(), |seen| seen.last_quorum_acked).map(|sent| sent.elapsed());
        match answered.map(|ago| LEADS_UNANSWERED.saturating_sub(ago)) {
            None => Self::Elected { term },
            Some(left) if left.is_zero() => Self::Deserted { term },
            Some(left) => Self::Answered { term, left },
        }
    }
}

impl Group {
    /// Returns the current term if this member is the leader and a quorum acknowledges it.
    pub fn leads(&self) -> Option<u64> {
        match Backing::of(&self.0.raft) {
            Backing::Answered { term, .. } => Some(term),
            Backing::Follows | Backing::Elected { .. } | Backing::Deserted { .. } => None,
        }
    }

    /// Whether an entry of `term` or later is applied here, and with it everything that earlier leaders acknowledged.
    pub fn has_applied_term(&self, term: u64) -> bool {
        let applied = pick(&self.0.raft.data_metrics(), |seen| seen.last_applied);
        applied.is_some_and(|applied| applied.committed_leader_id().term >= term)
    }

    /// Returns the term if this member is a leader that has lost its quorum. Requests should then fail fast: they would
    /// only time out, and another leader may already exist.
    pub(super) fn deserted(&self) -> Option<u64> {
        match Backing::of(&self.0.raft) {
            Backing::Deserted { term } => Some(term),
            Backing::Follows | Backing::Elected { .. } | Backing::Answered { .. } => None,
        }
    }
}
