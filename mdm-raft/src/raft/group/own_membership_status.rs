//! Whether this MDM is a member of the Raft group, as far as it knows.

use std::time::Duration;

use super::Group;
use crate::watch_read_without_guard::pick;

/// A member that is absent from its own membership counts as catching up if a leader contacted it this recently: it may
/// not have reached the entry that adds it. Leaders send ten heartbeats a second.
const CATCHING_UP: Duration = Duration::from_secs(3);

/// Whether this MDM is waiting to join the Raft group, is a member, or was removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberStatus {
    /// The MDM's store is new, or has not yet received the Raft log entry that adds it.
    Waiting,
    /// The MDM is in the Raft membership, as a voter or a learner.
    Member,
    /// The MDM was removed from the Raft membership.
    Removed,
}

impl MemberStatus {
    /// Returns this MDM's Raft membership status as a lowercase word.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Member => "member",
            Self::Removed => "removed",
        }
    }
}

impl Group {
    /// Whether this MDM is a member of the Raft group, as far as it knows.
    pub fn member_status(&self) -> MemberStatus {
        let seen = pick(&self.0.raft.metrics(), Clone::clone);
        let membership = seen.membership_config;
        if self.0.removal.removed_at().is_some() {
            MemberStatus::Removed
        } else if membership.get_node(&self.0.identity.node).is_some() {
            MemberStatus::Member
        } else if membership.log_id().is_none() || self.since_quorum_contact() < CATCHING_UP {
            MemberStatus::Waiting
        } else {
            MemberStatus::Removed
        }
    }
}
