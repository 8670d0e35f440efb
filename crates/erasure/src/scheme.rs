//! The supported schemes, and the position of a shard in a stripe.

use std::fmt;
use std::str::FromStr;

/// The numbers of data and parity shards in a stripe, written `k+m`. Always one of [`Scheme::ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scheme {
    data: u8,
    parity: u8,
}

/// A shard's place in its stripe: 0 to k-1 are data, k is the parity P, and k+1 the parity Q.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardPosition(u8);

/// A scheme that is malformed or not supported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown erasure scheme {0:?}: use 2+1, 2+2, 4+1, 4+2 or 8+2")]
pub struct UnknownScheme(String);

impl Scheme {
    /// Every supported scheme.
    pub const ALL: [Self; 5] = [
        Self { data: 2, parity: 1 },
        Self { data: 2, parity: 2 },
        Self { data: 4, parity: 1 },
        Self { data: 4, parity: 2 },
        Self { data: 8, parity: 2 },
    ];
    /// The largest k of any scheme.
    pub const MAX_DATA_SHARDS: usize = 8;
    /// The largest m of any scheme.
    pub const MAX_PARITY_SHARDS: usize = 2;
    /// The largest k+m of any scheme.
    pub const MAX_SHARDS: usize = Self::MAX_DATA_SHARDS + Self::MAX_PARITY_SHARDS;

    /// Returns the scheme `data+parity`, if it is supported.
    pub fn new(data: usize, parity: usize) -> Result<Self, UnknownScheme> {
        let found = Self::ALL.into_iter().find(|known| (known.data_shards(), known.parity_shards()) == (data, parity));
        found.ok_or_else(|| UnknownScheme(format!("{data}+{parity}")))
    }

    /// k: how many shards hold data, and how many it takes to reconstruct another.
    pub const fn data_shards(self) -> usize {
        self.data as usize
    }

    /// m: how many shards may be missing.
    pub const fn parity_shards(self) -> usize {
        self.parity as usize
    }

    /// k+m.
    pub const fn total_shards(self) -> usize {
        self.data_shards() + self.parity_shards()
    }

    /// Returns all positions, in ascending order.
    pub fn positions(self) -> impl Iterator<Item = ShardPosition> {
        (0..self.data + self.parity).map(ShardPosition)
    }

    /// Returns the position of P, and that of Q if the scheme has it.
    pub fn parity_positions(self) -> impl Iterator<Item = ShardPosition> {
        self.positions().skip(self.data_shards())
    }
}

impl FromStr for Scheme {
    type Err = UnknownScheme;

    fn from_str(text: &str) -> Result<Self, UnknownScheme> {
        Self::ALL.into_iter().find(|known| known.to_string() == text).ok_or_else(|| UnknownScheme(text.to_owned()))
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl ShardPosition {
    /// Whether a scheme has this position is checked where the two meet.
    pub const fn new(index: u8) -> Self {
        Self(index)
    }

    /// The position as an index into a stripe's shards.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for ShardPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
