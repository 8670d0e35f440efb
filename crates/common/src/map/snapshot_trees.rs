//! Snapshot trees in the cluster map, and each volume's position in its tree. Only SDSs use these; client requests
//! never name a head layer.

use std::sync::Arc;

use pflex_proto::{
    ids::{LayerId, PoolId, Revision, VolumeId, VtreeId},
    pb,
    pg::MalformedMessage,
    tree::{Move, Tree},
};

use super::ClusterMap;

/// A tree that has, or had, more than one layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeInfo {
    /// Its id.
    pub id: VtreeId,
    /// The pool that holds the tree's volumes.
    pub pool: PoolId,
    /// The revision of the last change.
    pub changed: Revision,
    /// Its layers.
    pub layers: Arc<Tree>,
    /// The move of volumes out of this tree, if one is in progress.
    pub moving: Option<Move>,
}

/// A volume's position in its tree. The default describes a volume that never had a snapshot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeLayers {
    /// The layer written once any open snapshot barrier ends; for a frozen volume, the layer that it exposes.
    pub head: LayerId,
    /// The open snapshot barrier that includes the volume, if any.
    pub barrier: Option<pb::OpenCut>,
    /// The volume is read-only.
    pub frozen: bool,
    /// The source volume of a snapshot; it may have been deleted.
    pub snapshot_of: Option<VolumeId>,
    /// The record that devices keep for an MDM restore (L13); `None` for a writable volume at layer 0.
    pub record: Option<Box<pb::Volume>>,
}

/// `pb::Volume` has no floating-point field.
impl Eq for VolumeLayers {}

impl VolumeLayers {
    /// Whether layer 0 is all that its tree has ever had.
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
    /// Returns the moves in progress, each with its source tree.
    pub fn moves(&self) -> impl Iterator<Item = (&TreeInfo, &Move)> {
        self.trees.values().filter_map(|tree| Some((tree.as_ref(), tree.moving.as_ref()?)))
    }

    /// Returns whether a tree was emptied by deleting or moving its volumes, or by cancelling the move into it. As with
    /// [`Self::is_deleted`], absence from the map is not proof.
    pub fn is_tree_deleted(&self, tree: VtreeId) -> bool {
        // Trees and volumes share one id space.
        let first = VolumeId(tree.0);
        let left = self.is_deleted(first) || self.volumes.get(&first).is_some_and(|volume| volume.vtree != tree);
        left && !self.trees.contains_key(&tree) && self.moves().all(|(_, moving)| moving.to_tree != tree)
    }
}
