//! The settings and figures of coded pools, as the command line, the console and metrics show them.

use std::fmt;

use crate::pb::{CodedSpace, Compression, ErasureScheme};

impl fmt::Display for ErasureScheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data_shards, self.parity_shards)
    }
}

impl Compression {
    /// All values.
    pub const ALL: [Self; 3] = [Self::None, Self::Lz4, Self::Zstd];

    /// Returns the word for flags and lists. Programs compare it, so its spelling is fixed.
    pub const fn label(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

impl CodedSpace {
    /// Returns the bytes stored for a byte of data, or `None` without data.
    pub fn overhead(&self) -> Option<f64> {
        let data = self.coded_bytes.saturating_add(self.unsealed_bytes);
        (data > 0).then(|| self.stored_bytes as f64 / data as f64)
    }
}
