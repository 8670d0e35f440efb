//! Trees: which volumes each has, and what it lets go of when nobody has a layer any more.
//!
//! No command does that by itself. `settle_trees` runs at the end of each apply and derives it from the volumes and
//! cuts which that apply has changed, so that no way to delete something can forget it.

use std::collections::BTreeSet;

use pflex_proto::{
    ids::{LayerId, PoolId, Revision, VolumeId, VtreeId},
    tree::{Node, RUN, Tree},
};

use super::{
    State,
    model::{Cut, CutId, Volume, VolumeTree},
};

/// Runs of numbers that a tree leaves out after a restore: the cluster may have given some out and forgotten it (S19).
/// None gets through so many between two backups.
const RUNS_SKIPPED: u32 = 1_000;

impl State {
    /// A tree that has, or had, more than one layer.
    pub fn tree(&self, id: VtreeId) -> Option<&VolumeTree> {
        self.trees.get(id)
    }

    /// All of these trees.
    pub fn all_trees(&self) -> impl ExactSizeIterator<Item = &VolumeTree> {
        self.trees.values()
    }

    /// Whether there are rows of trees, cuts or policies, which older builds cannot read. All members know of layers
    /// then.
    pub fn has_layers(&self) -> bool {
        // A cut has trees.
        !self.trees.is_empty() || !self.policies.is_empty() || !self.known_trees.is_empty()
    }

    /// Whether a pool has a volume with layers, or one is moving there.
    pub(super) fn is_layered(&self, pool: PoolId) -> bool {
        self.sums.trees.contains_key(&pool) || self.all_moves().any(|(_, moving)| moving.to_pool == pool)
    }

    /// The volumes of a tree. One that the running command makes is not among them yet.
    pub fn volumes_of_tree(&self, id: VtreeId) -> impl Iterator<Item = &Volume> {
        // Trees and volumes share their numbers: the first volume has that of its tree.
        let others = self.names.trees.range((id, VolumeId(0))..=(id, VolumeId(u64::MAX)));
        let all = std::iter::once(VolumeId(id.get())).chain(others.map(|(_, volume)| *volume));
        all.filter_map(|volume| self.volumes.get(volume)).filter(move |volume| volume.vtree == id)
    }

    /// The layers that somebody has: volumes as their heads, open cuts as what they close, a move as what it
    /// copies. `over` has let go of that.
    fn layers_had(&self, id: VtreeId, over: Option<CutId>) -> BTreeSet<LayerId> {
        let cuts: BTreeSet<CutId> = self.volumes_of_tree(id).filter_map(|volume| volume.cut).collect();
        let cuts = cuts.into_iter().filter(|cut| Some(*cut) != over).filter_map(|cut| self.cuts.get(cut));
        let of_tree = |volume| self.volumes.get(volume).is_some_and(|volume| volume.vtree == id);
        let closed = cuts.flat_map(|cut| &cut.volumes).filter(|one| of_tree(one.volume)).map(|one| one.from);
        let copied = self.trees.get(id).into_iter().flat_map(|tree| &tree.moving).flat_map(|moving| &moving.closed);
        self.volumes_of_tree(id).map(|volume| volume.head).chain(closed).chain(copied.copied()).collect()
    }

    /// The layers of a tree without those that nobody has.
    pub(super) fn settled(&self, tree: &VolumeTree) -> Tree {
        let mut layers = tree.layers.clone();
        layers.settle(&self.layers_had(tree.id, None));
        layers
    }

    /// The tree of a volume as a command may change it, without what `over` closed. A volume that never had a snapshot
    /// gets its tree here.
    pub(super) fn growing_tree(&self, volume: &Volume, over: Option<CutId>) -> VolumeTree {
        if let Some(tree) = self.trees.get(volume.vtree) {
            let mut tree = tree.clone();
            tree.layers.settle(&self.layers_had(tree.id, over));
            return tree;
        }
        let mut layers = Tree::new();
        // Each restore moves the counter as far; nothing else could.
        let restores = u32::try_from(self.counters().cut.0 / Self::RESTORE_SKIP).unwrap_or(u32::MAX);
        skip_runs(&mut layers, RUNS_SKIPPED.saturating_mul(restores));
        VolumeTree { id: volume.vtree, pool: volume.pool, changed: Revision(0), layers, moving: None }
    }

    /// Lets trees go of layers that nobody has since the running command, and forgets trees without volumes.
    pub(super) fn settle_trees(&mut self, revision: Revision) {
        if self.trees.is_empty() {
            return;
        }
        let had = |volume: &Volume| (volume.vtree, volume.head, volume.cut);
        let volumes = self.volumes.changes().filter(|(_, before, now)| before.map(had) != now.map(had));
        let volumes = volumes.flat_map(|(_, before, now)| [before, now]).flatten().map(|volume| volume.vtree);
        let cuts = self.cuts.changes().flat_map(|(_, before, now)| [before, now]).flatten();
        let cut = cuts.flat_map(|cut: &Cut| &cut.volumes).filter_map(|one| self.volumes.get(one.volume));
        let trees = self.trees.changes().map(|(id, ..)| id);
        let hit: BTreeSet<VtreeId> = volumes.chain(cut.map(|volume| volume.vtree)).chain(trees).collect();
        for id in hit {
            let Some(tree) = self.trees.get(id) else { continue };
            if self.volumes_of_tree(id).next().is_none() {
                self.trees.remove(id);
                continue;
            }
            let layers = self.settled(tree);
            if layers != tree.layers {
                self.trees.update(id, |tree| tree.layers = layers);
            }
        }
        let changed: Vec<VtreeId> = self.trees.changes().filter(|(.., now)| now.is_some()).map(|(id, ..)| id).collect();
        for id in changed {
            self.trees.update(id, |tree| tree.changed = revision);
        }
    }

    /// After a restore no number is given that may have been given before.
    pub(super) fn skip_layers(&mut self) {
        let trees: Vec<VtreeId> = self.trees.keys().collect();
        for id in trees {
            self.trees.update(id, |tree| skip_after_restore(&mut tree.layers));
        }
    }
}

/// A layer on a head, above every number that was ever given, however many lie below: the old head goes for it.
pub(super) fn raise(tree: &mut Tree, head: LayerId) -> Option<LayerId> {
    let layer = LayerId(tree.runs.checked_mul(RUN)?);
    tree.runs += 1;
    tree.live.push(Node { layer, below: Some(head) });
    Some(layer)
}

/// The next layers have numbers that no lost MDM can have given out.
pub(super) fn skip_after_restore(tree: &mut Tree) {
    skip_runs(tree, RUNS_SKIPPED);
}

fn skip_runs(tree: &mut Tree, runs: u32) {
    if runs > 0 {
        tree.runs = tree.runs.saturating_add(runs);
        tree.since = tree.runs;
    }
}
