//! Encoding, reconstruction and verification. Each checks all its arguments before it writes anything.

use std::array;

use crate::format::coefficients;
use crate::kernel::{Kernel, Row};
use crate::scheme::{Scheme, ShardPosition};

const DATA_POSITIONS: [usize; Scheme::MAX_DATA_SHARDS] = [0, 1, 2, 3, 4, 5, 6, 7];
/// Verification computes this many bytes of parity at a time, on the stack and within the first-level cache.
const VERIFY_STEP: usize = 2048;

/// Why shards could not be coded, or failed verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum CodecError {
    #[error("{data} data and {parity} parity shards do not fit the scheme {scheme}")]
    WrongShardCount { scheme: Scheme, data: usize, parity: usize },
    #[error("the scheme {scheme} has no shard {position}")]
    NoSuchPosition { scheme: Scheme, position: ShardPosition },
    #[error("shard {position} is given twice")]
    DuplicatePosition { position: ShardPosition },
    #[error("shard {position} has {length} bytes, but the first has {expected}")]
    UnequalLength { position: ShardPosition, length: usize, expected: usize },
    #[error("the scheme {scheme} needs {} shards to reconstruct another, but has {available}", scheme.data_shards())]
    TooFewShards { scheme: Scheme, available: usize },
    #[error("parity shard {position} does not match the data at byte {offset}")]
    ParityMismatch { position: ShardPosition, offset: usize },
}

impl Scheme {
    /// Overwrites the m buffers of `parity` with the parity of the k shards of `data`, which it reads once.
    pub fn encode(self, data: &[impl AsRef<[u8]>], parity: &mut [impl AsMut<[u8]>]) -> Result<(), CodecError> {
        self.check_stripe(data, parity.iter_mut().map(|shard| shard.as_mut().len()))?;
        let k = self.data_shards();
        let inputs: [&[u8]; Self::MAX_DATA_SHARDS] = array::from_fn(|i| data.get(i).map_or(&[][..], AsRef::as_ref));
        compute(&DATA_POSITIONS[..k], &inputs[..k], self.parity_positions().zip(parity.iter_mut().map(AsMut::as_mut)));
        Ok(())
    }

    /// Overwrites the buffers of `missing` with those shards, data or parity, computed from k of the `available` ones.
    ///
    /// All buffers cover the same byte range of their shards, and may come in any order. Of more than k available
    /// shards, those at the lowest positions are read: without Q, one shard is a plain XOR. A corrupt source gives a
    /// corrupt result and no error.
    pub fn reconstruct(
        self,
        available: &[(ShardPosition, impl AsRef<[u8]>)],
        missing: &mut [(ShardPosition, impl AsMut<[u8]>)],
    ) -> Result<(), CodecError> {
        let read = available.iter().map(|(position, shard)| (*position, shard.as_ref().len()));
        let written = missing.iter_mut().map(|(position, shard)| (*position, shard.as_mut().len()));
        self.check_shards(read.chain(written))?;
        let k = self.data_shards();
        if available.len() < k {
            return Err(CodecError::TooFewShards { scheme: self, available: available.len() });
        }
        let mut sources = [0; Self::MAX_DATA_SHARDS];
        let mut inputs = [&[][..]; Self::MAX_DATA_SHARDS];
        let ascending = self.positions().filter_map(|next| available.iter().find(|(position, _)| *position == next));
        for (i, (position, shard)) in ascending.take(k).enumerate() {
            sources[i] = position.index();
            inputs[i] = shard.as_ref();
        }
        compute(&sources[..k], &inputs[..k], missing.iter_mut().map(|(position, shard)| (*position, shard.as_mut())));
        Ok(())
    }

    /// Checks that `parity` is the parity of `data`. [`CodecError::ParityMismatch`] has the lowest offset at which it
    /// is not; the fault may be in any shard.
    pub fn verify(self, data: &[impl AsRef<[u8]>], parity: &[impl AsRef<[u8]>]) -> Result<(), CodecError> {
        let length = self.check_stripe(data, parity.iter().map(|shard| shard.as_ref().len()))?;
        let mut scratch = [[0; VERIFY_STEP]; Self::MAX_PARITY_SHARDS];
        for start in (0..length).step_by(VERIFY_STEP) {
            let end = length.min(start + VERIFY_STEP);
            let inputs: [&[u8]; Self::MAX_DATA_SHARDS] =
                array::from_fn(|i| data.get(i).map_or(&[][..], |shard| &shard.as_ref()[start..end]));
            let mut computed = scratch.each_mut().map(|buffer| &mut buffer[..end - start]);
            self.encode(&inputs[..data.len()], &mut computed[..parity.len()])?;
            let shards = self.parity_positions().zip(parity).zip(computed);
            let differences = shards.filter_map(|((position, stored), computed)| {
                Some((start + first_difference(&stored.as_ref()[start..end], computed)?, position))
            });
            if let Some((offset, position)) = differences.min() {
                return Err(CodecError::ParityMismatch { position, offset });
            }
        }
        Ok(())
    }

    /// Checks for k data and m parity shards of one length, and returns it.
    fn check_stripe(
        self,
        data: &[impl AsRef<[u8]>],
        parity_lengths: impl ExactSizeIterator<Item = usize>,
    ) -> Result<usize, CodecError> {
        if (data.len(), parity_lengths.len()) != (self.data_shards(), self.parity_shards()) {
            return Err(CodecError::WrongShardCount { scheme: self, data: data.len(), parity: parity_lengths.len() });
        }
        self.check_shards(self.positions().zip(data.iter().map(|shard| shard.as_ref().len()).chain(parity_lengths)))
    }

    /// Checks that the shards have distinct positions of this scheme and one length, and returns it.
    fn check_shards(self, shards: impl Iterator<Item = (ShardPosition, usize)>) -> Result<usize, CodecError> {
        let mut seen = [false; Self::MAX_SHARDS];
        let mut first_length = None;
        for (position, length) in shards {
            if position.index() >= self.total_shards() {
                return Err(CodecError::NoSuchPosition { scheme: self, position });
            }
            if std::mem::replace(&mut seen[position.index()], true) {
                return Err(CodecError::DuplicatePosition { position });
            }
            let expected = *first_length.get_or_insert(length);
            if length != expected {
                return Err(CodecError::UnequalLength { position, length, expected });
            }
        }
        Ok(first_length.unwrap_or(0))
    }
}

/// Computes `targets` from `inputs`, the shards at `sources`. Beside k sources there are at most two other positions.
fn compute<'a>(sources: &[usize], inputs: &[&[u8]], targets: impl Iterator<Item = (ShardPosition, &'a mut [u8])>) {
    let mut rows = targets.map(|(target, output)| Row { coefficients: coefficients(sources, target.index()), output });
    match (rows.next(), rows.next()) {
        (Some(first), Some(second)) => Kernel::best().apply(inputs, &mut [first, second]),
        (Some(only), None) => Kernel::best().apply(inputs, &mut [only]),
        (None, _) => {}
    }
}

fn first_difference(a: &[u8], b: &[u8]) -> Option<usize> {
    // Comparing whole slices is vectorised, and the search is not.
    if a == b { None } else { a.iter().zip(b).position(|(a, b)| a != b) }
}
