//! What a replica does about chunks whose metadata its store cannot read (safety rule S13).
//!
//! An in-sync replica leaves the PG like one that cannot apply a write (S4), but with its store intact. As a joiner it
//! lists those chunks as unsynced, so the resync copies them and nothing else. The last in-sync replica stays, and
//! fails the requests for them.
//!
//! A replica leaves only after reconciliation, unless that needs a damaged chunk. So the replicas that remain are
//! alive, and have been checked for rolled-back files (S26).

use std::collections::BTreeSet;

use pflex_proto::ids::ChunkId;

use super::{
    event::ClientWrite,
    message::Body,
    replica::{Pg, Role},
    state::{Cx, ReplicaState},
    types::{ChunkEntry, Extent, VersionPage},
};

impl<D: Clone> Pg<D> {
    /// Returns the chunks that this replica lacks because their metadata is unreadable.
    pub const fn damaged(&self) -> &BTreeSet<ChunkId> {
        &self.base.damaged
    }

    /// Leaves the in-sync set if this replica lacks chunks and others remain. Runs after every event.
    pub(super) fn leave_if_damaged(&mut self, cx: &mut Cx<'_, D>) {
        let base = &mut self.base;
        if base.damaged.is_empty() || base.failed {
            return;
        }
        match &mut self.role {
            Role::Primary(primary) if primary.is_serving() && !primary.secondaries.is_empty() => {
                base.leaving = true;
                primary.fail(base, cx);
            }
            Role::Secondary(secondary) if secondary.is_opened() => {
                base.failed = true;
                base.leaving = true;
                base.send(cx, secondary.primary(), Body::CannotApply);
            }
            Role::Primary(_) | Role::Secondary(_) | Role::Joiner(_) | Role::Outside | Role::NoPrimary => {}
        }
    }
}

impl<D: Clone> ReplicaState<D> {
    /// Whether a write would build on a damaged chunk. One that replaces a whole chunk without layers does not.
    pub(super) fn needs_damaged_chunk(&self, write: &ClientWrite<D>) -> bool {
        self.damaged.contains(&write.chunk)
            && (write.extent != Extent::CHUNK || write.head.view.is_some() || self.tree_of(write.chunk).is_some())
    }

    /// Lists the damaged chunks in the page's range as unsynced, however old they are.
    pub(super) fn list_damaged(&self, page: &mut VersionPage) {
        page.entries.retain(|entry| !self.damaged.contains(&entry.chunk));
        let in_range = self.damaged.iter().filter(|chunk| page.range.contains(**chunk));
        page.entries.extend(in_range.map(|&chunk| ChunkEntry { chunk, version: None }));
    }
}
