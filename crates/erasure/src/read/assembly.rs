//! Turns the holders' answers into blocks or a shard. Nothing is returned that does not match the replica's checksums
//! or the header's digest (E10).

use bytes::Bytes;
use pflex_checksum::Checksum;

use super::ReadError;
use super::plan::ShardRange;
use crate::position_set::PositionSet;
use crate::scheme::ShardPosition;
use crate::stripe::{BlockBitmap, Shard, Stream, StripeHeader, shard_digest};

/// A holder's answer: consecutive blocks of its shard. No field is trusted. Where two of one position have the range
/// that is needed, the later one in the list is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// The shard.
    pub position: ShardPosition,
    /// Of the first block, in blocks from the start of the shard.
    pub offset: u16,
    /// The blocks.
    pub data: Bytes,
}

/// A result that passed its check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified<T> {
    /// The blocks, or the shard.
    pub value: T,
    /// The fewest positions that had to be left out. Their shards should be rebuilt.
    pub bad: PositionSet,
}

/// Returns the `wanted` blocks in ascending order, without gaps. `checksums` has the replica's for each, in that order.
/// Consecutive uncompressed blocks of one fragment are not copied.
///
/// [`ReadError::TooFewShards`] means that more answers are needed.
pub fn assemble(
    header: &StripeHeader,
    wanted: BlockBitmap,
    checksums: &[Checksum],
    fragments: &[Fragment],
) -> Result<Verified<Bytes>, ReadError> {
    if checksums.len() != wanted.len() {
        return Err(ReadError::WrongChecksumCount { blocks: wanted.len(), checksums: checksums.len() });
    }
    let needed = ShardRange::of_blocks(header, wanted)?;
    search(header, fragments, |sources| {
        let mut stream = Stream::default();
        for range in &needed {
            let start = range.position.index() * header.shard_len() + range.bytes(header.block_size()).start;
            stream.push(start, sources.read(range)?);
        }
        stream.unpack(header, wanted, checksums).map_err(|block| ReadError::BlockMismatch { block })
    })
}

/// Returns the shard at `position`, from a fragment that is all of it, or else from k other whole shards.
pub fn rebuild_shard(
    header: &StripeHeader,
    position: ShardPosition,
    fragments: &[Fragment],
) -> Result<Verified<Shard>, ReadError> {
    let whole = ShardRange::whole(header, position)?;
    search(header, fragments, |sources| {
        let shard = Shard::new(position, sources.read(&whole)?, header.block_size(), header.checksum_kind());
        let matches = header.digest(position) == Some(shard_digest(&shard.checksums));
        if matches { Ok(shard) } else { Err(ReadError::DigestMismatch { position }) }
    })
}

/// Makes an attempt with all fragments, and after a mismatch one without each set of up to m positions. That includes
/// every choice of k, and is at most 56 attempts.
fn search<T>(
    header: &StripeHeader,
    fragments: &[Fragment],
    attempt: impl Fn(&Sources<'_>) -> Result<T, ReadError>,
) -> Result<Verified<T>, ReadError> {
    let without = |bad| attempt(&Sources { header, fragments, left_out: bad }).map(|value| Verified { value, bad });
    without(PositionSet::EMPTY).or_else(|error| {
        if matches!(error, ReadError::TooFewShards { .. }) {
            return Err(error);
        }
        let answered: PositionSet = fragments.iter().map(|fragment| fragment.position).collect();
        answered.subsets(header.scheme().parity_shards()).find_map(|bad| without(bad).ok()).ok_or(error)
    })
}

/// The fragments that one attempt may use.
struct Sources<'a> {
    header: &'a StripeHeader,
    fragments: &'a [Fragment],
    left_out: PositionSet,
}

impl Sources<'_> {
    /// Reads the range at once if that is possible. Shards with bad sectors come in pieces, so that each block may need
    /// other positions.
    fn read(&self, range: &ShardRange) -> Result<Bytes, ReadError> {
        self.read_whole(range).or_else(|_| {
            let block = |offset| self.read_whole(&ShardRange { position: range.position, offsets: offset..offset + 1 });
            Ok(range.offsets.clone().map(block).collect::<Result<Vec<_>, _>>()?.concat().into())
        })
    }

    /// Returns the range as it was fetched, or else decodes it from the k lowest positions that have its offsets.
    fn read_whole(&self, range: &ShardRange) -> Result<Bytes, ReadError> {
        if let Some(fetched) = self.fetched(range) {
            return Ok(fetched);
        }
        let scheme = self.header.scheme();
        let position = range.position;
        let at = |position| Some((position, self.fetched(&ShardRange { position, offsets: range.offsets.clone() })?));
        let available: Vec<_> = scheme.positions().filter_map(at).take(scheme.data_shards()).collect();
        if available.len() < scheme.data_shards() {
            return Err(ReadError::TooFewShards { position });
        }
        let mut decoded = vec![0; range.bytes(self.header.block_size()).len()];
        scheme.reconstruct(&available, &mut [(position, &mut decoded)]).expect("k other shards have the same range");
        Ok(decoded.into())
    }

    fn fetched(&self, range: &ShardRange) -> Option<Bytes> {
        if self.left_out.contains(range.position) {
            return None;
        }
        let block_size = self.header.block_size();
        let bytes = range.bytes(block_size);
        self.fragments.iter().rev().filter(|fragment| fragment.position == range.position).find_map(|fragment| {
            let start = bytes.start.checked_sub(usize::from(fragment.offset) * block_size.bytes())?;
            let end = start + bytes.len();
            (end <= fragment.data.len()).then(|| fragment.data.slice(start..end))
        })
    }
}
