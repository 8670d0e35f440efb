//! Snapshot trees in the cluster map, and each volume's position in its tree. Only SDSs use these; client requests
//! never name a head layer.

use std::sync::Arc;

use pflex_proto::{
    ids::{LayerId, PoolId, Revision, VolumeId, VtreeId},
    layer_tree::{Move, Tree},
    pb,
    pg_config::MalformedMessage,
};

use super::ClusterMap;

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

impl ClusterMap {
    /// Returns the volume moves in progress, each with its source snapshot tree.
    pub fn moves(&self) -> impl Iterator<Item = (&TreeInfo, &Move)> {
        self.trees.values().filter_map(|tree| Some((tree.as_ref(), tree.moving.as_ref()?)))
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
