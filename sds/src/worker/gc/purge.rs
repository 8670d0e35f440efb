//! Frees the space of the deleted volumes that [`super::deleted_volumes`] selects.

use pflex_common::{clock::MonotonicTime, map::ClusterMap};

use super::deleted_volumes::{self, DeletedVolumeGc, PURGE_BATCH};
use crate::{
    store::views::Purges,
    worker::{context::env::Env, io::admission::ClientIo, pg::table::PgTable},
};

impl DeletedVolumeGc {
    /// Scans for the data of deleted volumes, and drops their operation ids and sessions.
    pub(crate) fn scan_store(
        &mut self,
        env: &Env,
        store: &mut Purges,
        pgs: &mut PgTable,
        clients: &mut ClientIo,
        now: MonotonicTime,
    ) {
        let kept = self.unknown_volumes_warning();
        self.scan(now, &env.map, &store.vtrees());
        if let Some(keeps) = self.unknown_volumes_warning().filter(|keeps| kept.as_ref() != Some(keeps)) {
            tracing::warn!(device = %env.own.device, "{keeps}");
        }
        if !deleted_volumes::is_map_trusted(&env.map) {
            return;
        }
        let deleted = |volume| env.map.is_deleted(volume);
        store.forget_clients(|client| deleted(client.volume));
        pgs.forget_clients(deleted);
        clients.forget_volumes(&env.map);
    }

    /// Deletes one batch of chunks of a deleted volume. Returns `false` if no volume is waiting to be purged.
    pub(crate) fn purge_batch(&mut self, env: &Env, store: &mut Purges) -> bool {
        let Some(tree) = self.next_to_purge(&env.map) else { return false };
        match store.trim_tree(tree, PURGE_BATCH) {
            Ok(0) => {
                tracing::info!(device = %env.own.device, volume = %tree, "freed the space of a deleted volume");
                self.mark_purged(tree);
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(volume = %tree, %error, "cannot free the space of a deleted volume yet; will retry")
            }
        }
        true
    }

    /// Schedules the trees of volumes deleted since the last map for purging from the next tick on. Deletions that this
    /// server missed are found by scanning the store ([`super::deleted_volumes`]).
    pub(crate) fn on_map(&mut self, env: &Env, before: &ClusterMap) {
        let closed = before.generation != env.map.generation || env.map.recovering;
        if closed {
            return;
        }
        for id in env.map.volumes.changed_since(&before.volumes) {
            // A volume move leaves the old copy behind, so purge that too. The periodic scan would keep it for a day in
            // a cluster that was ever restored.
            let is_gone = |tree| env.map.is_deleted(id) || env.map.is_tree_deleted(tree);
            if let Some(old) = before.volumes.get(&id).filter(|old| is_gone(old.vtree)) {
                self.schedule_purge(old.vtree);
            }
        }
        // Purge the partial copy left by a cancelled volume move.
        for (_, moving) in before.moves().filter(|(_, moving)| env.map.is_tree_deleted(moving.to_tree)) {
            self.schedule_purge(moving.to_tree);
        }
    }
}
