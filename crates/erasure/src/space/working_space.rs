//! The space that a device keeps for unsealed and dead blocks. All sizes are in bytes, and exclude the spare space.

use super::credit::Pressure;

/// The share of a device.
const DIVISOR: u64 = 16;
/// Its last quarter still has room for the shards of several primaries' seals in flight.
const MIN_BYTES: u64 = 64 << 20;

/// One device's working space. Its last quarter is the *seal reserve*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkingSpace(u64);

impl WorkingSpace {
    /// Returns that of a device with `usable` bytes.
    pub fn of_device(usable: u64) -> Self {
        Self((usable / DIVISOR).max(MIN_BYTES))
    }

    /// Returns one of exactly this size, as a holder reported it or a simulator chose it.
    pub const fn from_bytes(bytes: u64) -> Self {
        Self(bytes)
    }

    /// Its size.
    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// The size of the seal reserve.
    pub const fn seal_reserve(self) -> u64 {
        self.0 / 4
    }

    /// Whether a device with `free` bytes makes its PGs seal for space.
    pub const fn is_short(self, free: u64) -> bool {
        free < self.0
    }

    /// Returns how much of `free` a client write, a rebuild or a shard may take. Only a shard whose seal frees space on
    /// its PG's fullest holder may use the reserve (E18).
    pub const fn available(self, free: u64, may_use_reserve: bool) -> u64 {
        if may_use_reserve { free } else { free.saturating_sub(self.seal_reserve()) }
    }

    /// Returns p, which rises as `free` falls from half of the working space to the seal reserve.
    pub fn pressure(self, free: u64) -> Pressure {
        let start = self.0 / 2;
        Pressure::from_ratio(start.saturating_sub(free), start - self.seal_reserve())
    }
}
