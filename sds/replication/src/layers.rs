//! The parts of snapshot layers that replication needs.
//!
//! Replication orders, locks, lists and compares *chunk stacks*: all layers of one MiB, identified by the layer 0 chunk
//! (L8). A write names its target layer. Replicas may have merged layers differently, so messages about blocks refer to
//! *live* layers, as defined by the tree sent with the request, and only those are compared (L10, L11).
//!
//! **Invariant:** nothing here applies to a volume tree that has only layer 0.

use std::sync::Arc;

use pflex_base::cow_map::CowMap;
use pflex_proto::ids::{ChunkId, LayerId, VtreeId};
use pflex_proto::layer_tree::{LayerResolution, Tree, View};
use pflex_proto::sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK;

use super::{
    capacity::blocks::ReservationId,
    erasure::CodedBlocks,
    primary::window::WriteWindow,
    state::ReplicaState,
    types::{Extent, OrderedWrite, WriteKind},
};

/// The snapshot layer trees that have layers above 0, from the current cluster map.
pub type Trees = CowMap<VtreeId, Arc<Tree>>;

/// A volume's writable layer and its view of lower layers, passed in with each request. The default describes a volume
/// without layers and allocates nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Head {
    /// The snapshot layer that the volume's writes go to.
    pub layer: LayerId,
    /// The snapshot layers that the volume reads through; `None` if there is only layer 0.
    pub view: Option<Arc<View>>,
    /// The space reservation that all replicas hold for this write's blocks (layer rule L14).
    pub(super) reservation: Option<ReservationId>,
}

impl Head {
    /// Describes a volume with snapshot layers: it writes `layer` and reads through `view`.
    pub const fn layered(layer: LayerId, view: Arc<View>) -> Self {
        Self { layer, view: Some(view), reservation: None }
    }

    /// Returns whether the layer is above 0, where blocks use individually reserved slots in shared units.
    pub(super) const fn is_upper_layer(&self) -> bool {
        self.layer.0 != 0
    }
}

/// What consecutive blocks hold in one snapshot layer: data, zeros, nothing, references to a stripe, or a loss.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RunContent<D> {
    /// The snapshot layer stores these bytes for the run of blocks.
    Data(D),
    /// The snapshot layer marks the blocks as zeros, which hides the data of lower layers.
    Zeros,
    /// The blocks are absent from this layer, so lower layers show through.
    Absent,
    /// These blocks are in a stripe. The run is their span, whose other blocks it does not change.
    Coded(Arc<CodedBlocks>),
    /// The sender cannot read these blocks. The data is their placeholders, which only a resync may send (S13).
    Lost(D),
}

impl<D> RunContent<D> {
    /// Returns the bytes of a run of blocks, unless the blocks are zeros, absent from their snapshot layer, or coded.
    pub const fn data(&self) -> Option<&D> {
        match self {
            Self::Data(data) | Self::Lost(data) => Some(data),
            Self::Zeros | Self::Absent | Self::Coded(_) => None,
        }
    }
}

/// A snapshot layer that is live (still in use and not merged into another), with the tree that says so. The default is
/// layer 0 of a chunk without other layers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LiveLayer {
    /// The id of a snapshot layer that is still in use and has not been merged into another.
    pub layer: LayerId,
    /// The snapshot layer tree in which the layer is live (not merged away); `None` if there is only layer 0.
    pub tree: Option<Arc<Tree>>,
}

/// A block of a chunk in one snapshot layer that is still in use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LayerBlock {
    /// The snapshot layer that holds the block.
    pub layer: LayerId,
    /// The block number within the chunk.
    pub block: u16,
}

impl LayerBlock {
    /// Returns the address of block `block` in a chunk's base snapshot layer (layer 0).
    pub const fn in_base_layer(block: u16) -> Self {
        Self { layer: LayerId(0), block }
    }
}

/// Summary of the in-flight writes to one chunk, over all its snapshot layers.
#[derive(Clone, Copy, Debug)]
pub(super) struct StackWrites {
    pub(super) writes: u32,
    /// The snapshot layer that all in-flight writes to the chunk target; `None` if they target several.
    layer: Option<LayerId>,
    /// The total blocks of the chunk's in-flight writes; overlapping blocks count once per write.
    blocks: u32,
}

impl StackWrites {
    pub(super) const fn new(layer: LayerId) -> Self {
        Self { writes: 0, layer: Some(layer), blocks: 0 }
    }

    pub(super) fn add<D>(&mut self, write: &OrderedWrite<D>) {
        self.writes += 1;
        self.blocks += blocks(write.extent);
        self.layer = self.layer.filter(|layer| *layer == write.layer);
    }

    pub(super) fn remove<D>(&mut self, write: &OrderedWrite<D>) {
        self.writes -= 1;
        self.blocks -= blocks(write.extent);
    }
}

impl<D> WriteWindow<D> {
    /// Returns whether ordering this write could make in-sync replicas differ by more than `limit` blocks (1 MiB) of
    /// the chunk stack (layer rule L9). Writes to a single layer never can.
    pub(super) fn would_diverge(&self, stack: ChunkId, layer: LayerId, extent: Extent, limit: u32) -> bool {
        self.stack_writes(stack)
            .is_some_and(|there| there.layer != Some(layer) && there.blocks + blocks(extent) > limit)
    }
}

/// Maximum blocks by which replicas of a chunk stack may differ: what fits one message and one journal record (layer
/// rule L9).
pub(super) const MAX_DIVERGENCE: u32 = BLOCKS_PER_CHUNK;

/// Returns the number of blocks that `extent` touches.
pub(super) const fn blocks(extent: Extent) -> u32 {
    extent.whole_blocks().length / pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE
}

impl<D: Clone> ReplicaState<D> {
    /// Returns the snapshot layer tree by which replicas compare this chunk stack; `None` if it has only layer 0.
    pub(super) fn tree_of(&self, stack: ChunkId) -> Option<Arc<Tree>> {
        self.trees.get(&stack.vtree).cloned()
    }

    /// Returns the view for a zeroing write, so that zero markers are stored only over data. Returns `None` for other
    /// writes, for layer 0, and if the layer is not live in the local tree; markers are then always stored.
    pub(super) fn view_for_zeroing(&self, write: &OrderedWrite<D>) -> Option<Arc<View>> {
        if write.layer == LayerId(0) || !matches!(write.kind, WriteKind::Zeroes) {
            return None;
        }
        let tree = self.trees.get(&write.chunk.vtree)?;
        (tree.resolve(write.layer) == LayerResolution::Live(write.layer)).then(|| Arc::new(tree.view(write.layer)))
    }
}
