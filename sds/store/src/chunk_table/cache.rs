//! The cache of chunk rows, with CLOCK eviction.
//!
//! **Invariant (S13):** a chunk is evicted only while its row equals it. So a chunk stays while it
//! has pending changes, and until the checkpoint that holds its last change has committed.

use std::collections::VecDeque;

use indexmap::IndexMap;
use pflex_common::fast_map::FastHasher;
use pflex_proto::{
    ids::{ChunkId, PgId},
    sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK,
};

use super::ChunkSummary;
use crate::{
    chunk::Chunk,
    layers::{BlockMapping, BlockSlot, Layer, extent_map::Extent},
};

/// The rows most recently loaded in the background are kept up to this size, so that they are still there when the
/// request or scan that asked for them resumes.
pub(super) const ARRIVED_BYTES: usize = 8 << 20;
/// One search for a chunk to evict examines at most this many. If it finds none, the next search continues.
const SEARCH_STEPS: usize = 128;

/// How a cached chunk's durable state relates to its row.
#[derive(Debug)]
enum RowState {
    Saved,
    /// The chunk has changed since a checkpoint last captured it. Holds the slots that it used then.
    Changed(Vec<BlockSlot>),
    /// The checkpoint in progress has captured the chunk's present state.
    Saving,
}

#[derive(Debug)]
struct Entry {
    chunk: Chunk,
    row: RowState,
    bytes: usize,
    referenced: bool,
    /// The entry is in [`RowCache::arrived`].
    has_just_arrived: bool,
}

impl Entry {
    fn is_evictable(&self) -> bool {
        planted!(EvictBeforeCommit =>
            return !matches!(self.row, RowState::Changed(_)) && self.chunk.pending.is_empty());
        matches!(self.row, RowState::Saved) && self.chunk.pending.is_empty() && !self.has_just_arrived
    }
}

/// The chunks whose full state is in memory.
#[derive(Debug, Default)]
pub(crate) struct RowCache {
    /// The clock passes over them by position. Clients choose the keys, but nothing shows them the seeded hashes.
    entries: IndexMap<ChunkId, Box<Entry>, FastHasher>,
    limit: usize,
    bytes: usize,
    unsaved_bytes: usize,
    /// The position of the last entry that the clock has examined.
    hand: usize,
    arrived: VecDeque<(ChunkId, usize)>,
    arrived_bytes: usize,
}

/// Estimates the memory that a chunk takes in the cache. Its journaled blocks count towards the journal instead.
pub(super) fn cached_bytes(summary: &ChunkSummary) -> usize {
    // The entry's share of the map, and the allocator's rounding.
    const OVERHEAD: usize = 96;
    let checksums = if summary.has_unit() { BLOCKS_PER_CHUNK as usize * size_of::<u32>() } else { 0 };
    let layers = summary.upper_layers as usize * size_of::<Layer>();
    let mappings = summary.upper_blocks as usize * size_of::<BlockMapping>();
    let extents = match usize::from(summary.extents) {
        0 => 0,
        count => count * size_of::<Extent>() + BLOCKS_PER_CHUNK as usize * size_of::<BlockSlot>(),
    };
    // A changed chunk also keeps a list of its slots, and growing lists have spare capacity.
    size_of::<Entry>() + OVERHEAD + checksums + extents + (layers + mappings + summary.stripes.cached_bytes()) * 3 / 2
}

impl RowCache {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the size of the chunks that only a checkpoint can make evictable.
    pub(crate) const fn unsaved_bytes(&self) -> usize {
        self.unsaved_bytes
    }

    pub(crate) fn set_limit(&mut self, limit: u64) {
        self.limit = usize::try_from(limit).unwrap_or(usize::MAX);
        self.evict();
        if self.entries.capacity() > 4 * self.entries.len() {
            self.entries.shrink_to_fit();
        }
    }

    pub(crate) fn get(&self, id: &ChunkId) -> Option<&Chunk> {
        self.entries.get(id).map(|entry| &entry.chunk)
    }

    pub(crate) fn get_mut(&mut self, id: &ChunkId) -> Option<&mut Chunk> {
        self.entries.get_mut(id).map(|entry| &mut entry.chunk)
    }

    /// Marks a chunk as recently used. Returns whether it is cached.
    pub(super) fn touch(&mut self, id: ChunkId) -> bool {
        self.entries.get_mut(&id).map(|entry| entry.referenced = true).is_some()
    }

    /// Adds a chunk that equals its row, after making room. It stays at least until the next insertion or checkpoint.
    pub(crate) fn insert(&mut self, id: ChunkId, chunk: Chunk, referenced: bool) {
        self.evict();
        let bytes = cached_bytes(&ChunkSummary::of(id, chunk.pg, &chunk.stable));
        let entry = Entry { chunk, row: RowState::Saved, bytes, referenced, has_just_arrived: false };
        self.bytes += bytes;
        let replaced = self.entries.insert(id, Box::new(entry));
        debug_assert!(replaced.is_none(), "a cached chunk may be newer than its row");
    }

    /// Protects a chunk that was loaded in the background from eviction for a while. Afterwards it is evicted first
    /// unless a client has used it, so that scans do not displace the working set.
    pub(super) fn keep_arrived(&mut self, id: ChunkId) {
        while self.arrived_bytes > ARRIVED_BYTES
            && let Some((old, bytes)) = self.arrived.pop_front()
        {
            self.arrived_bytes -= bytes;
            let Some(entry) = self.entries.get_mut(&old) else { continue };
            entry.has_just_arrived = false;
            if self.bytes + ARRIVED_BYTES / 8 > self.limit && entry.is_evictable() && !entry.referenced {
                self.remove(old);
            }
        }
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.has_just_arrived = true;
            self.arrived.push_back((id, entry.bytes));
            self.arrived_bytes += entry.bytes;
        }
    }

    /// Changes the durable state of a cached chunk. Returns the result of `change`, and the chunk's new summary.
    pub(super) fn change<T>(&mut self, id: ChunkId, change: impl FnOnce(&mut Chunk) -> T) -> Option<(T, ChunkSummary)> {
        let entry = self.entries.get_mut(&id)?;
        if !matches!(entry.row, RowState::Saved) {
            self.unsaved_bytes -= entry.bytes;
        }
        planted!(KeepOldSlots => entry.row = RowState::Changed(Vec::new()));
        if !matches!(entry.row, RowState::Changed(_)) {
            entry.row = RowState::Changed(entry.chunk.stable.slots());
        }
        let result = change(&mut entry.chunk);
        let summary = ChunkSummary::of(id, entry.chunk.pg, &entry.chunk.stable);
        self.bytes -= std::mem::replace(&mut entry.bytes, cached_bytes(&summary));
        self.bytes += entry.bytes;
        self.unsaved_bytes += entry.bytes;
        Some((result, summary))
    }

    /// Notes that a checkpoint is capturing a changed chunk. Returns it, and the slots that its previous row uses.
    pub(crate) fn begin_saving(&mut self, id: ChunkId) -> Option<(&Chunk, Vec<BlockSlot>)> {
        let entry = self.entries.get_mut(&id)?;
        let RowState::Changed(slots) = &mut entry.row else { return None };
        let slots = std::mem::take(slots);
        entry.row = RowState::Saving;
        Some((&entry.chunk, slots))
    }

    /// Notes that the checkpoint which captured these chunks has committed.
    pub(crate) fn end_saving(&mut self, ids: &[ChunkId]) {
        for id in ids {
            let Some(entry) = self.entries.get_mut(id) else { continue };
            if matches!(entry.row, RowState::Saving) {
                entry.row = RowState::Saved;
                entry.chunk.shrink_to_fit();
                self.unsaved_bytes -= entry.bytes;
                if entry.chunk.is_removed() {
                    self.remove(*id);
                }
            }
        }
        self.evict();
    }

    /// Iterates over the chunks that have changed since a checkpoint captured them, with the slots that they used then.
    pub(crate) fn changed(&self) -> impl Iterator<Item = (&Chunk, &[BlockSlot])> {
        self.entries.values().filter_map(|entry| match &entry.row {
            RowState::Changed(slots) => Some((&entry.chunk, slots.as_slice())),
            RowState::Saved | RowState::Saving => None,
        })
    }

    pub(super) fn reassign(&mut self, pg_of: impl Fn(PgId, ChunkId) -> PgId) {
        self.entries.iter_mut().for_each(|(id, entry)| entry.chunk.pg = pg_of(entry.chunk.pg, *id));
    }

    fn remove(&mut self, id: ChunkId) {
        self.bytes -= self.entries.swap_remove(&id).map_or(0, |entry| entry.bytes);
    }

    fn evict(&mut self) {
        while self.bytes > self.limit.max(self.unsaved_bytes)
            && let Some(victim) = self.find_victim()
        {
            self.remove(victim);
        }
    }

    /// Advances the clock to the next evictable chunk that has not been used since the clock last passed it.
    fn find_victim(&mut self) -> Option<ChunkId> {
        // The newest entry takes a victim's place, and so has a whole round before it is examined.
        for _ in 0..SEARCH_STEPS.min(2 * self.entries.len()) {
            self.hand = (self.hand + 1) % self.entries.len();
            let (id, entry) = self.entries.get_index_mut(self.hand)?;
            if !std::mem::take(&mut entry.referenced) && entry.is_evictable() {
                return Some(*id);
            }
        }
        None
    }
}
