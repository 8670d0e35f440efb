//! How much memory a store may use beside its index.

use crate::{Store, superblock::MIN_JOURNAL};

/// Limits on the memory of one device's store, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryBudget {
    /// The size of the cache of chunk rows.
    pub cache_bytes: u64,
    /// The part of the cache that changed rows may pin. Checkpoints start at two thirds of it, and changes wait beyond
    /// it.
    pub unsaved_bytes: u64,
    /// How much of the journal is used at most. Journaled blocks stay in memory until they are checkpointed.
    pub journal_bytes: u64,
}

impl MemoryBudget {
    /// The budget of a store that was given none. In tests no clean row stays cached, so that every test pages.
    pub const DEFAULT: Self = if cfg!(test) { Self { cache_bytes: 0, ..Self::of(1 << 40) } } else { Self::of(2 << 30) };

    /// Divides a device's share of the server's memory. The journal gets half, but of a large share only what the
    /// largest default journal needs, or a quarter.
    pub const fn of(bytes: u64) -> Self {
        const GIB: u64 = 1 << 30;
        let journal_bytes = match bytes / GIB {
            0..2 => bytes / 2,
            2..4 => GIB,
            4.. => bytes / 4,
        };
        let cache_bytes = bytes - journal_bytes;
        Self { cache_bytes, unsaved_bytes: cache_bytes / 4 * 3, journal_bytes }
    }
}

impl Store {
    /// Changes the store's memory limits. After a decrease, checkpoints release the excess.
    pub fn set_memory_budget(&mut self, budget: MemoryBudget) {
        self.apply_budget(budget);
        self.advance();
    }

    pub(crate) fn apply_budget(&mut self, budget: MemoryBudget) {
        self.budget = budget;
        self.chunks.cache.set_limit(budget.cache_bytes);
        self.ring.limit_to(budget.journal_bytes.max(MIN_JOURNAL));
    }

    /// Estimates the memory that grows with the device, and that no budget limits.
    pub(crate) fn resident_bytes(&self) -> u64 {
        /// The most that RocksDB's index and Bloom filter take for one row.
        const DATABASE_BYTES_PER_CHUNK: usize = 10;
        let in_server = if self.superblock.self_contained { 0 } else { self.chunks.len() * DATABASE_BYTES_PER_CHUNK };
        let in_own = self.databases.own.as_ref().map_or(0, |own| own.sizes().resident_bytes);
        (self.chunks.index.bytes() + in_server + self.space.bytes() + self.packed.bytes()) as u64 + in_own
    }

    /// Whether changed rows take so much of the cache that a checkpoint is due.
    pub(crate) const fn has_many_unsaved_rows(&self) -> bool {
        self.chunks.cache.unsaved_bytes() as u64 > self.budget.unsaved_bytes / 3 * 2
    }

    /// Whether changes must wait until a checkpoint has saved rows. A checkpoint needs nothing from waiting changes
    /// (safety rule S24).
    pub(crate) fn has_too_many_unsaved_rows(&self) -> bool {
        planted!(NoRowBackPressure => return false);
        self.chunks.cache.unsaved_bytes() as u64 > self.budget.unsaved_bytes
    }
}
