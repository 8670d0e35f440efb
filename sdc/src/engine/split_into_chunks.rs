//! Splits byte ranges of a volume into parts of one chunk each.

use pflex_proto::ids::{ChunkId, LayerId, PgId, PoolId, VtreeId};
use pflex_proto::sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE, locate, pg_of};

use crate::block::ByteRange;

/// The parameters that map a volume's chunks to placement groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The storage pool whose placement groups hold the volume's chunks.
    pub pool: PoolId,
    /// The number of placement groups in the pool: a power of two.
    pub pg_count: u32,
    /// The snapshot tree whose chunks the volume shares.
    pub vtree: VtreeId,
    /// The layer (one level of the snapshot tree) that the volume's IO requests address.
    pub layer: LayerId,
}

/// The piece of a volume IO request that lies within one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The placement group that stores the chunk which this part of the IO request lies in.
    pub pg: PgId,
    /// The chunk that this part of the request lies in.
    pub chunk: ChunkId,
    /// The offset within the chunk at which this part of the IO request starts.
    pub offset: u32,
    /// The length in bytes of the IO request's part within one chunk; at least 1.
    pub length: u32,
}

impl Part {
    /// Returns the part's bytes within the volume.
    pub const fn range(self) -> ByteRange {
        ByteRange::new(self.chunk.index.0 * CHUNK_SIZE as u64 + self.offset as u64, self.length as u64)
    }
}

impl Layout {
    /// The placement group of a chunk.
    pub const fn pg_for(self, chunk: ChunkId) -> PgId {
        PgId { pool: self.pool, index: pg_of(self.vtree, chunk.index, self.pg_count) }
    }

    /// Splits a byte range into parts of one chunk each, in order.
    pub fn parts(self, range: ByteRange) -> impl ExactSizeIterator<Item = Part> + Clone {
        let first = range.offset.0 / u64::from(CHUNK_SIZE);
        let beyond = range.end().0.div_ceil(u64::from(CHUNK_SIZE)).max(first);
        (0..(beyond - first) as usize).map(move |nth| {
            let chunk_start = (first + nth as u64) * u64::from(CHUNK_SIZE);
            let start = range.offset.0.max(chunk_start);
            let end = range.end().0.min(chunk_start + u64::from(CHUNK_SIZE));
            let (index, offset) = locate(start.into());
            let chunk = ChunkId { vtree: self.vtree, layer: self.layer, index };
            Part { pg: self.pg_for(chunk), chunk, offset, length: (end - start) as u32 }
        })
    }
}

/// Splits a range into up to three pieces: unaligned head, whole blocks, unaligned tail. Zeroing whole blocks punches
/// holes, whereas a piece with an unaligned edge would be written entirely as data.
pub fn split_at_block_boundaries(range: ByteRange) -> impl Iterator<Item = ByteRange> {
    let start = range.offset.0;
    let end = range.end().0;
    let middle = whole_blocks(range).unwrap_or(ByteRange::new(end, 0));
    [(start, middle.offset.0), (middle.offset.0, middle.end().0), (middle.end().0, end)]
        .into_iter()
        .filter(|(from, to)| from < to)
        .map(|(from, to)| ByteRange::new(from, to - from))
}

/// Returns the whole blocks inside a range, which are all that a TRIM discards, or `None` if there are none.
pub fn whole_blocks(range: ByteRange) -> Option<ByteRange> {
    let block = u64::from(BLOCK_SIZE);
    let start = range.offset.0.next_multiple_of(block);
    let end = range.end().0 / block * block;
    (start < end).then(|| ByteRange::new(start, end - start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LAYOUT: Layout = Layout { pool: PoolId(1), pg_count: 64, vtree: VtreeId(7), layer: LayerId(0) };

    #[test]
    fn a_range_inside_a_chunk_is_one_part() {
        let parts: Vec<_> = LAYOUT.parts(ByteRange::new((5 << 20) + 100, 4096)).collect();
        assert_eq!(parts.len(), 1);
        assert_eq!((parts[0].chunk.index.0, parts[0].offset, parts[0].length), (5, 100, 4096));
    }

    #[test]
    fn trim_keeps_partial_blocks() {
        assert_eq!(whole_blocks(ByteRange::new(1, 4096)), None);
        assert_eq!(whole_blocks(ByteRange::new(1, 8191)), Some(ByteRange::new(4096, 4096)));
        assert_eq!(whole_blocks(ByteRange::new(4096, 4095)), None);
        assert_eq!(whole_blocks(ByteRange::new(0, 9000)), Some(ByteRange::new(0, 8192)));
    }

    #[test]
    fn zero_ranges_are_split_at_block_boundaries() {
        let split = |offset, length| -> Vec<_> {
            split_at_block_boundaries(ByteRange::new(offset, length))
                .map(|piece| (piece.offset.0, piece.length.0))
                .collect()
        };
        assert_eq!(split(0, 8192), [(0, 8192)]);
        assert_eq!(split(100, 8192), [(100, 3996), (4096, 4096), (8192, 100)]);
        assert_eq!(split(4096, 5000), [(4096, 4096), (8192, 904)]);
        assert_eq!(split(100, 200), [(100, 200)]);
        assert_eq!(split(4000, 200), [(4000, 200)], "no whole block");
    }

    proptest! {
        #![proptest_config(pflex_proto::test_seed::proptest_config())]

        #[test]
        fn parts_cover_the_range_once_and_in_order(offset in 0u64..1 << 40, length in 1u64..40 << 20) {
            let mut at = offset;
            for part in LAYOUT.parts(ByteRange::new(offset, length)) {
                prop_assert_eq!(part.chunk.index.0 * u64::from(CHUNK_SIZE) + u64::from(part.offset), at);
                prop_assert!(part.length > 0 && part.offset + part.length <= CHUNK_SIZE);
                at += u64::from(part.length);
            }
            prop_assert_eq!(at, offset + length);
        }
    }
}
