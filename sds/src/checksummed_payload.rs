//! Data that passes through the data thread together with its checksums, so that no block is checksummed twice.

use bytes::Bytes;
use pflex_checksum::{Checksum, ChecksumKind, first_damaged};
use pflex_proto::{data::BlockSums, sizes_and_chunk_to_pg::BLOCK_SIZE};

use crate::store::lost_block;

/// Data of a chunk and, if it is whole blocks, the checksum of each 4 KiB block.
#[derive(Clone, Debug)]
pub struct Payload {
    /// The chunk data that the block checksums cover.
    pub data: Bytes,
    /// One checksum per block; empty if the data is not block-aligned.
    pub checksums: BlockSums,
}
pflex_checksum::equal_with_checksums!(Payload { data });

impl Payload {
    /// Creates a payload from data and its already verified block checksums.
    pub fn verified(data: Bytes, checksums: impl Into<BlockSums>) -> Self {
        Self { data, checksums: checksums.into() }
    }

    /// Creates a payload from chunk data, and computes its checksums if the data is whole blocks.
    pub fn new(kind: ChecksumKind, data: Bytes) -> Self {
        let is_whole = data.len().is_multiple_of(BLOCK_SIZE as usize);
        let checksums = if is_whole { kind.of_blocks(&data) } else { BlockSums::default() };
        Self { data, checksums }
    }

    /// Like [`Self::new`], with the kind of checksum that any device may store.
    #[cfg(test)]
    pub(crate) fn computed(data: Bytes) -> Self {
        Self::new(ChecksumKind::Crc32c, data)
    }

    /// Creates the placeholders of lost blocks with these checksums.
    pub fn placeholders(checksums: &[Checksum]) -> Self {
        let data: Vec<u8> = checksums.iter().copied().flat_map(lost_block::placeholder).collect();
        Self::verified(data.into(), checksums)
    }

    /// Returns whether every block is a placeholder, so that none can be read as data.
    pub fn is_placeholders(&self) -> bool {
        let mut blocks = self.data.chunks(BLOCK_SIZE as usize).zip(self.checksums.iter());
        self.data.len() == self.checksums.len() * BLOCK_SIZE as usize
            && blocks.all(|(block, checksum)| lost_block::is_placeholder(block, *checksum))
    }

    /// Returns whether the checksums, if there are any, match the data.
    pub fn checksums_match(&self) -> bool {
        self.checksums.is_empty()
            || (self.data.len() == self.checksums.len() * BLOCK_SIZE as usize
                && first_damaged(&self.checksums, &self.data).is_none())
    }

    /// Like [`Self::checksums_match`], and converts the checksums to `kind` in the same pass.
    #[must_use]
    pub fn verify_as(&mut self, kind: ChecksumKind) -> bool {
        self.checksums.is_empty() || kind.convert_blocks(&mut self.checksums, &self.data)
    }
}

/// Returns whether the bytes of a 4 KiB block are all zeros.
pub(crate) fn is_zero_block(block: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    block == ZEROS
}
