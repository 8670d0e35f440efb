//! The placeholder that a replica stores for a block that no replica can read (safety rule S13).
//!
//! A placeholder has the checksum of the lost data, and bytes that do not match it. On disk it is thus a damaged block
//! like any other: reads fail, a write replaces it, and a repair restores it if the data turns up again. Blocks in
//! memory are not verified, so reads look for the placeholder's prefix among them.
//!
//! **Invariant:** a block that matches its checksum is never a placeholder, whatever a volume contains.

use pflex_checksum::Checksum;
use pflex_proto::{ids::ChunkId, sizes_and_chunk_to_pg::BLOCK_SIZE};

use super::{chunk::BlockSource, error::ReadError, types::BlockRange};

const PREFIX: &[u8; 16] = b"pflex lost block";

/// Returns the bytes that stand for a lost block with this checksum.
pub fn placeholder(checksum: Checksum) -> Vec<u8> {
    let mut block = PREFIX.to_vec();
    block.resize(BLOCK_SIZE as usize, 0);
    while checksum.matches(&block) {
        block[PREFIX.len()] += 1;
    }
    block
}

/// Returns whether `block` stands for a lost block with this checksum.
pub fn is_placeholder(block: &[u8], checksum: Checksum) -> bool {
    block.starts_with(PREFIX) && !checksum.matches(block)
}

/// Fails a read of `range` if one of its blocks in memory is a placeholder.
pub(super) fn check(chunk: ChunkId, range: BlockRange, sources: &[BlockSource]) -> Result<(), ReadError> {
    for (block, source) in range.blocks().zip(sources) {
        if let BlockSource::Memory { data, checksum } = source
            && is_placeholder(data, *checksum)
        {
            return Err(ReadError::Corrupt { chunk, block, expected: *checksum });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pflex_checksum::ChecksumKind;

    use super::*;

    /// A volume may hold the image of a device.
    #[test]
    fn data_that_looks_like_a_placeholder_is_none_and_can_be_lost_itself() {
        let data = placeholder(Checksum::default());
        for kind in [ChecksumKind::Crc32c, ChecksumKind::Xxh3] {
            let checksum = kind.of(&data);
            assert!(!is_placeholder(&data, checksum));
            assert!(is_placeholder(&placeholder(checksum), checksum));
        }
    }
}
