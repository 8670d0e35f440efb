//! The store's mutating operations. Each change is fully validated before it has any effect (safety rule S4), then made
//! visible to later reads and listings, and handed to the pipeline that makes it durable.

use std::{
    ops::Bound,
    sync::{Arc, atomic::Ordering},
};

use pflex_proto::ids::{ChunkId, PgId, Sequence, Version, VolatilityId, VtreeId};

use super::{
    DirtyKey, DropProgress, Stats, Store,
    block_bitmap::BlockSet,
    chunk::{Chunk, Pending, Stable},
    chunk_table::{ChunkFilter, ChunkSummary, end_of_tree},
    erasure::shard_stack::{owner_tree, shard_pg, shard_tree},
    error::ApplyError,
    journal::{
        record::{Kind, MAX_OPERATIONS, Record},
        ring::{HEADER_BYTES, MAX_GROUP_BYTES, Ring},
    },
    layers::changes::stack_of,
    types::{BlockRange, ChunkEntry, ChunkState, Client, Fix, Lane, OperationSnapshot, OrderedWrite, Run, Ticket},
    write_pipeline::Work,
};

impl Store {
    /// Applies a write that the primary has ordered: data, chunk version and operation id in one atomic step (safety
    /// rules S4, S7).
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn apply(&mut self, write: OrderedWrite) -> Result<Ticket, ApplyError> {
        self.apply_over(write, &BlockSet::EMPTY.complement())
    }

    /// Applies an ordered write. `below` is the set of blocks with data visible from lower layers; zero markers are
    /// recorded only for those.
    pub(super) fn apply_over(&mut self, write: OrderedWrite, below: &BlockSet) -> Result<Ticket, ApplyError> {
        self.apply_as(Kind::Write, write, below)
    }

    /// Like [`Self::apply`], but a write of a whole damaged chunk replaces it. The caller must know that the chunk's
    /// tree has no layer above 0.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn apply_or_replace(&mut self, write: OrderedWrite) -> Result<Ticket, ApplyError> {
        let replaces = write.run.blocks.is_whole() && self.is_damaged(write.chunk);
        self.apply_as(if replaces { Kind::Replace } else { Kind::Write }, write, &BlockSet::EMPTY.complement())
    }

    fn apply_as(&mut self, kind: Kind, write: OrderedWrite, below: &BlockSet) -> Result<Ticket, ApplyError> {
        self.check_order(kind, write.pg, write.chunk, write.version)?;
        let mut record = Record::new(kind, write.pg, stack_of(write.chunk));
        record.version = write.version;
        record.watermark = write.watermark;
        record.volatility = write.volatility;
        record.write(write.chunk, write.run, below);
        record.set_origin(write.origin);
        self.submit(record, write.lane)
    }

    /// Checks that a chunk can take an ordered write with the version `offered`.
    pub(super) fn check_order(&self, kind: Kind, pg: PgId, chunk: ChunkId, offered: Version) -> Result<(), ApplyError> {
        match self.chunk_state(pg, stack_of(chunk))? {
            ChunkState::Unsynced if kind == Kind::Replace => Ok(()),
            ChunkState::Unsynced => Err(ApplyError::WrongState { chunk, needs: "synced" }),
            ChunkState::At(present) if present >= offered => Err(ApplyError::StaleVersion { chunk, present, offered }),
            ChunkState::At(_) | ChunkState::Absent => Ok(()),
        }
    }

    /// Makes a chunk of an in-sync replica equal to the primary's, operation ids included, in one atomic step (safety
    /// rules S1, S7).
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn fix_chunk(&mut self, fix: Fix) -> Result<Ticket, ApplyError> {
        self.fix_stack(fix, Vec::new())
    }

    /// Marks a chunk of a joining replica as unsynced, creating it if missing. It matches no version until
    /// [`Self::set_version`] (safety rule S10).
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn mark_unsynced(&mut self, pg: PgId, chunk: ChunkId) -> Result<Ticket, ApplyError> {
        self.chunk_state(pg, chunk)?;
        match self.empty_as_reported(pg, chunk)? {
            Some(ticket) => Ok(ticket),
            None => self.submit(Record::new(Kind::MarkUnsynced, pg, chunk), Lane::Replication),
        }
    }

    /// Writes blocks of an unsynced chunk. They become durable after the unsynced mark, even if the caller did not wait
    /// for the mark.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn write_blocks(&mut self, pg: PgId, chunk: ChunkId, runs: Vec<Run>) -> Result<Ticket, ApplyError> {
        if self.chunk_state(pg, chunk)? != ChunkState::Unsynced {
            return Err(ApplyError::WrongState { chunk, needs: "unsynced" });
        }
        let mut record = Record::new(Kind::Blocks, pg, chunk);
        record.runs = runs;
        self.submit(record, Lane::Replication)
    }

    /// Completes the resync of a chunk, which then equals the primary's at `version`. `None` removes the chunk.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn set_version(&mut self, pg: PgId, chunk: ChunkId, version: Option<Version>) -> Result<Ticket, ApplyError> {
        self.chunk_state(pg, chunk)?;
        self.empty_as_reported(pg, chunk)?;
        let kind = if version.is_some() { Kind::SetVersion } else { Kind::Remove };
        let mut record = Record::new(kind, pg, chunk);
        record.version = version.unwrap_or(Version::ZERO);
        self.submit(record, Lane::Replication)
    }

    /// Rewrites corrupt blocks with data that another replica had at `version` (safety rule S13). The chunk's version
    /// does not change.
    ///
    /// # Errors
    /// [`ApplyError::WrongState`] if the chunk is not at `version`, or a block is coded. The store is unchanged on
    /// error.
    pub fn repair(&mut self, pg: PgId, chunk: ChunkId, version: Version, run: Run) -> Result<Ticket, ApplyError> {
        let stack = stack_of(chunk);
        if self.chunk_state(pg, stack)? != ChunkState::At(version) {
            return Err(ApplyError::WrongState { chunk, needs: "at the version of the repair" });
        }
        // The block would become local on this replica alone (E5).
        self.load(stack)?;
        let coded = self.chunks.cache.get(&stack).map(|entry| entry.visible().coded_in(chunk.layer));
        if coded.is_some_and(|coded| run.blocks.blocks().any(|block| coded.contains(block))) {
            return Err(ApplyError::WrongState { chunk, needs: "stored on the replica" });
        }
        let mut record = Record::new(Kind::Blocks, pg, stack);
        record.write(chunk, run, &BlockSet::EMPTY.complement());
        self.submit(record, Lane::Replication)
    }

    /// Replaces a PG's table of executed operations, its commit watermark, which may decrease (safety rule S1), and the
    /// watermark's volatility id (S14, S25). After recovery the PG's highest write sequence is at least `last`.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn replace_operations(
        &mut self,
        pg: PgId,
        operations: OperationSnapshot,
        watermark: Sequence,
        volatility: VolatilityId,
        last: Sequence,
    ) -> Result<Ticket, ApplyError> {
        let mut record = Record::new(Kind::ReplaceOperations, pg, ChunkId::default());
        record.operations = operations;
        record.watermark = watermark;
        record.volatility = volatility;
        record.version.sequence = last;
        self.submit(record, Lane::Replication)
    }

    /// Removes up to `limit` chunks of a deleted volume tree, in any PG, without tombstones. Returns the number
    /// found, including those whose rows are still being read; 0 means that none are left. Skips unsynced chunks,
    /// because a resync is writing them. The tree's shard stacks count as its chunks.
    ///
    /// Their operation ids stay: a volume that has moved to another tree in the same PG has no others (layer rule L17).
    ///
    /// # Errors
    /// Only when the store is poisoned.
    pub fn trim_tree(&mut self, vtree: VtreeId, limit: usize) -> Result<usize, ApplyError> {
        let all = |vtree| self.summaries_of_tree(ChunkId { vtree, ..ChunkId::default() }, ChunkFilter::All);
        let of_tree = all(vtree).chain(all(shard_tree(vtree)));
        let here = |pg: PgId| self.pgs.get(&pg).is_none_or(|pg| !pg.dropping);
        let is_idle = |it: &ChunkSummary| matches!(it.state, ChunkState::At(_)) || self.is_damaged(it.id);
        let synced = of_tree.filter(|summary| is_idle(summary) && here(summary.pg));
        let chunks: Vec<_> = synced.take(limit).collect();
        self.remove_without_blocking(&chunks, true)?;
        Ok(chunks.len())
    }

    /// Drops the operation ids of clients for which `is_deleted` is true, because their volumes are deleted. The next
    /// checkpoint persists this; after an earlier crash the ids reappear and are dropped again.
    pub fn forget_clients(&mut self, is_deleted: impl Fn(Client) -> bool) {
        for (pg, entry) in &mut self.pgs {
            if entry.visible.forget(&is_deleted) | entry.durable.forget(&is_deleted) {
                self.dirty.mark(DirtyKey::Pg(*pg), self.pipeline.folded);
            }
        }
    }

    /// Removes a PG: chunks, operation ids and watermark. Changes to the PG are refused until the removal is durable.
    /// Its shard PG is removed too, but possibly later.
    ///
    /// # Errors
    /// Only when the store is poisoned or the PG is already being dropped.
    pub fn drop_pg(&mut self, pg: PgId) -> Result<Ticket, ApplyError> {
        if shard_pg(pg) != pg && self.pgs.get(&shard_pg(pg)).is_some_and(|shards| !shards.dropping) {
            self.drop_pg(shard_pg(pg))?;
        }
        let chunks: Vec<_> = self.versions(pg, None).into_iter().map(|entry| entry.chunk).collect();
        self.remove_chunks(pg, &chunks)?;
        self.space.release(pg);
        self.release_blocks(pg, None);
        let ticket = self.submit(Record::new(Kind::DropPg, pg, ChunkId::default()), Lane::Replication)?;
        if let Some(entry) = self.pgs.get_mut(&pg) {
            entry.dropping = true;
        }
        Ok(ticket)
    }

    /// Removes up to `limit` chunks of a PG without tombstones, or the PG itself once it has no chunks. Call
    /// [`Self::delete_configs`] first, then repeat this call until it returns [`DropProgress::All`]. The PG's shard
    /// PG is removed first.
    ///
    /// # Errors
    /// Only when the store is poisoned.
    pub fn drop_some(&mut self, pg: PgId, limit: usize) -> Result<DropProgress, ApplyError> {
        let pg = if self.pgs.contains_key(&shard_pg(pg)) { shard_pg(pg) } else { pg };
        let Some(entry) = self.pgs.get(&pg) else { return Ok(DropProgress::All) };
        if entry.dropping {
            return Ok(DropProgress::Last);
        }
        if entry.chunks() == 0 {
            return self.drop_pg(pg).map(|_| DropProgress::Last);
        }
        self.remove_some(pg, limit).map(|()| DropProgress::Some)
    }

    /// Removes up to `limit` chunks of a PG without tombstones. The PG and its shards stay.
    ///
    /// # Errors
    /// Only when the store is poisoned.
    pub fn remove_some(&mut self, pg: PgId, limit: usize) -> Result<(), ApplyError> {
        let Some(entry) = self.pgs.get(&pg) else { return Ok(()) };
        // Continue where the last batch ended, because a search from the start passes the chunks of all other PGs.
        let from = entry.drop_from;
        let filter = ChunkFilter::Pg(pg);
        let mut chunks: Vec<_> = self.summaries(from.., filter).take(limit.min(entry.chunks())).collect();
        if chunks.is_empty() {
            chunks.extend(self.summaries(..from, filter).take(limit));
        }
        if let Some((entry, first)) = self.pgs.get_mut(&pg).zip(chunks.first()) {
            entry.drop_from = first.id;
        }
        self.remove_without_blocking(&chunks, false)
    }

    /// Removes those chunks that need no row or have it cached, and reads the rows of the others ahead.
    fn remove_without_blocking(&mut self, chunks: &[ChunkSummary], keeps_ids: bool) -> Result<(), ApplyError> {
        for summary in chunks {
            if !summary.may_have_slots() || self.read_ahead(summary.id) {
                let mut record = Record::new(Kind::Remove, summary.pg, summary.id);
                if let Some(pg) = self.pgs.get(&summary.pg).filter(|_| keeps_ids) {
                    record.operations.entries = pg.visible.of_chunk(summary.id);
                }
                self.submit(record, Lane::Replication)?;
            }
        }
        Ok(())
    }

    pub(crate) fn remove_chunks(&mut self, pg: PgId, chunks: &[ChunkId]) -> Result<Option<Ticket>, ApplyError> {
        let mut last = None;
        for chunk in chunks {
            last = Some(self.submit(Record::new(Kind::Remove, pg, *chunk), Lane::Replication)?);
        }
        Ok(last)
    }

    /// Reserves a unit for a chunk that has none (safety rule S4), leaving `keep` units free. Returns `false` if there
    /// is no space. Idempotent. The reservation lasts until the chunk is written or [`Self::release_reservations`] is
    /// called, and is not persisted. For layers above 0 use [`Self::reserve_blocks`].
    pub fn reserve(&mut self, pg: PgId, chunk: ChunkId, keep: usize) -> bool {
        let is_reserved = self.has_unit(chunk) || self.space.reserve(pg, chunk, keep);
        self.space.has_refused_unit |= !is_reserved;
        is_reserved
    }

    /// Whether a change of this PG is waiting for journal space. Reads already see such a change, but it may not become
    /// durable soon.
    pub fn is_journal_blocked(&self, pg: PgId) -> bool {
        self.pgs.get(&pg).is_some_and(|pg| pg.queued > 0)
    }

    /// Whether layer 0 of the chunk has its MiB, as a unit or scattered, so that writing to it needs no space.
    pub fn has_unit(&self, chunk: ChunkId) -> bool {
        self.chunks.status(chunk).is_some_and(|(.., has_unit)| has_unit) && !self.is_damaged(chunk)
    }

    /// Whether the store has any chunk of this volume tree.
    pub fn has_chunk_of(&self, vtree: VtreeId) -> bool {
        self.summaries_of_tree(ChunkId { vtree, ..ChunkId::default() }, ChunkFilter::All).next().is_some()
    }

    /// Releases a chunk's unused space reservation.
    pub fn release_reservation(&mut self, pg: PgId, chunk: ChunkId) {
        self.space.release_one(pg, chunk);
    }

    /// Releases all unused space reservations of a PG.
    pub fn release_reservations(&mut self, pg: PgId) {
        self.space.release(pg);
        self.release_blocks(pg, None);
    }

    /// Lists a PG's chunks with a sequence greater than `above` (all if `None`), plus all unsynced chunks. Includes
    /// tombstones and reflects pending changes. The order is unspecified.
    pub fn versions(&self, pg: PgId, above: Option<Sequence>) -> Vec<ChunkEntry> {
        let Some(entry) = self.pgs.get(&pg) else { return Vec::new() };
        entry.list_above(above).unwrap_or_else(|| {
            let all = self.summaries(.., ChunkFilter::Pg(pg)).take(entry.chunks()).map(|summary| summary.entry());
            all.filter(|entry| entry.version.is_none_or(|version| Some(version.sequence) > above)).collect()
        })
    }

    /// Like [`Self::versions`], but returns `None` if the answer takes a scan of the index.
    pub fn recent_versions(&self, pg: PgId, above: Option<Sequence>) -> Option<Vec<ChunkEntry>> {
        self.pgs.get(&pg).map_or(Some(Vec::new()), |entry| entry.list_above(above))
    }

    /// Returns the number of a PG's chunks, including tombstones.
    pub fn chunk_count(&self, pg: PgId) -> usize {
        self.pgs.get(&pg).map_or(0, |entry| entry.chunks())
    }

    /// Returns a chunk's id and version including pending changes, or `None` if the chunk does not exist.
    pub fn chunk(&self, chunk: ChunkId) -> Option<ChunkEntry> {
        let (_, state, _) = self.chunks.status(chunk)?;
        (state != ChunkState::Absent).then(|| ChunkEntry { chunk, version: state.version() })
    }

    /// Returns a copy of a PG's table of executed client operations, which detects retries.
    pub fn operations(&self, pg: PgId) -> OperationSnapshot {
        self.pgs.get(&pg).map(|pg| pg.visible.snapshot()).unwrap_or_default()
    }

    /// Returns a PG's latest commit watermark, and the volatility id that changes when unflushed writes may have been
    /// lost.
    pub fn watermark(&self, pg: PgId) -> Option<(Sequence, VolatilityId)> {
        Some(self.pgs.get(&pg)?.visible.watermark())
    }

    /// Returns the store's space, journal and checkpoint statistics.
    pub fn stats(&self) -> Stats {
        let mut stats = self.pipeline.stats();
        stats.units_total = self.space.total() - self.units_of_metadata();
        stats.units_available = self.space.available_with_grants() as u32;
        stats.units_unbacked = self.space.unbackable() as u32;
        stats.units_reserved = self.space.reserved() as u32;
        stats.units_quarantined = (self.space.quarantined + self.space.discarding()) as u32;
        stats.journal_bytes = self.ring.bytes();
        stats.journal_used_bytes = self.ring.used();
        stats.blocks_packed = self.packed.free() as u64;
        stats.layers = self.chunks.index.layers();
        stats.chunks = self.chunks.len() as u64;
        stats.dirty = self.dirty.len() as u64;
        stats.checkpoints = self.checkpoint.completed();
        stats.durable_groups = self.pipeline.folded.sequence;
        stats.index_bytes = self.resident_bytes();
        stats.cache_bytes = self.chunks.cache.bytes() as u64;
        stats.cache_limit_bytes = self.budget.cache_bytes;
        stats.cache_hits = self.pager.hits;
        stats.cache_misses = self.pager.misses;
        stats.blocking_loads = self.pager.blocking_loads.load(Ordering::Relaxed);
        stats
    }

    /// Lists the volume trees that have chunks or shards in this store, in ascending order.
    pub fn vtrees(&self) -> Vec<VtreeId> {
        let first =
            |from| self.summaries((from, Bound::Unbounded), ChunkFilter::All).next().map(|first| first.id.vtree);
        // Skip from tree to tree: each may have millions of chunks.
        let trees = std::iter::successors(first(Bound::Unbounded), |tree| first(Bound::Excluded(end_of_tree(*tree))));
        let mut trees: Vec<_> = trees.map(owner_tree).collect();
        trees.sort_unstable();
        trees.dedup();
        trees
    }

    /// Returns the chunk's visible state, or an error if the chunk belongs to another PG. A chunk belongs to its PG
    /// until its removal is durable, because only the changes of one PG keep their order while they wait for journal
    /// space (safety rule S4).
    pub(super) fn chunk_state(&self, pg: PgId, chunk: ChunkId) -> Result<ChunkState, ApplyError> {
        let is_pending = || self.chunks.cache.get(&chunk).is_some_and(|entry| !entry.pending.is_empty());
        match self.chunks.status(chunk) {
            Some((present, state, _)) if present != pg && (state != ChunkState::Absent || is_pending()) => {
                Err(ApplyError::WrongPg { chunk, present, offered: pg })
            }
            Some((_, state, _)) => Ok(state),
            None => Ok(ChunkState::Absent),
        }
    }

    /// Entry point of every change: runs the common checks, allocates space if needed, makes the change visible and
    /// queues it for the journal.
    pub(super) fn submit(&mut self, mut record: Record, lane: Lane) -> Result<Ticket, ApplyError> {
        if let Some(poison) = self.poison() {
            return Err(poison.clone().into());
        }
        if self.pgs.get(&record.pg).is_some_and(|pg| pg.dropping) {
            return Err(ApplyError::Dropping { pg: record.pg });
        }
        let above = record.upper.iter().flat_map(|above| &above.runs).map(|change| &change.run);
        if !record.runs.iter().chain(above).all(Run::is_well_formed) {
            return Err(ApplyError::BadRun { chunk: record.chunk });
        }
        if record.kind.is_chunk_change() && !record.drops_content() {
            self.load(record.chunk)?;
        }
        if let Some(entry) = self.chunks.cache.get(&record.chunk).filter(|entry| entry.is_emptied_by(&record)) {
            // The change zeroes the chunk's last data, so rewrite it as zeroing the whole chunk, which frees the
            // chunk's 1 MiB unit.
            record.keep_coded_base(entry.visible());
            record.runs = vec![Run::zeros(BlockRange::WHOLE)];
        }
        let bytes = record.encoded_bytes(false);
        let limit = MAX_GROUP_BYTES - HEADER_BYTES;
        if bytes > limit || record.operations.entries.len() > MAX_OPERATIONS {
            return Err(ApplyError::TooLarge { bytes, limit });
        }
        if self.adds_metadata_only(&record) && self.is_metadata_exhausted() {
            return Err(ApplyError::NoSpace { device: self.superblock.uuid });
        }
        if let Some(stripes) = record.upper.as_ref().and_then(|above| above.stripes.as_ref()) {
            self.allow_coding()?;
            // A stripe's checksums cannot be converted, and its primary may have a newer map.
            if stripes.has_xxh3() {
                self.allow_xxh3()?;
            }
        }
        if record.upper.is_some()
            && self.allow_layers().is_err()
            && let Some(poison) = self.poison()
        {
            return Err(poison.clone().into());
        }
        if record.drops_content() {
            self.load_for_removal(record.chunk)?;
        }
        if record.kind.is_chunk_change() {
            let slots = self.assign_slots(&mut record)?;
            if let Err(error) = self.claim_unit(&mut record) {
                self.free_slots(slots);
                return Err(error);
            }
            self.move_overwritten_base(&mut record);
        }
        if record.drops_content() {
            self.drop_damaged_content(record.chunk);
        }
        let ticket = self.pipeline.next_ticket();
        self.moving.on_change(&record);
        let record = Arc::new(record);
        self.make_visible(ticket, &record);
        let pg = self.pgs.entry(record.pg).or_default();
        pg.begin(ticket);
        // While earlier changes of the PG wait for journal space in a lane (the client or replication queue), use the
        // same lane to preserve their order.
        let lane = if pg.queued > 0 { pg.lane.unwrap_or(lane) } else { lane };
        pg.queued += 1;
        pg.lane = Some(lane);
        self.pipeline.queue(Work { ticket, ring_bytes: Ring::cost(record.encoded_bytes(false)), record, lane });
        self.advance();
        Ok(ticket)
    }

    /// Whether a write leaves a tombstone or zero markers, which no reservation of space covers.
    fn adds_metadata_only(&self, record: &Record) -> bool {
        let mut above = record.upper.iter().flat_map(|above| &above.runs);
        record.kind == Kind::Write
            && !record.has_stripes()
            && !record.has_data()
            && above.clone().all(|change| change.run.data.is_none())
            && (above.any(|change| change.is_zero_marker) || self.chunk(record.chunk).is_none())
    }

    /// Allocates a unit (1 MiB extent) for a chunk that gets its first data, or records that the chunk releases its
    /// unit (safety rule S4).
    fn claim_unit(&mut self, record: &mut Record) -> Result<(), ApplyError> {
        let entry = self.chunks.cache.get_mut(&record.chunk);
        if record.has_data() && (entry.as_ref().is_none_or(|entry| !entry.claimed) || record.empties_chunk()) {
            let taken = self.space.allocate(record.pg, record.chunk);
            record.unit = Some(taken.ok_or(ApplyError::NoSpace { device: self.superblock.uuid })?);
        }
        let entry = match entry {
            Some(entry) => entry,
            None => {
                self.chunks.cache.insert(record.chunk, Chunk::new(record.pg, Stable::default()), true);
                self.chunks.cache.get_mut(&record.chunk).expect("the chunk was cached just now")
            }
        };
        entry.pg = record.pg;
        if record.empties_chunk() || record.merges_base_layer() {
            entry.claimed = false;
        }
        entry.claimed |= record.has_data();
        Ok(())
    }

    /// Makes a submitted change visible to reads and chunk listings, before it is durable.
    fn make_visible(&mut self, ticket: Ticket, record: &Arc<Record>) {
        let pg = self.pgs.entry(record.pg).or_default();
        pg.visible.apply(record);
        if record.kind.is_chunk_change()
            && let Some((old, new)) =
                self.chunks.push_pending(record.chunk, Pending { ticket, record: Arc::clone(record) })
        {
            pg.reindex(record.chunk, old, new);
        }
    }
}
