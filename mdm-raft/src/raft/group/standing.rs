//! Whether this member belongs to the group, as far as it knows.

use std::time::Duration;

use super::Group;
use crate::watch::pick;

/// A leader is heard ten times a second; a store that catches up has not read of its own addition yet.
const CATCHING_UP: Duration = Duration::from_secs(3);

/// What this member is to the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// Its store is new, or has not heard yet that it was added.
    Waiting,
    /// It is in the membership, as a voter or a learner.
    Member,
    /// It is not, any more.
    Removed,
}

impl Standing {
    /// The word for it.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Member => "member",
            Self::Removed => "removed",
        }
    }
}

impl Group {
    /// Whether this member belongs to the group, as far as it knows.
    pub fn standing(&self) -> Standing {
        let seen = pick(&self.0.raft.metrics(), Clone::clone);
        let membership = seen.membership_config;
        if self.0.told.removed_at().is_some() {
            Standing::Removed
        } else if membership.get_node(&self.0.identity.node).is_some() {
            Standing::Member
        } else if membership.log_id().is_none() || self.silence() < CATCHING_UP {
            Standing::Waiting
        } else {
            Standing::Removed
        }
    }
}
