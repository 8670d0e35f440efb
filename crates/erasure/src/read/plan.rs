//! Which ranges of which shards a read fetches.

use std::ops::Range;

use super::ReadError;
use crate::position_set::PositionSet;
use crate::scheme::{Scheme, ShardPosition};
use crate::stripe::{BlockBitmap, BlockSize, StripeHeader};

/// The fetches of one read: at most one range for each position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadPlan {
    scheme: Scheme,
    /// What the read would fetch if no position were avoided.
    needed: Vec<ShardRange>,
    fetches: Vec<ShardRange>,
}

/// Consecutive blocks of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRange {
    /// The shard.
    pub position: ShardPosition,
    /// In blocks from the start of the shard.
    pub offsets: Range<u16>,
}

impl ReadPlan {
    /// Plans a read of the `wanted` blocks for [`assemble`](super::assemble).
    pub fn new(header: &StripeHeader, wanted: BlockBitmap, avoided: PositionSet) -> Result<Self, ReadError> {
        Self::around(header.scheme(), ShardRange::of_blocks(header, wanted)?, avoided)
    }

    /// Plans a read for [`rebuild_shard`](super::rebuild_shard). Unless `position` is avoided, the shard is copied
    /// from there, as from the source of a move.
    pub fn for_shard(header: &StripeHeader, position: ShardPosition, avoided: PositionSet) -> Result<Self, ReadError> {
        Self::around(header.scheme(), vec![ShardRange::whole(header, position)?], avoided)
    }

    /// Returns the plan after a mismatch. It fetches enough from every position that is not avoided to try each choice
    /// of k (E10).
    pub fn widened(&self, avoided: PositionSet) -> Self {
        let offsets = self.needed.iter().map(|range| range.offsets.clone()).reduce(cover);
        let usable = self.scheme.positions().filter(|position| !avoided.contains(*position));
        let fetches = usable.filter_map(|position| Some(ShardRange { position, offsets: offsets.clone()? })).collect();
        Self { scheme: self.scheme, needed: self.needed.clone(), fetches }
    }

    /// The ranges to fetch, in the order of their positions.
    pub fn fetches(&self) -> &[ShardRange] {
        &self.fetches
    }

    fn around(scheme: Scheme, needed: Vec<ShardRange>, avoided: PositionSet) -> Result<Self, ReadError> {
        let missing = || needed.iter().filter(|range| avoided.contains(range.position));
        let usable = || scheme.positions().filter(|position| !avoided.contains(*position));
        if let Some(first) = missing().next()
            && usable().count() < scheme.data_shards()
        {
            return Err(ReadError::TooFewShards { position: first.position });
        }
        let decoded = missing().map(|range| range.offsets.clone()).reduce(cover);
        let fetches = usable().enumerate().filter_map(|(nth, position)| {
            let own = needed.iter().find(|range| range.position == position).map(|range| range.offsets.clone());
            let as_source = decoded.clone().filter(|_| nth < scheme.data_shards());
            Some(ShardRange { position, offsets: own.into_iter().chain(as_source).reduce(cover)? })
        });
        Ok(Self { scheme, fetches: fetches.collect(), needed })
    }
}

impl ShardRange {
    /// The range in bytes from the start of the shard.
    pub fn bytes(&self, block_size: BlockSize) -> Range<usize> {
        usize::from(self.offsets.start) * block_size.bytes()..usize::from(self.offsets.end) * block_size.bytes()
    }

    pub(super) fn whole(header: &StripeHeader, position: ShardPosition) -> Result<Self, ReadError> {
        let scheme = header.scheme();
        if position.index() >= scheme.total_shards() {
            return Err(ReadError::NoSuchPosition { scheme, position });
        }
        Ok(Self { position, offsets: 0..header.width() })
    }

    /// Returns, for each data shard that has a part of the frames of `wanted`, the smallest range that covers it.
    pub(super) fn of_blocks(header: &StripeHeader, wanted: BlockBitmap) -> Result<Vec<Self>, ReadError> {
        let size = header.block_size().bytes();
        let width = usize::from(header.width());
        let mut ranges: Vec<Self> = Vec::new();
        let mut covered = 0;
        for block in wanted.iter() {
            let stored = header.frame_of(header.rank(block).ok_or(ReadError::NoSuchBlock { block })?).stored;
            let end = stored.end.div_ceil(size);
            for in_stream in covered.max(stored.start / size)..end {
                let position = ShardPosition::new((in_stream / width) as u8);
                let offset = (in_stream % width) as u16;
                match ranges.last_mut() {
                    Some(last) if last.position == position => last.offsets.end = offset + 1,
                    _ => ranges.push(Self { position, offsets: offset..offset + 1 }),
                }
            }
            covered = end;
        }
        Ok(ranges)
    }
}

fn cover(a: Range<u16>, b: Range<u16>) -> Range<u16> {
    a.start.min(b.start)..a.end.max(b.end)
}
