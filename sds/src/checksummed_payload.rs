//! Data that passes through the data thread together with its checksums, so that no block is checksummed twice.

use bytes::Bytes;
use pflex_proto::{data::BlockSums, sizes_and_chunk_to_pg::BLOCK_SIZE};

/// Data of a chunk and, if it is whole blocks, the CRC32C of each 4 KiB block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Payload {
    /// The chunk data that the block checksums cover.
    pub data: Bytes,
    /// One checksum per block; empty if the data is not block-aligned.
    pub checksums: BlockSums,
}

impl Payload {
    /// Creates a payload from data and its already verified block checksums.
    pub fn verified(data: Bytes, checksums: impl Into<BlockSums>) -> Self {
        Self { data, checksums: checksums.into() }
    }

    /// Creates a payload from chunk data, and computes its checksums if the data is whole blocks.
    pub fn computed(data: Bytes) -> Self {
        let whole = data.len().is_multiple_of(BLOCK_SIZE as usize);
        let blocks =
            if whole { data.chunks_exact(BLOCK_SIZE as usize).map(crc32c::crc32c).collect() } else { [].into() };
        Self { data, checksums: blocks }
    }

    /// Returns whether the checksums, if there are any, match the data.
    pub fn checksums_match(&self) -> bool {
        self.checksums.is_empty()
            || (self.data.len() == self.checksums.len() * BLOCK_SIZE as usize
                && self
                    .data
                    .chunks_exact(BLOCK_SIZE as usize)
                    .zip(self.checksums.iter())
                    .all(|(b, c)| crc32c::crc32c(b) == *c))
    }
}
