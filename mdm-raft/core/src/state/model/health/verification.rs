//! What is known about the equality of replicas.

use pflex_erasure::BlockBitmap;
use pflex_proto::{
    ids::{ChunkIndex, DeviceId, PgId, VtreeId},
    pb::DifferingRange,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE},
};

/// Whether a PG's replicas have been compared by content. Releases before 0.7.0 could leave them different.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PgVerification {
    /// Every chunk whose replicas were found to differ has a [`Difference`].
    pub is_done: bool,
    /// Rises with each [`Self::restart`].
    pub round: u32,
}

impl PgVerification {
    /// Voids the finished comparison, or the one in progress.
    pub const fn restart(&mut self) {
        self.is_done = false;
        self.round = self.round.wrapping_add(1);
    }
}

/// A chunk whose replicas differ although their checksums are valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Difference {
    /// The tree of volumes and snapshots that share the chunk.
    pub vtree: VtreeId,
    /// The chunk's position in those volumes.
    pub index: ChunkIndex,
    /// Follows PG splits.
    pub pg: PgId,
    /// The blocks that differ in any layer; empty if only the versions do.
    pub blocks: BlockBitmap,
    /// The device whose replica an operator has chosen to overwrite the others.
    pub keep: Option<DeviceId>,
}

impl Difference {
    /// Returns the chunk's offset in its volumes.
    pub const fn offset(&self) -> u64 {
        self.index.0.saturating_mul(CHUNK_SIZE as u64)
    }

    /// Returns the runs of differing blocks, or the whole chunk if none is known.
    pub fn ranges(&self) -> Vec<DifferingRange> {
        let blocks: Vec<u64> = self.blocks.iter().map(u64::from).collect();
        if blocks.is_empty() {
            return vec![DifferingRange { offset_bytes: self.offset(), length_bytes: CHUNK_SIZE.into() }];
        }
        let range = |run: &[u64]| DifferingRange {
            offset_bytes: self.offset() + run[0] * u64::from(BLOCK_SIZE),
            length_bytes: run.len() as u64 * u64::from(BLOCK_SIZE),
        };
        blocks.chunk_by(|block, next| block + 1 == *next).map(range).collect()
    }
}
