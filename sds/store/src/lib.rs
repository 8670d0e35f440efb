//! The store of one device: superblock, journal ring, data area, and metadata.
//!
//! The store has one owner on one thread. It blocks only to read a chunk's row that is neither cached nor prefetched
//! ([`Store::prefetch`]). A change is visible to reads when the call returns, and durable when [`Store::poll_durable`]
//! reports it. The owner awaits [`Store::durable`] in its loop, which also drives background work.
//!
//! Write path: `Store::apply` validates a change and makes it visible -> it waits in a lane (client or replication
//! queue) for ring space (S24) -> large data is written directly to unreferenced blocks and synced -> all queued
//! records go to the journal in one durable write (group commit; the write is a *journal group*) -> the change is
//! applied to the durable state and reported -> a checkpoint writes it to the data area and the metadata and frees
//! its ring space (S13).
//!
//! **Invariant (S13):** bytes that durable metadata references are overwritten only by bytes that the journal holds.
//! **Invariant (S4):** a change is either refused without any effect or made in full. A chunk's changes become durable
//! in call order; changes of different chunks may be reordered.
//! **Invariant:** a failed write, flush or commit poisons the store; nothing is retried.
//!
//! A *unit* is a 1 MiB extent of the data area. A *chunk stack* is all layers of one MiB of a volume tree.
//! PG stands for placement group.
//!
//! Reading order: `types`, `error`, `superblock`, `journal`, `chunk`, `pg`, `space_allocator`, `meta`, `chunk_table`,
//! `startup`, `mutations`, `write_pipeline`, `direct_write`, `read`, `small_reads`, `pg_split`; then `layers` for
//! snapshots, and `erasure` for coded pools. [`device`] has the files and disks, and [`views`] what the owner lends to
//! its components.

/// Runs a statement, or shadows a variable, while a unit test has injected that bug. The product lacks these lines.
macro_rules! planted {
    ($bug:ident => let $name:ident = $wrong:expr) => {
        #[cfg(test)]
        let $name = if $crate::tests::is_injected($crate::tests::Bug::$bug) { $wrong } else { $name };
    };
    ($bug:ident => $wrong:expr) => {
        #[cfg(test)]
        if $crate::tests::is_injected($crate::tests::Bug::$bug) {
            $wrong;
        }
    };
}

mod allocator_io;
mod block_bitmap;
mod chunk;
mod chunk_table;
mod client_operations;
pub mod device;
mod direct_write;
mod discards;
mod erasure;
mod error;
mod grants;
mod growth;
mod journal;
mod layers;
pub mod lost_block;
mod meta;
mod mutations;
mod pending_read;
mod pg;
mod pg_split;
mod read;
mod small_reads;
mod space_allocator;
mod startup;
mod superblock;
mod superblock_changes;
mod takeover;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod types;
mod unit_set;
pub mod views;
mod write_pipeline;

use std::{
    collections::{BTreeSet, hash_map::Entry},
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

use pflex_common::fast_map::FastMap;
use pflex_proto::{
    ids::{ChunkId, PgId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE},
};
use tokio::sync::mpsc;

#[cfg(any(test, feature = "testing"))]
pub use self::testing::memory_meta_store::MemoryMeta;
pub use self::{
    chunk_table::{ChunkFilter, ChunkSummary, MemoryBudget, end_of_tree, just_before},
    erasure::{
        dropped::{DroppedStripe, DroppedStripes},
        read::{CodedRead, IncompleteData, LocatedRead},
        shard_stack::{SHARD_WINDOW_CHUNKS, is_shard_stack, owner_pg, shard_pg, shard_stack_of},
        shards::{ListedShard, ShardPage},
        stripes::{CodedBlocks, CodedRun},
        usage::PgUsage,
        write::CodedWrite,
    },
    error::{ApplyError, MetaError, OpenError, Poison, ReadError, RowError},
    grants::Grant,
    journal::{key::JournalKey, ring::header_owner},
    layers::{
        changes::LayerSums,
        plain_usage::PlainChunks,
        queries::{ChunkStack, VolumeAccumulator},
    },
    meta::{
        Batch, Committed, LocalDb, MetaStore, RowRead, RowResult, Rows, Table,
        conversion::ConversionError,
        device_db::DeviceCatalog,
        location::MetadataLocation,
        pg_configs::{PersistedCoding, PersistedConfig},
    },
    pending_read::Read,
    pg_split::{PoolPgCount, parent_pg},
    small_reads::{SmallOutcome, SmallRead},
    startup::{FormatConfig, IfIncomplete, OpenReport, StoreConfig, inspect, read_catalog},
    superblock::{Geometry, Superblock},
    types::*,
};
use self::{
    chunk_table::{ChunkTable, damage::Damage, paging::Pager, saved_index::SavedIndex},
    journal::ring::{Position, Ring},
    meta::{Table as MetaTable, location::Databases},
    pg::Pg,
    pg_split::PoolSplits,
    space_allocator::UnitAllocator,
    write_pipeline::{Event, Pipeline},
};
use crate::device::{Device, LatencyMeter};

/// Identifies a metadata row that a checkpoint persists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum DirtyKey {
    Pg(PgId),
    Chunk(ChunkId),
}

/// Rows that changed since they were last persisted, ordered by the oldest journal group that each still needs.
#[derive(Debug, Default)]
struct DirtyIndex {
    by_position: BTreeSet<(Position, DirtyKey)>,
    /// Bounded by the records that the journal holds.
    of_key: FastMap<DirtyKey, Position>,
}

impl DirtyIndex {
    fn mark(&mut self, key: DirtyKey, position: Position) {
        if let Entry::Vacant(vacant) = self.of_key.entry(key) {
            vacant.insert(position);
            self.by_position.insert((position, key));
        }
    }

    fn oldest(&self) -> Option<Position> {
        self.by_position.first().map(|(position, _)| *position)
    }

    fn pop_oldest(&mut self) -> Option<DirtyKey> {
        let (_, key) = self.by_position.pop_first()?;
        self.of_key.remove(&key);
        Some(key)
    }

    fn is_empty(&self) -> bool {
        self.by_position.is_empty()
    }

    fn len(&self) -> usize {
        self.by_position.len()
    }
}

/// The journaled chunk store of one device.
pub struct Store {
    device: Arc<dyn Device>,
    meter: Arc<LatencyMeter>,
    /// The database that has the rows; one of `databases`, or both during a conversion.
    meta: Arc<dyn MetaStore>,
    databases: Databases,
    superblock: Superblock,
    chunks: ChunkTable,
    damage: Damage,
    pager: Pager,
    saved_index: SavedIndex,
    budget: MemoryBudget,
    /// Bounded by the PGs of the MDM's maps.
    pgs: FastMap<PgId, Pg>,
    splits: PoolSplits,
    space: UnitAllocator,
    packed: layers::slot_allocator::SlotAllocator,
    moving: layers::moving::Moving,
    /// The last change that relocated a block.
    last_moved: Option<Ticket>,
    ring: Ring,
    dirty: DirtyIndex,
    /// PGs whose latest commit watermark is only in memory.
    dirty_watermarks: BTreeSet<PgId>,
    pipeline: Pipeline,
    checkpoint: journal::checkpoint::Checkpoint,
    progress: journal::rollback_detection::ProgressCounters,
    readers: read::ReadPins,
    events: mpsc::UnboundedReceiver<Event>,
    /// Cloned into IO completion callbacks. The channel is unbounded, but each operation in flight sends one event and
    /// those operations are bounded.
    sender: mpsc::UnboundedSender<Event>,
    /// Set while the store waits for reads to finish, so that a finishing read sends an event; see `read`.
    awaits_readers: Arc<AtomicBool>,
    poison: OnceLock<Poison>,
    poison_reported: bool,
}

impl Store {
    /// Returns the fatal error if the device is out of service.
    pub fn poison(&self) -> Option<&Poison> {
        self.poison.get()
    }

    /// Poisons the store. IO in flight is abandoned; only the next open can tell whether it became durable.
    fn fail(&self, during: &'static str, cause: impl std::error::Error + Send + Sync + 'static) {
        self.poisoned_by(during, cause);
    }

    /// Like [`Self::fail`], and returns the store's first fatal error.
    fn poisoned_by(&self, during: &'static str, cause: impl std::error::Error + Send + Sync + 'static) -> Poison {
        self.poison.get_or_init(|| Poison { during, cause: Arc::new(cause) }).clone()
    }
}

/// Progress of removing a PG's replica step by step with [`Store::drop_some`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DropProgress {
    /// Removal of some of the PG replica's chunks was submitted; call again to continue.
    Some,
    /// Removal of the PG itself, or of its shard PG, was submitted and is not durable yet.
    Last,
    /// The PG's replica is completely and durably removed from the device.
    All,
}

/// Asserts at compile time that the store is `Send`: it is opened on one thread and then moved to another.
const _: () = {
    const fn is_send<T: Send>() {}
    is_send::<Store>();
};

/// A device store's counts and sizes, for metrics and for admitting requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// The total number of units (1 MiB extents) in the device's data area, without those of its metadata.
    pub units_total: u32,
    /// Units (1 MiB extents) that are not used, reserved or waiting to become reusable. Includes granted ones.
    pub units_available: u32,
    /// Unused units (1 MiB extents) for which the underlying file system has no space.
    pub units_unbacked: u32,
    /// Units (1 MiB extents) reserved for upcoming writes by [`Store::reserve`].
    pub units_reserved: u32,
    /// Released units (1 MiB extents) that cannot be reused yet, because a checkpoint or read may still access them.
    pub units_quarantined: u32,
    /// Size in bytes of the device's journal ring.
    pub journal_bytes: u64,
    /// Journal bytes that would be replayed after a crash.
    pub journal_used_bytes: u64,
    /// Changes that wait for journal space; the data thread stops taking requests while this is not zero.
    pub waiting_changes: u64,
    /// Changes submitted to the device's store that are not durable in the journal yet.
    pub pending_changes: u64,
    /// Free 4 KiB slots in packed units, the 1 MiB extents shared by snapshot layers of many chunks.
    pub blocks_packed: u64,
    /// Snapshot layers above the base layer, summed over all chunks.
    pub layers: u64,
    /// The number of chunks on the device, tombstones included.
    pub chunks: u64,
    /// Chunks and placement groups that the next checkpoints will persist.
    pub dirty: u64,
    /// Checkpoints completed since the device was opened.
    pub checkpoints: u64,
    /// Journal groups (group commits) written since the device was opened.
    pub journal_groups: u64,
    /// Changes journaled since the device was opened; divided by `journal_groups`, the group commit size.
    pub grouped_changes: u64,
    /// Journal groups made durable since the device was last empty, across restarts. The MDM records this count to
    /// detect outdated device files (safety rule S26).
    pub durable_groups: u64,
    /// Memory of the resident indexes: of chunks, of their rows in the database, and of free space.
    pub index_bytes: u64,
    /// Memory of the cached chunk rows.
    pub cache_bytes: u64,
    /// The size that the cache of chunk rows may have.
    pub cache_limit_bytes: u64,
    /// Prefetches that found their row cached, since the device was opened.
    pub cache_hits: u64,
    /// Prefetches that had to read their row.
    pub cache_misses: u64,
    /// Rows that the data thread read synchronously because they had not been prefetched.
    pub blocking_loads: u64,
}

impl Stats {
    /// Bytes that can still be written when `spare` units are kept back. Holes in packed units count: blocks of layers
    /// above 0 use them directly, and compaction turns them into whole units for new chunks.
    pub fn free_bytes(&self, spare: usize) -> u64 {
        let unit = u64::from(CHUNK_SIZE);
        let block = u64::from(BLOCK_SIZE);
        (u64::from(self.units_available) * unit + self.blocks_packed * block).saturating_sub(spare as u64 * unit)
    }
}
