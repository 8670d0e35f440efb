//! Usage accounting for chunks that have only layer 0, from their summaries and without their rows.
//!
//! Every volume sees all of such a chunk or none of it, unless a shrink boundary cuts it. So the chunks between two
//! boundaries can be summed up first, and charged to the volumes once.

use pflex_proto::{
    ids::{ChunkIndex, LayerId},
    layer_tree::{LayerResolution, Tree},
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::queries::VolumeAccumulator;
use crate::ChunkSummary;

/// The sum of some plain chunks of one tree that have not been charged to its volumes yet.
#[derive(Debug, Default)]
pub struct PlainChunks {
    /// One of the summed chunks, and the number of shrink boundaries before each of them.
    index: ChunkIndex,
    boundaries_before: usize,
    blocks: u64,
    allocated_blocks: u64,
    /// The blocks of the chunks charged so far that no writable volume sees.
    snapshot_blocks: u64,
}

impl PlainChunks {
    /// Adds a chunk like [`ChunkStack::add_usage`](super::queries::ChunkStack::add_usage). Returns `false`,
    /// having added nothing, if the chunk's row is needed.
    pub fn add(&mut self, chunk: &ChunkSummary, tree: &Tree, accumulators: &mut [VolumeAccumulator]) -> bool {
        let start = chunk.id.index.0.saturating_mul(CHUNK_SIZE.into());
        let offsets = || tree.boundaries.iter().map(|boundary| boundary.from.0);
        let is_cut = offsets().any(|offset| offset > start && offset - start < CHUNK_SIZE.into());
        if !chunk.is_plain() || is_cut || (chunk.has_unit() && chunk.blocks() == 0) {
            return false;
        }
        let boundaries_before = offsets().filter(|offset| *offset <= start).count();
        if boundaries_before != self.boundaries_before {
            self.charge(tree, accumulators);
        }
        self.index = chunk.id.index;
        self.boundaries_before = boundaries_before;
        self.blocks += chunk.blocks();
        self.allocated_blocks += chunk.allocated_blocks();
        true
    }

    /// Charges the remaining chunks. Returns the number of blocks in all chunks that no writable volume sees.
    pub fn finish(mut self, tree: &Tree, accumulators: &mut [VolumeAccumulator]) -> u64 {
        self.charge(tree, accumulators);
        self.snapshot_blocks
    }

    fn charge(&mut self, tree: &Tree, accumulators: &mut [VolumeAccumulator]) {
        let blocks = std::mem::take(&mut self.blocks);
        let allocated = std::mem::take(&mut self.allocated_blocks);
        let mut first = None;
        let mut is_in_use = false;
        for (at, volume) in accumulators.iter_mut().enumerate() {
            if volume.view.blocks(LayerId(0), self.index) > 0 {
                volume.blocks += blocks;
                volume.space.standalone_blocks += allocated;
                is_in_use |= !volume.frozen;
                first.get_or_insert(at);
            }
            if let LayerResolution::Live(base) = tree.resolve(LayerId(0)) {
                let is_hidden_by_merge =
                    volume.deletion.merged.as_ref().is_some_and(|(layers, view)| {
                        layers.contains(&base) && view.blocks(LayerId(0), self.index) == 0
                    });
                if volume.deletion.dropped == Some(base) || is_hidden_by_merge {
                    volume.space.reclaimable_blocks += allocated;
                }
            }
        }
        if let Some(owner) = accumulators.get_mut(first.unwrap_or(0)) {
            owner.space.allocated_blocks += allocated;
        }
        if !is_in_use {
            self.snapshot_blocks += blocks;
        }
    }
}
