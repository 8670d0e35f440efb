//! Whether a quorum still backs this member as leader.
//!
//! openraft's leader is one until it hears of a newer term. One whose links to the others are gone never does: the others have
//! elected somebody else, and it would go on telling servers that they are alive and what time it is. So a member leads, for
//! everybody but openraft, only while a quorum answers it.

use openraft::{Instant as _, Raft, vote::RaftLeaderId as _};
use pflex_common::clock::LEADS_UNANSWERED;

use super::Group;
use crate::{
    raft::{state_store::StateStore, types::TypeConfig},
    watch::pick,
};

/// What openraft's leader has behind it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Backing {
    /// This member is no leader.
    Follows,
    /// It was elected, and nobody has answered it as leader yet: some milliseconds, unless it is cut off already.
    Elected { term: u64 },
    /// A quorum answered something that it sent less than [`LEADS_UNANSWERED`] ago, and will have been silent for
    /// longer after `left`.
    Answered { term: u64, left: std::time::Duration },
    /// No quorum answers any more: others may have elected another leader.
    Deserted { term: u64 },
}

impl Backing {
    pub(super) fn of(raft: &Raft<TypeConfig, StateStore>) -> Self {
        // In this order: the answers are those of this leadership or of none.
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
    /// The term in which this member leads and has a quorum behind it, at this instant.
    pub fn leads(&self) -> Option<u64> {
        match Backing::of(&self.0.raft) {
            Backing::Answered { term, .. } => Some(term),
            Backing::Follows | Backing::Elected { .. } | Backing::Deserted { .. } => None,
        }
    }

    /// Whether an entry of `term` is applied here, and with it everything that earlier leaders acknowledged.
    pub fn has_applied_term(&self, term: u64) -> bool {
        let applied = pick(&self.0.raft.data_metrics(), |seen| seen.last_applied);
        applied.is_some_and(|applied| applied.committed_leader_id().term >= term)
    }

    /// The term in which this member led until no quorum answered it any more. Whatever it is asked now would wait in vain, while
    /// another leader may be there already.
    pub(super) fn deserted(&self) -> Option<u64> {
        match Backing::of(&self.0.raft) {
            Backing::Deserted { term } => Some(term),
            Backing::Follows | Backing::Elected { .. } | Backing::Answered { .. } => None,
        }
    }
}
