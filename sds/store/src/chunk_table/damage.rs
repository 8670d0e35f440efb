//! The chunks of a self-contained device whose rows cannot be read (safety rule S13).
//!
//! A *damaged* chunk keeps its summary and its space, and every use of its row fails. That ends when the row can be
//! read again, or when a removal or a replacement drops the content. Only the row names a chunk's slots, so those stay
//! in use until the next open, which finds more slots than blocks and rebuilds the bitmap.
//!
//! A *mark* keeps a chunk damaged across restarts. It is a row in [`MetaTable::Notes`] under the chunk's key: format
//! u8, then the fields of its summary as u64, and those of its stripes if it has any.
//!
//! **Invariant:** a damaged chunk is not cached.
//! **Invariant:** a mark describes the chunk's row, because the batch that replaces the row deletes the mark.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use pflex_proto::ids::{ChunkId, DeviceUuid, PgId};

use super::{ChunkSummary, summary::FIELDS};
use crate::{
    MetaTable, Store,
    chunk::{chunk_of_key, row_key},
    erasure::counts::{STRIPE_FIELDS, StripeCounts},
    error::{ApplyError, OpenError, RowError},
    journal::{
        record::{Kind, Record},
        replay::inconsistent,
    },
    meta::{Batch, MetaStore},
    types::{Lane, Ticket},
};

/// A device with more damaged chunks is failing as a whole.
pub(crate) const MAX_DAMAGED: usize = 4096;
/// One damaged row is read again after this many housekeeping calls. A bad sector can keep a disk busy for seconds.
pub(crate) const RETRY_INTERVAL: u32 = 10;
const MARK_FORMAT: u8 = 0x82;

type BatchRow = (MetaTable, Vec<u8>, Option<Vec<u8>>);

/// The damaged chunks of a device. Reads find damage too, so it changes behind a shared reference.
#[derive(Debug, Default)]
pub(crate) struct Damage {
    sets: Mutex<Sets>,
    /// Rises when the set of damaged chunks changes. Zero means that there has been none, and no mark.
    revision: AtomicU64,
    /// The chunks that were reported as empty to a resync, which therefore must not build on their content.
    reported_empty: BTreeSet<ChunkId>,
    last_retried: Option<ChunkId>,
    calls_since_retry: u32,
}

#[derive(Debug, Default)]
struct Sets {
    damaged: BTreeSet<ChunkId>,
    marked: BTreeSet<ChunkId>,
}

impl Damage {
    pub(crate) fn new(marked: BTreeSet<ChunkId>, is_damaged: impl Fn(ChunkId) -> bool) -> Self {
        let revision = u64::from(!marked.is_empty()).into();
        let damaged = marked.iter().copied().filter(|id| is_damaged(*id)).collect();
        Self { sets: Mutex::new(Sets { damaged, marked }), revision, ..Self::default() }
    }

    /// Returns the deletion of a chunk's mark, if it has one.
    pub(crate) fn unmark(&self, id: ChunkId) -> Option<BatchRow> {
        (self.revision() > 0 && self.sets().marked.remove(&id)).then(|| mark_deletion(id))
    }

    /// Ends a chunk's damage. Returns whether it was damaged.
    pub(super) fn end(&self, id: ChunkId) -> bool {
        let was_damaged = self.revision() > 0 && self.sets().damaged.remove(&id);
        if was_damaged {
            self.revision.fetch_add(1, Ordering::Relaxed);
        }
        was_damaged
    }

    fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    fn sets(&self) -> MutexGuard<'_, Sets> {
        self.sets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store {
    /// Whether a chunk's row is known to be unreadable.
    pub fn is_damaged(&self, id: ChunkId) -> bool {
        self.damage.revision() > 0 && self.damage.sets().damaged.contains(&id)
    }

    /// Returns a number that changes with the set of damaged chunks, and is zero until there is one.
    pub fn damage_revision(&self) -> u64 {
        self.damage.revision()
    }

    /// Lists the damaged chunks of a PG.
    pub fn damaged_chunks(&self, pg: PgId) -> BTreeSet<ChunkId> {
        let is_of_pg = |id: &ChunkId| self.chunks.index.get(*id).is_some_and(|summary| summary.pg == pg);
        self.damage.sets().damaged.iter().copied().filter(is_of_pg).collect()
    }

    /// Notes that a resync has the checksums of a chunk, which are none if it is damaged. In that case the next
    /// [`Self::mark_unsynced`] or [`Self::set_version`] empties the chunk, even if its row is readable by then.
    pub fn note_compared(&mut self, id: ChunkId) {
        if self.is_damaged(id) {
            self.damage.reported_empty.insert(id);
        } else {
            self.damage.reported_empty.remove(&id);
        }
    }

    /// Makes a chunk empty and unsynced if it was reported as empty; see [`Self::note_compared`].
    pub(crate) fn empty_as_reported(&mut self, pg: PgId, id: ChunkId) -> Result<Option<Ticket>, ApplyError> {
        if !self.damage.reported_empty.contains(&id) {
            return Ok(None);
        }
        let ticket = self.submit(Record::new(Kind::Replace, pg, id), Lane::Replication)?;
        Ok(Some(ticket))
    }

    /// Ends the damage of a chunk whose content a change is about to drop. The change has just cached the chunk.
    pub(crate) fn drop_damaged_content(&mut self, id: ChunkId) {
        self.damage.reported_empty.remove(&id);
        if self.damage.end(id)
            && let Some((summary, chunk)) = self.chunks.index.get(id).zip(self.chunks.cache.get_mut(&id))
        {
            chunk.stable = summary.without_content();
            self.pager.forget(id);
        }
    }

    /// Reads the next damaged row again if that is due, because a read error may pass.
    pub(crate) fn retry_damaged_row(&mut self) {
        self.damage.calls_since_retry = (self.damage.calls_since_retry + 1) % RETRY_INTERVAL;
        if self.damage.calls_since_retry != 0 || self.poison().is_some() {
            return;
        }
        let after = self.damage.last_retried.map_or(Bound::Unbounded, Bound::Excluded);
        let sets = self.damage.sets();
        let next = sets.damaged.range((after, Bound::Unbounded)).next().or(sets.damaged.first()).copied();
        drop(sets);
        self.damage.last_retried = next;
        // An unsynced chunk must not reappear on a primary whose reconciliation has passed over it as damaged.
        let is_synced = |id| self.chunks.index.get(id).is_some_and(|summary| summary.entry().version.is_some());
        if let Some(id) = next.filter(|id| is_synced(*id) && !self.is_loading(*id)) {
            self.start_load(id, None);
        }
    }

    /// Records that a chunk's row cannot be read. Returns `None` if the device cannot continue without it.
    pub(super) fn note_damage(&self, summary: ChunkSummary, problem: &str) -> Option<RowError> {
        let chunk = summary.id;
        let mut sets = self.damage.sets();
        if !sets.damaged.contains(&chunk) {
            // Earlier releases know neither marks nor replacements, and damage in RocksDB is not confined to a row.
            if !self.superblock.self_contained || sets.damaged.len() >= MAX_DAMAGED {
                return None;
            }
            sets.damaged.insert(chunk);
            sets.marked.insert(chunk);
            drop(sets);
            self.damage.revision.fetch_add(1, Ordering::Relaxed);
            tracing::error!(device = %self.superblock.device, pg = %summary.pg, %chunk, "a chunk's row {problem}");
            planted!(ForgetDamage => return Some(RowError::Damaged { chunk }));
            self.commit(Batch::of(vec![mark(summary)]), Box::new(drop));
        }
        Some(RowError::Damaged { chunk })
    }

    /// Records that a chunk's row was read.
    pub(super) fn note_readable(&self, chunk: ChunkId) {
        if self.damage.end(chunk) {
            tracing::info!(device = %self.superblock.device, %chunk, "a chunk's row is readable again");
            self.commit(Batch::of(self.damage.unmark(chunk).into_iter().collect()), Box::new(drop));
        }
    }
}

pub(crate) fn mark(summary: ChunkSummary) -> BatchRow {
    let stripes = summary.stripes.to_fields().into_iter().filter(|_| !summary.stripes.is_empty());
    let fields = summary.to_fields().into_iter().chain(stripes).flat_map(u64::to_le_bytes);
    (MetaTable::Notes, row_key(summary.id), Some(std::iter::once(MARK_FORMAT).chain(fields).collect()))
}

pub(crate) fn mark_deletion(id: ChunkId) -> BatchRow {
    (MetaTable::Notes, row_key(id), None)
}

/// Loads the summaries in a device's marks.
pub(crate) fn load_marks(
    meta: &dyn MetaStore,
    device: DeviceUuid,
) -> Result<BTreeMap<ChunkId, ChunkSummary>, OpenError> {
    let mut marks = BTreeMap::new();
    for (key, row) in meta.rows(device, MetaTable::Notes)? {
        let Some(id) = chunk_of_key(&key) else { continue };
        let lengths = [FIELDS, FIELDS + STRIPE_FIELDS].map(|fields| fields * size_of::<u64>());
        let fields = row.strip_prefix(&[MARK_FORMAT]).filter(|fields| lengths.contains(&fields.len()));
        let fields = fields.ok_or_else(|| inconsistent(format!("the damage mark of chunk {id} has another format")))?;
        let field = |at: usize| fields.as_chunks().0.get(at).copied().map_or(0, u64::from_le_bytes);
        let stripes = StripeCounts::from_fields(|at| field(FIELDS + at));
        marks.insert(id, ChunkSummary { stripes, ..ChunkSummary::from_fields(field) });
    }
    Ok(marks)
}
