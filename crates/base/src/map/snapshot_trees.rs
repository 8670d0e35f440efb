//! Snapshot trees in the cluster map, and each volume's position in its tree. Only SDSs use these; client requests
//! never name a head layer.

use std::{ops::Deref, sync::Arc};

use pflex_proto::{
    ids::{LayerId, PoolId, Revision, VolumeId, VtreeId},
    layer_tree::{Move, Tree},
    pb,
    pg_config::MalformedMessage,
};

use super::{ClusterMap, Table};
use crate::cow_map::{CowMap, CowSet};

/// The cluster's snapshot trees by id, with what servers would otherwise derive from all of them at each change.
#[derive(Clone, Debug, Default)]
pub struct Trees {
    table: Table<VtreeId, Arc<TreeInfo>>,
    by_change: CowSet<(Revision, VtreeId)>,
    moving: CowSet<VtreeId>,
    layers: CowMap<VtreeId, Arc<Tree>>,
}

/// A snapshot tree (volumes and snapshots that share data) that has, or had, more than one copy-on-write layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeInfo {
    /// The snapshot tree's id.
    pub id: VtreeId,
    /// The pool that holds the snapshot tree's volumes.
    pub pool: PoolId,
    /// The cluster map revision at which the snapshot tree last changed.
    pub changed: Revision,
    /// The snapshot tree's copy-on-write layers.
    pub layers: Arc<Tree>,
    /// The move of volumes out of this snapshot tree into a new one, if one is in progress.
    pub moving: Option<Move>,
}

/// A volume's position in its snapshot tree. The default describes a volume that never had a snapshot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeLayers {
    /// The snapshot layer that takes the volume's writes once any snapshot in progress is complete; for a read-only
    /// volume, the layer that it exposes.
    pub head: LayerId,
    /// The snapshot barrier that includes the volume, while a snapshot of it is being taken.
    pub barrier: Option<pb::OpenCut>,
    /// The volume is read-only.
    pub frozen: bool,
    /// The source volume of a snapshot; it may have been deleted.
    pub snapshot_of: Option<VolumeId>,
    /// The volume's metadata, which devices store so that MDMs restored from an older backup can recover it (layer rule
    /// L13); `None` for a writable volume at layer 0.
    pub record: Option<Box<pb::Volume>>,
}

/// Equality is total, because `pb::Volume` has no floating-point field.
impl Eq for VolumeLayers {}

impl VolumeLayers {
    /// Whether the volume's snapshot tree has only ever had its initial layer 0, as before any snapshot.
    pub const fn is_plain(&self) -> bool {
        self.record.is_none()
    }
}

impl From<&pb::Volume> for VolumeLayers {
    fn from(volume: &pb::Volume) -> Self {
        let head = LayerId(volume.head_layer_id.unwrap_or(volume.layer_id));
        let record = || Box::new(pb::Volume { mappings: Vec::new(), cut: None, ..volume.clone() });
        Self {
            head,
            barrier: volume.cut,
            frozen: volume.frozen,
            snapshot_of: (volume.snapshot_of != 0).then_some(VolumeId(volume.snapshot_of)),
            record: (head != LayerId(0) || volume.frozen).then(record),
        }
    }
}

impl TryFrom<pb::Tree> for TreeInfo {
    type Error = MalformedMessage;

    fn try_from(tree: pb::Tree) -> Result<Self, MalformedMessage> {
        Ok(Self {
            id: VtreeId(tree.id),
            pool: PoolId(tree.pool_id),
            changed: Revision(tree.changed),
            layers: Arc::new(Tree::try_from(&tree)?),
            moving: tree.moving.as_ref().map(Move::from),
        })
    }
}

impl Trees {
    /// Returns the revision at which any of the trees last changed.
    pub fn newest_change(&self) -> Revision {
        self.by_change.iter().next_back().map_or(Revision(0), |(changed, _)| *changed)
    }

    pub(super) fn insert(&mut self, tree: TreeInfo) {
        self.remove(tree.id);
        self.by_change.insert((tree.changed, tree.id));
        self.moving.set(tree.id, tree.moving.is_some());
        self.layers.insert(tree.id, Arc::clone(&tree.layers));
        self.table.insert(tree.id, Arc::new(tree));
    }

    pub(super) fn remove(&mut self, id: VtreeId) {
        let Some(tree) = self.table.get(&id) else { return };
        self.by_change.remove(&(tree.changed, id));
        self.moving.remove(&id);
        self.layers.remove(&id);
        self.table.remove(&id);
    }
}

impl Deref for Trees {
    type Target = Table<VtreeId, Arc<TreeInfo>>;

    fn deref(&self) -> &Self::Target {
        &self.table
    }
}

impl ClusterMap {
    /// Returns the layers of each snapshot tree. The target tree of a volume move has those of the source tree.
    pub fn tree_layers(&self) -> CowMap<VtreeId, Arc<Tree>> {
        let mut layers = self.trees.layers.clone();
        for (tree, moving) in self.moves() {
            layers.insert(moving.to_tree, Arc::clone(&tree.layers));
        }
        layers
    }

    /// Returns the volume moves in progress, each with its source snapshot tree.
    pub fn moves(&self) -> impl Iterator<Item = (&TreeInfo, &Move)> {
        let trees = self.trees.moving.iter().map(|id| self.trees[id].as_ref());
        trees.filter_map(|tree| Some((tree, tree.moving.as_ref()?)))
    }

    /// Returns whether a snapshot tree was emptied by deleting or moving its volumes, or by cancelling the move into
    /// it. As with [`Self::is_deleted`], absence from the cluster map is not proof.
    pub fn is_tree_deleted(&self, tree: VtreeId) -> bool {
        // Snapshot trees and volumes share one id space.
        let first = VolumeId(tree.0);
        let left = self.is_deleted(first) || self.volumes.get(&first).is_some_and(|volume| volume.vtree != tree);
        left && !self.trees.contains_key(&tree) && self.moves().all(|(_, moving)| moving.to_tree != tree)
    }
}
