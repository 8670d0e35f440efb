//! A whole shard, and its digest.

use bytes::Bytes;
use pflex_checksum::{Checksum, ChecksumKind};

use super::blocks::BlockSize;
use crate::scheme::ShardPosition;

/// What one holder stores of a stripe, beside the header.
#[derive(Clone, Debug)]
pub struct Shard {
    /// Its place in the stripe.
    pub position: ShardPosition,
    /// Its w blocks.
    pub data: Bytes,
    /// The checksum of each block, of the stripe's kind.
    pub checksums: Vec<Checksum>,
}
pflex_checksum::equal_with_checksums!(Shard { position, data });

impl Shard {
    /// Computes the checksums of `data`.
    pub(crate) fn new(position: ShardPosition, data: Bytes, block_size: BlockSize, kind: ChecksumKind) -> Self {
        let checksums = data.chunks(block_size.bytes()).map(|block| kind.of(block)).collect();
        Self { position, data, checksums }
    }
}

/// Returns the digest of a shard whose blocks have these checksums: the CRC32C of their little-endian bytes.
pub fn shard_digest(checksums: &[Checksum]) -> u32 {
    checksums.iter().fold(0, |digest, checksum| crc32c::crc32c_append(digest, &checksum.to_le_bytes()))
}
