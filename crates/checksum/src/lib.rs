//! The checksums of volume data. A crate of its own, so that every build optimises the hash function, which is compiled
//! with its caller.
//!
//! A checksum detects damage and nothing else. Only a version, the bytes, or a cryptographic digest of them shows that
//! a block is unchanged, equal to another, or zero. So a [`Checksum`] can be verified against bytes:
//!
//! ```
//! let checksum = pflex_checksum::ChecksumKind::Xxh3.of(b"one");
//! assert!(checksum.matches(b"one") && !checksum.matches(b"two"));
//! ```
//!
//! But it cannot be compared with another, sorted or hashed:
//!
//! ```compile_fail,E0369
//! let checksum = pflex_checksum::ChecksumKind::Xxh3.of(b"one");
//! assert!(checksum == checksum);
//! ```
//!
//! ```compile_fail,E0277
//! let checksum = pflex_checksum::ChecksumKind::Xxh3.of(b"one");
//! std::hash::Hash::hash(&checksum, &mut std::hash::DefaultHasher::new());
//! ```
//!
//! # Two kinds
//!
//! CRC32C is linear. All blocks that end in their own CRC32C, as ext4's metadata does, have the same one under any seed,
//! so it misses a dropped or misplaced write of such a block. New data therefore gets the low half of its XXH3-64.
//!
//! Nothing stores the kind of a checksum: a block is intact if either function gives it. Random damage thus passes once
//! in 2^31 times.

mod short_crc;
#[cfg(feature = "testing")]
pub mod testing;

use std::{fmt, sync::LazyLock};

pub use short_crc::short_crc32c;

/// The bytes in a block of a volume.
pub const BLOCK_BYTES: usize = 4096;

/// The checksum of a block, of either kind.
#[derive(Clone, Copy, Default)]
pub struct Checksum(u32);

/// The function that computes a checksum.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ChecksumKind {
    /// The only kind that releases up to 0.6.0 know.
    Crc32c,
    /// The low 32 bits of XXH3-64, without a seed.
    Xxh3,
}

/// Verifies many blocks. It tries the kind of the last one first, so that old data costs no second pass.
#[derive(Debug)]
pub struct Verifier(ChecksumKind);

impl Checksum {
    /// Whether `block` is undamaged.
    pub fn matches(self, block: &[u8]) -> bool {
        Verifier::default().matches(self, block)
    }

    /// Encodes the checksum, to store or send it.
    #[inline]
    pub const fn to_le_bytes(self) -> [u8; 4] {
        self.0.to_le_bytes()
    }

    /// Decodes a checksum that was stored or sent.
    #[inline]
    pub const fn from_le_bytes(bytes: [u8; 4]) -> Self {
        Self(u32::from_le_bytes(bytes))
    }

    #[inline]
    fn new(hash: u32) -> Self {
        #[cfg(feature = "testing")]
        let hash = hash & testing::KEPT_BITS.get();
        Self(hash)
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:08x}", self.0)
    }
}

impl ChecksumKind {
    /// Computes the checksum of a block.
    #[inline(never)]
    pub fn of(self, block: &[u8]) -> Checksum {
        Checksum::new(self.hash(block))
    }

    /// Computes the checksum of each 4 KiB block.
    pub fn of_blocks<T: FromIterator<Checksum>>(self, data: &[u8]) -> T {
        data.chunks(BLOCK_BYTES).map(|block| self.of(block)).collect()
    }

    /// Returns the checksum of 4 KiB of zeros.
    pub fn of_zeros(self) -> Checksum {
        static ZEROS: LazyLock<[u32; 2]> =
            LazyLock::new(|| [ChecksumKind::Crc32c, ChecksumKind::Xxh3].map(|kind| kind.hash(&[0; BLOCK_BYTES])));
        Checksum::new(ZEROS[self as usize])
    }

    /// Returns the checksum of this kind, if `block` matches `checksum`. Takes one pass if that is of this kind already.
    pub fn convert(self, checksum: Checksum, block: &[u8]) -> Option<Checksum> {
        // The new one comes first, so that the old one also finds damage between the two passes.
        let converted = self.of(block);
        (converted.0 == checksum.0 || self.other().of(block).0 == checksum.0).then_some(converted)
    }

    /// Like [`Self::convert`], in place for each 4 KiB block. Returns whether all match; it stops at one that does not.
    #[must_use]
    pub fn convert_blocks(self, checksums: &mut [Checksum], data: &[u8]) -> bool {
        let convert = |(checksum, block): (&mut Checksum, &[u8])| {
            self.convert(*checksum, block).map(|converted| *checksum = converted).is_some()
        };
        data.len() == checksums.len() * BLOCK_BYTES && checksums.iter_mut().zip(data.chunks(BLOCK_BYTES)).all(convert)
    }

    fn hash(self, block: &[u8]) -> u32 {
        match self {
            Self::Crc32c => crc32c::crc32c(block),
            Self::Xxh3 => twox_hash::XxHash3_64::oneshot(block) as u32,
        }
    }

    const fn other(self) -> Self {
        match self {
            Self::Crc32c => Self::Xxh3,
            Self::Xxh3 => Self::Crc32c,
        }
    }
}

impl Default for Verifier {
    fn default() -> Self {
        Self(ChecksumKind::Xxh3)
    }
}

impl Verifier {
    /// Like [`Checksum::matches`].
    pub fn matches(&mut self, checksum: Checksum, block: &[u8]) -> bool {
        if self.0.of(block).0 == checksum.0 {
            return true;
        }
        self.0 = self.0.other();
        self.0.of(block).0 == checksum.0
    }
}

/// Returns the position of the first 4 KiB block that is missing or does not match its checksum.
pub fn first_damaged(checksums: &[Checksum], data: &[u8]) -> Option<usize> {
    let mut verifier = Verifier::default();
    let mut blocks = data.chunks(BLOCK_BYTES);
    checksums.iter().position(|checksum| !blocks.next().is_some_and(|block| verifier.matches(*checksum, block)))
}

/// Returns the XXH3-64 of a buffer that contains volume data.
#[inline(never)]
pub fn xxh3(seed: u64, bytes: &[u8]) -> u64 {
    twox_hash::XxHash3_64::oneshot_with_seed(seed, bytes)
}

/// Implements `Eq` for a struct with a field `checksums`. Its other fields must identify the blocks without them, by
/// their bytes or by their stripe. Equal blocks with checksums of different kinds are unequal.
#[macro_export]
macro_rules! equal_with_checksums {
    ($name:ident { $($field:ident),+ }) => {
        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                let Self { $($field,)+ checksums } = self;
                let encode = |checksum: &$crate::Checksum| checksum.to_le_bytes();
                $(*$field == other.$field &&)+ checksums.iter().map(encode).eq(other.checksums.iter().map(encode))
            }
        }

        impl Eq for $name {}
    };
}

#[cfg(test)]
mod tests {
    use super::{ChecksumKind::*, *};

    fn self_checksummed(fill: u8) -> Vec<u8> {
        let body = [fill; BLOCK_BYTES - 4];
        [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat()
    }

    /// The hash is that of the reference implementation.
    #[test]
    fn the_functions_are_fixed() {
        let block: Vec<u8> = (0..BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
        assert_eq!(Xxh3.of(&block).0, 0x04f1_bc71);
        assert_eq!(Crc32c.of(b"123456789").0, 0xe306_9283);
    }

    #[test]
    fn only_the_new_kind_tells_blocks_apart_that_end_in_their_crc() {
        let [one, two] = [1, 2].map(self_checksummed);
        assert!(Crc32c.of(&one).matches(&two));
        assert!(!Xxh3.of(&one).matches(&two));
        let parity: Vec<u8> = one.iter().zip(&two).map(|(a, b)| a ^ b).collect();
        assert!(Crc32c.of(&parity).matches(&[0; BLOCK_BYTES]));
        assert!(!Xxh3.of(&parity).matches(&[0; BLOCK_BYTES]));
    }

    #[test]
    fn mixed_kinds_are_verified_and_converted_and_damage_is_not() {
        let mut data = [1, 2, 3].map(self_checksummed).concat();
        let kinds = [Crc32c, Xxh3, Crc32c].into_iter().zip(data.chunks(BLOCK_BYTES));
        let mixed: Vec<_> = kinds.map(|(kind, block)| kind.of(block)).collect();
        assert_eq!(first_damaged(&mixed, &data), None);
        assert_eq!(first_damaged(&mixed, &data[..BLOCK_BYTES]), Some(1));
        for kind in [Crc32c, Xxh3] {
            let mut converted = mixed.clone();
            assert!(kind.convert_blocks(&mut converted, &data));
            assert!(converted.iter().zip(data.chunks(BLOCK_BYTES)).all(|(sum, block)| sum.0 == kind.of(block).0));
            assert!(!kind.convert_blocks(&mut converted[..2], &data));
        }
        data[2 * BLOCK_BYTES] ^= 1;
        assert_eq!(first_damaged(&mixed, &data), Some(2));
        assert!([Crc32c, Xxh3].iter().all(|kind| !kind.convert_blocks(&mut mixed.clone(), &data)));
    }
}
