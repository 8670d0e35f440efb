//! Volume trees: their volumes, and the release of unreferenced layers.
//!
//! No command releases layers itself. `release_unreferenced_layers` does so at the end of each apply, based on the
//! changed volumes and snapshot barriers, so that no deletion path can miss it.

use std::collections::BTreeSet;

use pflex_proto::{
    ids::{LayerId, PoolId, Revision, VolumeId, VtreeId},
    layer_tree::{Node, RUN_LENGTH, Tree},
};

use crate::state::{
    State, feature,
    model::{Barrier, BarrierId, Volume, VolumeTree},
};

/// Blocks (runs) of layer numbers that a volume tree skips after a restore from backup, because the lost cluster may
/// have allocated some (safety rule S19). No tree uses this many between two backups.
const RUNS_SKIPPED: u32 = 1_000;

impl feature::Snapshots {
    /// Looks up a volume tree. Only trees that have or had more than one layer are stored.
    pub fn tree(&self, id: VtreeId) -> Option<&VolumeTree> {
        self.trees.get(id)
    }

    /// Returns all stored volume trees.
    pub fn all_trees(&self) -> impl ExactSizeIterator<Item = &VolumeTree> {
        self.trees.values()
    }

    /// Returns whether there are rows of volume trees, snapshot barriers, schedules or coded pools, which older builds
    /// cannot read. If so, all MDMs support layers.
    pub fn has_layers(&self) -> bool {
        // Snapshot barriers need no check: an open one implies a stored volume tree.
        !self.trees.is_empty()
            || !self.policies.is_empty()
            || !self.reported_trees.is_empty()
            || !self.peers.clusters().is_empty()
            || !self.backups.is_empty()
            || self.erasure().coded_pools().next().is_some()
    }

    /// Returns whether a pool has a volume with layers or is the target of a volume move.
    pub(in crate::state) fn is_layered(&self, pool: PoolId) -> bool {
        self.totals.trees.contains_key(&pool) || self.volumes().all_moves().any(|(_, moving)| moving.to_pool == pool)
    }

    /// Returns the volumes of a volume tree, excluding those that the current command creates.
    pub fn volumes_of_tree(&self, id: VtreeId) -> impl Iterator<Item = &Volume> {
        // Volume trees and volumes share one id space: a tree's first volume has the tree's id.
        let others = self.names.trees.range((id, VolumeId(0))..=(id, VolumeId(u64::MAX)));
        let all = std::iter::once(VolumeId(id.get())).chain(others.map(|(_, volume)| *volume));
        all.filter_map(|volume| self.volumes.get(volume)).filter(move |volume| volume.vtree == id)
    }

    /// Returns the referenced layers: volume heads, layers that open barriers close, and layers that a volume move
    /// copies. The barrier `over` is ignored.
    fn referenced_layers(&self, id: VtreeId, over: Option<BarrierId>) -> BTreeSet<LayerId> {
        let barriers: BTreeSet<BarrierId> = self.volumes_of_tree(id).filter_map(|volume| volume.barrier).collect();
        let barriers = barriers
            .into_iter()
            .filter(|barrier| Some(*barrier) != over)
            .filter_map(|barrier| self.barriers.get(barrier));
        let of_tree = |volume| self.volumes.get(volume).is_some_and(|volume| volume.vtree == id);
        let closed =
            barriers.flat_map(|barrier| &barrier.volumes).filter(|one| of_tree(one.volume)).map(|one| one.from);
        let copied = self.trees.get(id).into_iter().flat_map(|tree| &tree.moving).flat_map(|moving| &moving.closed);
        self.volumes_of_tree(id).map(|volume| volume.head).chain(closed).chain(copied.copied()).collect()
    }

    /// Returns a volume tree's layers with the unreferenced ones released.
    pub(in crate::state) fn without_unreferenced_layers(&self, tree: &VolumeTree) -> Tree {
        let mut layers = tree.layers.clone();
        layers.retire_unused(&self.referenced_layers(tree.id, None));
        layers
    }

    /// Returns a working copy of a volume's tree, with the layers closed by barrier `over` released. Creates the tree
    /// for a volume that never had a snapshot.
    pub(in crate::state) fn working_tree(&self, volume: &Volume, over: Option<BarrierId>) -> VolumeTree {
        if let Some(tree) = self.trees.get(volume.vtree) {
            let mut tree = tree.clone();
            tree.layers.retire_unused(&self.referenced_layers(tree.id, over));
            return tree;
        }
        let mut layers = Tree::new();
        // Only a restore advances the barrier id counter this far, so the quotient is the number of restores.
        let restores = u32::try_from(self.counters().barrier.0 / State::RESTORE_SKIP).unwrap_or(u32::MAX);
        layers.skip_runs(RUNS_SKIPPED.saturating_mul(restores));
        VolumeTree { id: volume.vtree, pool: volume.pool, changed: Revision(0), layers, moving: None }
    }

    /// Releases layers that the current command left unreferenced, and removes trees without volumes.
    pub(in crate::state) fn release_unreferenced_layers(&mut self, revision: Revision) {
        if self.trees.is_empty() {
            return;
        }
        let had = |volume: &Volume| (volume.vtree, volume.head, volume.barrier);
        let volumes = self.volumes.changes().filter(|(_, before, now)| before.map(had) != now.map(had));
        let volumes = volumes.flat_map(|(_, before, now)| [before, now]).flatten().map(|volume| volume.vtree);
        let barriers = self.barriers.changes().flat_map(|(_, before, now)| [before, now]).flatten();
        let barrier_volumes =
            barriers.flat_map(|barrier: &Barrier| &barrier.volumes).filter_map(|one| self.volumes.get(one.volume));
        let trees = self.trees.changes().map(|(id, ..)| id);
        let hit: BTreeSet<VtreeId> = volumes.chain(barrier_volumes.map(|volume| volume.vtree)).chain(trees).collect();
        for id in hit {
            let Some(tree) = self.trees.get(id) else { continue };
            if self.volumes_of_tree(id).next().is_none() {
                self.remove::<VolumeTree>(id);
                continue;
            }
            let layers = self.without_unreferenced_layers(tree);
            if layers != tree.layers {
                self.update::<VolumeTree>(id, |tree| tree.layers = layers);
            }
        }
        let changed: Vec<VtreeId> = self.trees.changes().filter(|(.., now)| now.is_some()).map(|(id, ..)| id).collect();
        for id in changed {
            self.update::<VolumeTree>(id, |tree| tree.changed = revision);
        }
    }

    /// Skips layer numbers in all volume trees after a restore from backup, so that none is allocated twice.
    pub(in crate::state) fn skip_layers(&mut self) {
        let trees: Vec<VtreeId> = self.trees.keys().collect();
        for id in trees {
            self.update::<VolumeTree>(id, |tree| skip_after_restore(&mut tree.layers));
        }
    }
}

/// Adds a layer on `head` with a number above all allocated ones. The depth limit is ignored, because the old head
/// merges into the new layer. Returns `None` on overflow.
pub(crate) fn add_top_layer(tree: &mut Tree, head: LayerId) -> Option<LayerId> {
    let layer = LayerId(tree.runs.checked_mul(RUN_LENGTH)?);
    tree.runs += 1;
    tree.live.push(Node { layer, below: Some(head) });
    Some(layer)
}

/// Advances a volume tree's layer numbers beyond any that the lost MDMs could have allocated.
pub(crate) fn skip_after_restore(tree: &mut Tree) {
    tree.skip_runs(RUNS_SKIPPED);
}
