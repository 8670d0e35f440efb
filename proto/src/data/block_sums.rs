//! The checksums of consecutive blocks.

use std::ops::{Deref, DerefMut};

use pflex_checksum::Checksum;
use smallvec::SmallVec;

use crate::{
    codec::{CodecError, Reader, Wire},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
};

/// The first data protocol version whose block checksums may be of either kind. Earlier ones have only CRC32C.
pub const XXH3_SINCE: u16 = 8;

const _: () = assert!(pflex_checksum::BLOCK_BYTES == BLOCK_SIZE as usize);

/// The checksum of each 4 KiB block of a range within a chunk. Those of up to 16 KiB need no allocation.
#[derive(Clone, Debug, Default)]
pub struct BlockSums(SmallVec<[Checksum; 4]>);

impl Deref for BlockSums {
    type Target = [Checksum];

    #[inline]
    fn deref(&self) -> &[Checksum] {
        &self.0
    }
}

impl DerefMut for BlockSums {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Checksum] {
        &mut self.0
    }
}

impl FromIterator<Checksum> for BlockSums {
    fn from_iter<I: IntoIterator<Item = Checksum>>(sums: I) -> Self {
        Self(sums.into_iter().collect())
    }
}

impl From<&[Checksum]> for BlockSums {
    #[inline]
    fn from(sums: &[Checksum]) -> Self {
        Self(SmallVec::from_slice(sums))
    }
}

impl From<Vec<Checksum>> for BlockSums {
    fn from(sums: Vec<Checksum>) -> Self {
        Self(sums.into())
    }
}

impl<const N: usize> From<[Checksum; N]> for BlockSums {
    fn from(sums: [Checksum; N]) -> Self {
        sums[..].into()
    }
}

impl Wire for Checksum {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_le_bytes());
    }

    #[inline]
    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self::from_le_bytes(reader.get::<u32>()?.to_le_bytes()))
    }
}

/// Encoded as a list.
impl Wire for BlockSums {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u32).encode(out);
        self.iter().for_each(|sum| sum.encode(out));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let count = reader.get::<u32>()? as usize;
        let limit = BLOCKS_PER_CHUNK as usize;
        if count > limit {
            return Err(CodecError::TooLong { count, limit });
        }
        Ok(reader
            .take(count * size_of::<Checksum>())?
            .as_chunks()
            .0
            .iter()
            .map(|sum| Checksum::from_le_bytes(*sum))
            .collect())
    }
}
