//! The size of a block, and sets of a chunk's blocks.

use std::{array, fmt};

/// The bytes in a block. It is not stored: only simulators use another size than [`BlockSize::STANDARD`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BlockSize(u16);

/// A set of the 256 blocks of a chunk.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct BlockBitmap([u64; 4]);

impl BlockSize {
    /// 4 KiB.
    pub const STANDARD: Self = Self(4096);

    /// Returns `None` unless `bytes` is between 1 and the standard size.
    pub const fn new(bytes: usize) -> Option<Self> {
        if bytes == 0 || bytes > Self::STANDARD.bytes() { None } else { Some(Self(bytes as u16)) }
    }

    /// The size in bytes.
    pub const fn bytes(self) -> usize {
        self.0 as usize
    }
}

impl BlockBitmap {
    /// No block.
    pub const EMPTY: Self = Self([0; 4]);
    /// A whole chunk.
    pub const FULL: Self = Self([u64::MAX; 4]);

    /// Block b is bit b mod 64 of word b / 64.
    pub const fn from_words(words: [u64; 4]) -> Self {
        Self(words)
    }

    /// The inverse of [`Self::from_words`].
    pub const fn words(self) -> [u64; 4] {
        self.0
    }

    /// Adds a block.
    pub const fn insert(&mut self, block: u8) {
        self.0[block as usize / 64] |= 1 << (block % 64);
    }

    /// Removes a block, if it is present.
    pub const fn remove(&mut self, block: u8) {
        self.0[block as usize / 64] &= !(1 << (block % 64));
    }

    /// Whether the set has this block.
    pub const fn contains(self, block: u8) -> bool {
        self.0[block as usize / 64] & (1 << (block % 64)) != 0
    }

    /// The number of blocks.
    pub fn len(self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Whether the set has no block.
    pub fn is_empty(self) -> bool {
        self == Self::EMPTY
    }

    /// Returns the blocks that `other` lacks.
    pub fn without(self, other: Self) -> Self {
        Self(array::from_fn(|word| self.0[word] & !other.0[word]))
    }

    /// Returns how many of the set's blocks precede `block`, if it is one of them.
    pub fn rank(self, block: u8) -> Option<usize> {
        let word = usize::from(block) / 64;
        let in_earlier_words: u32 = self.0[..word].iter().map(|word| word.count_ones()).sum();
        let in_its_word = (self.0[word] & ((1 << (block % 64)) - 1)).count_ones();
        self.contains(block).then_some((in_earlier_words + in_its_word) as usize)
    }

    /// Returns the blocks in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> + Clone {
        let mut words = self.0;
        std::iter::from_fn(move || {
            let word = words.iter().position(|word| *word != 0)?;
            let bit = words[word].trailing_zeros() as usize;
            words[word] &= words[word] - 1;
            Some((word * 64 + bit) as u8)
        })
    }
}

impl FromIterator<u8> for BlockBitmap {
    fn from_iter<I: IntoIterator<Item = u8>>(blocks: I) -> Self {
        let mut set = Self::EMPTY;
        blocks.into_iter().for_each(|block| set.insert(block));
        set
    }
}

impl fmt::Debug for BlockBitmap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
