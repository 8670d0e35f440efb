//! Reads chunk rows from the database on demand.
//!
//! An operation that finds its row missing from the cache reads it synchronously, so no result depends on what is
//! cached. To keep the data thread from blocking, the owner prefetches rows before it needs them. A row that cannot be
//! read costs its chunk on a self-contained device (`damage`), and poisons any other store.

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use pflex_proto::{
    codec::CodecError,
    ids::{ChunkId, PgId},
};
use slab::Slab;

use super::{ChunkSummary, cache, saved_index};
use crate::{
    MetaTable, Store,
    chunk::{Chunk, Stable, row_key},
    device::{ReadKind, ReadTag, Started},
    error::{MetaError, RowError},
    meta::{RowResult, device_db::RowPlace},
    small_reads::Data,
    write_pipeline::Event,
};

/// Limit on the row reads in flight for background work.
pub(crate) const MAX_READ_AHEAD: usize = 128;
/// Limit on their size. Far below [`cache::ARRIVED_BYTES`], so that several scans do not displace one another's rows.
const MAX_READ_AHEAD_BYTES: usize = cache::ARRIVED_BYTES / 8;
/// Limit on all row reads in flight. Beyond it, a request reads its row synchronously.
const MAX_LOADS: usize = 1024;

/// A chunk's full state: borrowed from the cache, or read for one use.
pub(crate) enum Row<'a> {
    Cached(&'a Chunk),
    Read(Box<Chunk>),
}

impl Deref for Row<'_> {
    type Target = Chunk;

    fn deref(&self) -> &Chunk {
        match self {
            Self::Cached(chunk) => chunk,
            Self::Read(chunk) => chunk,
        }
    }
}

/// The result of reading a row, and of decoding it if it exists.
type DecodedRow = Result<Option<Result<(PgId, Stable), CodecError>>, MetaError>;

fn decode(row: RowResult) -> DecodedRow {
    row.map(|row| row.as_deref().map(Stable::decode_row))
}

#[derive(Debug)]
pub(super) struct Load {
    /// Identifies the read. The result of any other read of this chunk may be stale.
    serial: u64,
    /// The row's size in the cache if it is read for background work; `None` if a request waits for it.
    read_ahead_bytes: Option<usize>,
}

/// The asynchronous row reads in flight, and the cache's counters.
#[derive(Debug, Default)]
pub(crate) struct Pager {
    /// A chunk is removed from here when it enters the cache, so the row that a listed read returns is current.
    loads: BTreeMap<ChunkId, Load>,
    last_serial: u64,
    read_ahead: usize,
    read_ahead_bytes: usize,
    /// The results of finished reads: at most one for each read that was started.
    results: Arc<Mutex<Vec<(ChunkId, u64, DecodedRow)>>>,
    /// A read has ended since the owner was last woken.
    pub(crate) has_progress: bool,
    /// A request has missed the cache since the store was last polled.
    pub(crate) has_missed: bool,
    /// The device has an `io_uring`, through which a self-contained one reads the rows that requests wait for.
    pub(crate) has_ring: bool,
    /// The reads in that ring, each with its serial number.
    in_ring: Slab<(ChunkId, u64, RowPlace)>,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) blocking_loads: AtomicU64,
}

impl Pager {
    pub(crate) fn is_loading(&self, id: ChunkId) -> bool {
        self.loads.contains_key(&id)
    }

    pub(super) fn forget(&mut self, id: ChunkId) -> Option<Load> {
        let load = self.loads.remove(&id)?;
        if let Some(bytes) = load.read_ahead_bytes {
            self.read_ahead -= 1;
            self.read_ahead_bytes -= bytes;
        }
        self.has_progress = true;
        Some(load)
    }
}

impl Store {
    /// Starts loading the row of a chunk that a request is about to use. Returns `true` if the request need not wait;
    /// otherwise it should wait while [`Self::is_loading`] is true.
    pub fn prefetch(&mut self, id: ChunkId) -> bool {
        if self.chunks.cache.touch(id) {
            self.pager.hits += 1;
            return true;
        }
        let is_readable = self.poison().is_none() && !self.is_damaged(id);
        let Some(summary) = self.chunks.index.get(id).filter(|_| is_readable) else { return true };
        self.pager.misses += 1;
        if self.is_loading(id) {
            return false;
        }
        if let Some(is_cached) = self.load_through_ring(id) {
            return is_cached;
        }
        // One read from the page cache is cheaper than waking a thread for it. Several would delay other requests.
        let is_alone = !std::mem::replace(&mut self.pager.has_missed, true) && self.pager.loads.is_empty();
        if is_alone && self.meta.has_fast_reads() {
            let row = self.meta.get(self.superblock.uuid, MetaTable::Chunks, &row_key(id));
            if let Ok(chunk) = self.check_row(summary, decode(row)) {
                self.chunks.cache.insert(id, chunk, true);
            }
            return true;
        }
        self.pager.loads.len() >= MAX_LOADS || self.start_load(id, None)
    }

    /// Starts loading the row of a chunk for background work, unless too many such reads are in flight. Returns whether
    /// the chunk can be used now without waiting for a disk.
    pub fn read_ahead(&mut self, id: ChunkId) -> bool {
        if self.chunks.cache.get(&id).is_some() || self.poison().is_some() || self.is_damaged(id) {
            return true;
        }
        let Some(summary) = self.chunks.index.get(id) else { return true };
        let has_room = self.pager.read_ahead < MAX_READ_AHEAD && self.pager.read_ahead_bytes < MAX_READ_AHEAD_BYTES;
        has_room && !self.is_loading(id) && self.start_load(id, Some(cache::cached_bytes(&summary)))
    }

    /// Whether a chunk's row is being read. [`Self::poll_durable`] returns ready when such a read ends.
    pub fn is_loading(&self, id: ChunkId) -> bool {
        self.pager.is_loading(id) && self.poison().is_none()
    }

    /// Whether rows are being read for background work.
    pub const fn is_reading_ahead(&self) -> bool {
        self.pager.read_ahead > 0
    }

    /// Ensures that a chunk is cached if it exists. It stays so until another chunk is loaded or the store is polled.
    pub(crate) fn load(&mut self, id: ChunkId) -> Result<(), RowError> {
        if let Some(poison) = self.poison() {
            return Err(poison.clone().into());
        }
        if !self.chunks.cache.touch(id)
            && let Some(summary) = self.chunks.index.get(id)
        {
            let chunk = self.read_row(summary)?;
            self.insert_loaded(id, chunk);
        }
        Ok(())
    }

    /// Like [`Self::load`], for a chunk whose removal is being submitted. That discards the checksums, so the summary
    /// of a chunk without slots is enough. The removal pins the incomplete state and replaces it before a
    /// checkpoint sees it. A damaged chunk is left to [`Self::drop_damaged_content`].
    pub(crate) fn load_for_removal(&mut self, id: ChunkId) -> Result<(), RowError> {
        if self.chunks.cache.get(&id).is_none()
            && !self.is_damaged(id)
            && let Some(summary) = self.chunks.index.get(id).filter(|summary| !summary.may_have_slots())
        {
            self.insert_loaded(id, Chunk::new(summary.pg, summary.without_content()));
        }
        match self.load(id) {
            Ok(()) | Err(RowError::Damaged { .. }) => Ok(()),
            Err(error @ RowError::Poisoned(_)) => Err(error),
        }
    }

    /// Returns a chunk's full state without changing the cache; `None` if the store does not know the chunk.
    pub(crate) fn row(&self, id: ChunkId) -> Result<Option<Row<'_>>, RowError> {
        if let Some(chunk) = self.chunks.cache.get(&id) {
            return Ok(Some(Row::Cached(chunk)));
        }
        self.chunks.index.get(id).map(|summary| Ok(Row::Read(Box::new(self.read_row(summary)?)))).transpose()
    }

    /// Adds the rows of finished reads to the cache.
    pub(crate) fn receive_rows(&mut self) {
        let results = std::mem::take(&mut *self.pager.results.lock().unwrap_or_else(PoisonError::into_inner));
        for (id, serial, row) in results {
            if self.receive_row(id, serial, row) {
                self.chunks.cache.keep_arrived(id);
            }
        }
    }

    fn insert_loaded(&mut self, id: ChunkId, chunk: Chunk) {
        planted!(AcceptStaleRow => return self.chunks.cache.insert(id, chunk, true));
        self.pager.forget(id);
        self.chunks.cache.insert(id, chunk, true);
    }

    /// Starts to read a row without a thread. Returns whether it has finished already, or `None` if it cannot start.
    fn load_through_ring(&mut self, id: ChunkId) -> Option<bool> {
        let own = self.databases.own.as_ref().filter(|_| self.pager.has_ring && self.superblock.self_contained)?;
        let place = own.place_of(MetaTable::Chunks, &row_key(id))?;
        let (offset, length) = place.blocks();
        let pager = &mut self.pager;
        let started = self.device.start_read(offset, length, ReadTag::new(ReadKind::Row, pager.in_ring.vacant_key()));
        if matches!(started, Started::Refused) {
            return None;
        }
        pager.last_serial += 1;
        pager.loads.insert(id, Load { serial: pager.last_serial, read_ahead_bytes: None });
        let key = pager.in_ring.insert((id, pager.last_serial, place));
        if let Started::Cached(blocks) = started {
            self.on_row_read(key, Some(Ok(blocks)));
        }
        Some(!self.is_loading(id))
    }

    /// Takes a row from the ring. A thread repeats a read that has failed, because only the database can tell a damaged
    /// row from one that has moved.
    pub(crate) fn on_row_read(&mut self, key: usize, blocks: Data) {
        let (id, serial, place) = self.pager.in_ring.remove(key);
        let blocks = blocks.and_then(Result::ok);
        let own = self.databases.own.as_ref();
        if let Some(row) = own.zip(blocks.as_ref()).and_then(|(own, blocks)| own.row_at(&place, blocks)) {
            if self.poison().is_none() && self.receive_row(id, serial, Ok(Some(Stable::decode_row(row)))) {
                self.chunks.cache.keep_arrived(id);
            }
        } else if self.pager.loads.get(&id).is_some_and(|load| load.serial == serial) && self.start_load(id, None) {
            self.pager.has_progress = true;
        }
    }

    /// Starts an asynchronous read. Returns `true` if it has finished already.
    pub(super) fn start_load(&mut self, id: ChunkId, read_ahead_bytes: Option<usize>) -> bool {
        let pager = &mut self.pager;
        pager.last_serial += 1;
        let serial = pager.last_serial;
        pager.loads.insert(id, Load { serial, read_ahead_bytes });
        if let Some(bytes) = read_ahead_bytes {
            pager.read_ahead += 1;
            pager.read_ahead_bytes += bytes;
        }
        let results = Arc::clone(&pager.results);
        let sender = self.sender.clone();
        let done = move |row| {
            let row = decode(row);
            let mut results = results.lock().unwrap_or_else(PoisonError::into_inner);
            results.push((id, serial, row));
            if results.len() == 1 {
                drop(sender.send(Event::RowsRead));
            }
        };
        self.meta.get_async(self.superblock.uuid, MetaTable::Chunks, row_key(id), Box::new(done));
        let finished = pager.results.lock().unwrap_or_else(PoisonError::into_inner).pop_if(|last| last.1 == serial);
        let Some((.., row)) = finished else { return false };
        let had_progress = pager.has_progress;
        self.receive_row(id, serial, row);
        // Nobody waits for this row, so the owner need not be woken.
        self.pager.has_progress = had_progress;
        true
    }

    /// Adds the result of an asynchronous read to the cache. Returns `false` if it is stale or has failed.
    fn receive_row(&mut self, id: ChunkId, serial: u64, row: DecodedRow) -> bool {
        if self.pager.loads.get(&id).is_none_or(|load| load.serial != serial) {
            return false;
        }
        let is_for_request = self.pager.forget(id).is_some_and(|load| load.read_ahead_bytes.is_none());
        let Some(Ok(chunk)) = self.chunks.index.get(id).map(|summary| self.check_row(summary, row)) else {
            return false;
        };
        self.chunks.cache.insert(id, chunk, is_for_request);
        true
    }

    fn read_row(&self, summary: ChunkSummary) -> Result<Chunk, RowError> {
        if self.is_damaged(summary.id) {
            return Err(RowError::Damaged { chunk: summary.id });
        }
        self.pager.blocking_loads.fetch_add(1, Ordering::Relaxed);
        self.check_row(summary, decode(self.meta.get(self.superblock.uuid, MetaTable::Chunks, &row_key(summary.id))))
    }

    /// Checks a chunk's row against the index. On failure the chunk is damaged, or the store is poisoned.
    fn check_row(&self, summary: ChunkSummary, row: DecodedRow) -> Result<Chunk, RowError> {
        const DURING: &str = "a metadata read";
        let ChunkSummary { id, pg, .. } = summary;
        let problem = match row {
            Ok(Some(Ok((_, stable)))) if ChunkSummary::of(id, pg, &stable) == summary => {
                self.note_readable(id);
                return Ok(Chunk::new(pg, stable));
            }
            Ok(Some(Ok(_))) => "differs from the chunk index".into(),
            Ok(None) => "is missing".into(),
            Ok(Some(Err(error))) => match self.note_damage(summary, "is damaged") {
                Some(damaged) => return Err(damaged),
                None => format!("is damaged ({error})"),
            },
            Err(error) => {
                let damaged = self.note_damage(summary, &format!("cannot be read: {}", error.message));
                return Err(damaged.unwrap_or_else(|| self.poisoned_by(DURING, error).into()));
            }
        };
        // The saved index may be at fault, so the next open rebuilds it and checks every row.
        self.commit(saved_index::invalidation(), Box::new(drop));
        let message = format!("the row of chunk {id} in {} {problem}", self.superblock.metadata_name());
        Err(self.poisoned_by(DURING, MetaError { message }).into())
    }
}
