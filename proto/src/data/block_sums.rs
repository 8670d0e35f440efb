//! The checksums of consecutive blocks.

use std::ops::Deref;

use smallvec::SmallVec;

use crate::{
    codec::{CodecError, Reader, Wire},
    sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK,
};

/// The CRC32C of each 4 KiB block of a range within a chunk. Those of up to 16 KiB need no allocation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BlockSums(SmallVec<[u32; 4]>);

impl Deref for BlockSums {
    type Target = [u32];

    #[inline]
    fn deref(&self) -> &[u32] {
        &self.0
    }
}

impl FromIterator<u32> for BlockSums {
    fn from_iter<I: IntoIterator<Item = u32>>(sums: I) -> Self {
        Self(sums.into_iter().collect())
    }
}

impl From<&[u32]> for BlockSums {
    #[inline]
    fn from(sums: &[u32]) -> Self {
        Self(SmallVec::from_slice(sums))
    }
}

impl From<Vec<u32>> for BlockSums {
    fn from(sums: Vec<u32>) -> Self {
        Self(sums.into())
    }
}

impl<const N: usize> From<[u32; N]> for BlockSums {
    fn from(sums: [u32; N]) -> Self {
        sums[..].into()
    }
}

/// Encoded as a list.
impl Wire for BlockSums {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u32).encode(out);
        self.iter().for_each(|sum| sum.encode(out));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (count, limit) = (reader.get::<u32>()? as usize, BLOCKS_PER_CHUNK as usize);
        if count > limit {
            return Err(CodecError::TooLong { count, limit });
        }
        Ok(reader.take(count * size_of::<u32>())?.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)).collect())
    }
}
