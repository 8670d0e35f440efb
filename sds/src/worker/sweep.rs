//! Garbage collection: frees the space of deleted volumes ([`super::orphans`]) and of stale replicas
//! ([`super::departed`]).

use pflex_common::clock::MonotonicTime;

use super::{
    orphans::{self, PURGE_BATCH},
    worker::Worker,
};

impl Worker {
    /// Scans for the data of deleted volumes, and drops their operation ids and sessions.
    pub(super) fn sweep(&mut self, now: MonotonicTime) {
        let kept = self.orphans.keeps();
        self.orphans.sweep(now, &self.map, &self.store.vtrees());
        if let Some(keeps) = self.orphans.keeps().filter(|keeps| kept.as_ref() != Some(keeps)) {
            tracing::warn!(device = %self.own.device, "{keeps}");
        }
        if !orphans::trusts(&self.map) {
            return;
        }
        let deleted = |volume| self.map.is_deleted(volume);
        self.store.forget_clients(|client| deleted(client.volume));
        for slot in self.slots.values_mut() {
            slot.core.forget_clients(|client| deleted(client.volume));
        }
        self.sessions.forget_volumes(&deleted);
    }

    /// Deletes one batch of chunks of a deleted volume or a stale replica, unless changes are already waiting for
    /// journal space.
    pub(super) fn purge(&mut self) {
        // Also wait during a PG split: a PG whose deletion completed would receive a post-split configuration too
        // early.
        if self.store.stats().waiting_changes > 0 || self.store.poison().is_some() || self.unsorted.is_some() {
            return;
        }
        let Some(tree) = self.orphans.next(&self.map) else { return self.drop_departed() };
        match self.store.trim_tree(tree, PURGE_BATCH) {
            Ok(0) => {
                tracing::info!(device = %self.own.device, volume = %tree, "the space of a deleted volume is free");
                self.orphans.purged(tree);
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(volume = %tree, %error, "space of a deleted volume is not freed yet"),
        }
    }
}
