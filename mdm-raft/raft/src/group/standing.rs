//! Whether this MDM is a member of the Raft group, as far as it knows.

use std::time::Duration;

use pflex_mdm_core::quorum::MemberStatus;

use super::Group;
use crate::watch::pick;

/// A member that is absent from its own membership counts as catching up if a leader contacted it this recently: it may
/// not have reached the entry that adds it. Leaders send ten heartbeats a second.
const CATCHING_UP: Duration = Duration::from_secs(3);

impl Group {
    /// Whether this MDM is a member of the Raft group, as far as it knows.
    pub fn member_status(&self) -> MemberStatus {
        let seen = pick(&self.0.raft.metrics(), Clone::clone);
        let membership = seen.membership_config;
        if self.0.removal.removed_at().is_some() || self.superseded_by().get().is_some() {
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
