//! Rewrites member addresses in the applied state of a stopped member (`offline`).

use std::path::Path;

use super::StateStore;
use crate::{
    openraft_types::{Membership, StoredMembership},
    snapshot,
    store_error::StoreError,
};

impl StateStore {
    /// The Raft membership in the applied state.
    pub fn membership(&self) -> &Membership {
        self.position.membership.membership()
    }

    /// Durably replaces the membership with the result of `change`, in both the state and the Raft snapshot.
    pub fn readdress(&mut self, change: &dyn Fn(&Membership) -> Option<Membership>) -> Result<(), StoreError> {
        // A crash may have left the state older than the Raft snapshot. Install it now, or the next start would, with
        // the old addresses.
        if let Some(newer) = self.snapshots.current().filter(|current| current.last_log() > self.position.last_applied)
        {
            self.install(&newer.meta(), &newer)?;
        }
        let stored = &self.position.membership;
        if let Some(changed) = change(stored.membership()) {
            self.position.membership = StoredMembership::new(*stored.log_id(), changed);
            self.database.save(&self.position)?;
        }
        // A lagging member gets its membership from the Raft snapshot, so replace an outdated snapshot too.
        let outdated = self
            .snapshots
            .current()
            .is_some_and(|current| change(current.meta().last_membership.membership()).is_some());
        if outdated {
            let database = &self.database;
            snapshot::build_now(&self.snapshots, &|to: &Path| database.checkpoint(to))?;
        }
        Ok(())
    }
}
