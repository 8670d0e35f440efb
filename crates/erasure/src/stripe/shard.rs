//! A whole shard, and its digest.

use bytes::Bytes;

use super::blocks::BlockSize;
use crate::scheme::ShardPosition;

/// What one holder stores of a stripe, beside the header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// Its place in the stripe.
    pub position: ShardPosition,
    /// Its w blocks.
    pub data: Bytes,
    /// The CRC32C of each block.
    pub checksums: Vec<u32>,
}

impl Shard {
    /// Computes the checksums of `data`.
    pub(crate) fn new(position: ShardPosition, data: Bytes, block_size: BlockSize) -> Self {
        let checksums = data.chunks(block_size.bytes()).map(crc32c::crc32c).collect();
        Self { position, data, checksums }
    }
}

/// Returns the digest of a shard whose blocks have these checksums: the CRC32C of their little-endian bytes.
pub fn shard_digest(checksums: &[u32]) -> u32 {
    checksums.iter().fold(0, |digest, checksum| crc32c::crc32c_append(digest, &checksum.to_le_bytes()))
}
