//! A bitmap of a chunk's blocks, and constants for zero-filled blocks.

use std::sync::LazyLock;

use bytes::Bytes;
use pflex_proto::sizes_and_chunk_to_pg::{BLOCKS_PER_CHUNK, CHUNK_SIZE};

use super::types::BlockRange;

const WORDS: usize = BLOCKS_PER_CHUNK as usize / 64;

/// A bitmap with one bit for each block of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct BlockSet(pub(super) [u64; WORDS]);

impl BlockSet {
    pub(super) const EMPTY: Self = Self([0; WORDS]);

    pub(super) const fn insert(&mut self, block: u16) {
        self.0[block as usize / 64] |= 1 << (block % 64);
    }

    pub(super) const fn remove(&mut self, block: u16) {
        self.0[block as usize / 64] &= !(1 << (block % 64));
    }

    pub(super) const fn toggle(&mut self, block: u16) {
        self.0[block as usize / 64] ^= 1 << (block % 64);
    }

    pub(super) const fn contains(&self, block: u16) -> bool {
        self.0[block as usize / 64] >> (block % 64) & 1 == 1
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(super) fn intersects(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).any(|(a, b)| a & b != 0)
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub(super) fn complement(&self) -> Self {
        Self(self.0.map(|word| !word))
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, more)| *word |= more);
    }

    pub(super) fn intersect(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= other);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u16> {
        let mut words = self.0;
        let mut at = 0;
        std::iter::from_fn(move || {
            while *words.get(at)? == 0 {
                at += 1;
            }
            let bit = words[at].trailing_zeros() as usize;
            words[at] &= words[at] - 1;
            Some((at * 64 + bit) as u16)
        })
    }

    /// Returns the first `count` blocks.
    pub(super) fn leading(count: u16) -> Self {
        Self(std::array::from_fn(|word| !u64::MAX.unbounded_shl(u32::from(count).saturating_sub(64 * word as u32))))
    }

    pub(super) fn from_range(range: BlockRange) -> Self {
        let mut set = Self::default();
        range.blocks().for_each(|block| set.insert(block));
        set
    }
}

/// Returns `length` zero bytes, at most one chunk's worth, without copying.
pub(super) fn zeros(length: usize) -> Bytes {
    static ZEROS: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(vec![0; CHUNK_SIZE as usize]));
    ZEROS.slice(..length)
}
