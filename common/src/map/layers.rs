//! What the map says of layers: the trees, and where each volume stands in its tree. Servers act on it; the requests of
//! clients never name a head.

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
    /// Where its volumes are.
    pub pool: PoolId,
    /// The command that changed it last.
    pub changed: Revision,
    /// Its layers.
    pub layers: Arc<Tree>,
    /// Volumes that are leaving it.
    pub moving: Option<Move>,
}

/// Where a volume stands in its tree. The default is that of a volume which never had a snapshot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeLayers {
    /// The layer that it writes once its cut is over, or shows if it is frozen.
    pub head: LayerId,
    /// The cut that it is in.
    pub cut: Option<pb::OpenCut>,
    /// Nobody can write it.
    pub frozen: bool,
    /// The volume that it is a snapshot of, which may be gone.
    pub snapshot_of: Option<VolumeId>,
    /// What devices keep of it for a restore of the MDMs (L13); none if its tree has no layers.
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
            cut: volume.cut,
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
    /// The moves that are under way, each with the tree that it leaves.
    pub fn moves(&self) -> impl Iterator<Item = (&TreeInfo, &Move)> {
        self.trees.values().filter_map(|tree| Some((tree.as_ref(), tree.moving.as_ref()?)))
    }

    /// Whether commands have left a tree without volumes, by deleting or moving them or by calling off the move that was
    /// to fill it. As with [`Self::is_deleted`], it says nothing that the map merely lacks a tree.
    pub fn is_tree_deleted(&self, tree: VtreeId) -> bool {
        // Trees and volumes share their numbers.
        let first = VolumeId(tree.0);
        let left = self.is_deleted(first) || self.volumes.get(&first).is_some_and(|volume| volume.vtree != tree);
        left && !self.trees.contains_key(&tree) && self.moves().all(|(_, moving)| moving.to_tree != tree)
    }
}
