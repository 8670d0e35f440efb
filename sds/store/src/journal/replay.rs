//! Recovery at open: loads a device's index and PG rows, and replays the journal over the rows of
//! the chunks that it changes. Writes nothing.

use std::{collections::BTreeMap, ops::Bound};

use pflex_proto::{
    codec::CodecError,
    ids::{ChunkId, DeviceUuid, PgId, PgIndex, PoolId},
};

use super::{
    record::{Kind, Record, UnitId},
    ring::{Position, Replay},
    rollback_detection::ProgressRecord,
};
use crate::{
    ChunkFilter, ChunkSummary, DirtyIndex, DirtyKey, MemoryBudget, MetaTable, Superblock,
    block_bitmap::BlockSet,
    chunk::{Chunk, Stable, row_key},
    chunk_table::{
        ChunkTable,
        damage::{Damage, load_marks},
        salvage::Salvage,
        saved_index::SavedIndex,
        slot_map::SlotToggles,
    },
    device::Device,
    discards::Pace,
    error::OpenError,
    layers::slot_allocator::SlotAllocator,
    meta::{Batch, MetaStore},
    pg::{self, Operations},
    pg_split::PoolSplits,
    space_allocator::UnitAllocator,
};

/// A device's state after journal replay.
pub(crate) struct Recovered {
    pub(crate) chunks: ChunkTable,
    pub(crate) saved_index: SavedIndex,
    /// The slots of all chunk rows, if the index was rebuilt from the rows and has yet to be saved.
    pub(crate) rebuilt: Option<SlotToggles>,
    /// The marks and rows of damaged chunks, which are saved with the rebuilt index.
    pub(crate) salvaged: Batch,
    pub(crate) damage: Damage,
    salvage: Salvage,
    pub(crate) space: UnitAllocator,
    pub(crate) packed: SlotAllocator,
    pub(crate) pgs: BTreeMap<PgId, (u64, Operations)>,
    pub(crate) splits: PoolSplits,
    pub(crate) dirty: DirtyIndex,
    pub(crate) tail: Position,
    pub(crate) head: Position,
    pub(crate) next_record: u64,
    pub(crate) groups: u64,
    pub(crate) progress: ProgressRecord,
    /// The device offsets of the journal's unreadable blocks, none of which is needed.
    pub(crate) unreadable: Vec<u64>,
}

/// What a device is recovered from.
pub(crate) struct Recovery<'a> {
    pub(crate) device: &'a dyn Device,
    pub(crate) meta: &'a dyn MetaStore,
    pub(crate) superblock: &'a Superblock,
    pub(crate) tail: Position,
    pub(crate) splits: PoolSplits,
    pub(crate) budget: MemoryBudget,
    /// The units of the device's own database.
    pub(crate) metadata_units: Vec<UnitId>,
    /// Chunks may be given up although the disk's errors in reading their rows may pass.
    pub(crate) may_give_up: bool,
    /// The journal may end at an unreadable block, although that may hide an acknowledged group.
    pub(crate) may_lose_end: bool,
}

impl Recovery<'_> {
    /// Recovers the device with its saved index if that is usable, and otherwise from all chunk rows.
    pub(crate) fn run(&self) -> Result<Recovered, OpenError> {
        match self.attempt(true) {
            Err(error @ (OpenError::Inconsistent { .. } | OpenError::Codec { .. })) => {
                tracing::warn!(device = %self.superblock.uuid, %error, "the saved chunk index is unusable; rebuilding it");
                self.attempt(false)
            }
            Err(OpenError::Meta(error)) if self.superblock.self_contained => {
                tracing::warn!(device = %self.superblock.uuid, %error, "cannot read a row; rebuilding the chunk index");
                self.attempt(false)
            }
            recovered => recovered,
        }
    }

    fn attempt(&self, trusts_index: bool) -> Result<Recovered, OpenError> {
        let &Self { device, meta, superblock, tail, .. } = self;
        let mut replay = Replay::new(device, superblock, tail, self.may_lose_end)?;
        let progress = load_progress(meta, superblock)?;
        // Check before replay that the metadata database is not outdated: its journal tail could point at space that
        // has been overwritten.
        let incomplete = |what| OpenError::Incomplete { superblock: Box::new(*superblock), what };
        progress.check_batches(replay.maxima.batches, superblock.metadata_name()).map_err(incomplete)?;
        let mut marks = load_marks(meta, superblock.uuid)?;
        let mut recovered = self.load_tables(progress, trusts_index, &marks)?;
        while let Some(group) = replay.next_group()? {
            recovered.groups += 1;
            let mut payload = group.payload;
            for number in (group.first_record..).take(group.records as usize) {
                let (record, placed) = Record::decode(&mut payload).map_err(codec("journal record"))?;
                if record.kind.is_chunk_change() && recovered.salvage.follow(&record) {
                    recovered.load_chunk(meta, superblock.uuid, record.chunk, record.pg)?;
                }
                recovered.replay(&record, placed, number, group.at);
            }
            if !payload.is_empty() {
                return Err(inconsistent(format!(
                    "journal group {} has trailing bytes after its records",
                    group.at.sequence
                )));
            }
        }
        let last = replay.maxima.group.min(replay.next.sequence - 1);
        progress.check_journal(last, superblock.metadata_name()).map_err(incomplete)?;
        recovered.head = replay.next;
        recovered.unreadable = replay.unreadable;
        let Recovered { salvage, chunks, pgs, .. } = &mut recovered;
        // Without its row and its summary, a chunk's PG is known only if the device has a single pool.
        let only_pool = self.splits.last().filter(|split| pgs.keys().all(|pg| pg.pool == split.into.pool));
        let pg_of = |id| only_pool.map(|split| split.into.pg_of(PgId { pool: split.into.pool, ..PgId::default() }, id));
        let salvaged = std::mem::take(salvage).finish(chunks, &mut marks, pg_of, self.may_give_up);
        let is_damaged = |id| chunks.cache.get(&id).is_none() && chunks.index.get(id).is_some();
        let damage = Damage::new(marks.into_keys().collect(), is_damaged);
        recovered.salvaged = salvaged.map_err(incomplete)?;
        recovered.damage = damage;
        (recovered.space, recovered.packed) = self.build_allocators(&recovered)?;
        Ok(recovered)
    }

    fn load_tables(
        &self,
        progress: ProgressRecord,
        trusts_index: bool,
        marks: &BTreeMap<ChunkId, ChunkSummary>,
    ) -> Result<Recovered, OpenError> {
        let meta = self.meta;
        let uuid = self.superblock.uuid;
        let saved = if trusts_index { SavedIndex::load(meta, uuid, progress)? } else { None };
        let mut unreadable = Vec::new();
        let (saved_index, index, rebuilt) = match saved {
            Some((saved, index)) => (saved, index, None),
            None => SavedIndex::rebuild(meta, uuid, &mut unreadable)
                .map(|(saved, index, slots)| (saved, index, Some(slots)))?,
        };
        let salvage = match unreadable.first() {
            None => Salvage::default(),
            Some(id) if !self.superblock.self_contained => {
                return Err(inconsistent(format!("the row of chunk {id} is empty")));
            }
            Some(_) => {
                let saved = SavedIndex::load(meta, uuid, progress).ok().flatten();
                let known = |id| saved.as_ref().and_then(|(_, index)| index.get(id)).or(marks.get(&id).copied());
                Salvage::new(meta, uuid, unreadable, known)
            }
        };
        let mut pgs = BTreeMap::new();
        let mut last = saved_index.last_record().max(self.splits.newest_record());
        for (key, row) in meta.rows(uuid, MetaTable::Pgs)? {
            let (record, table) = Operations::decode_row(&row).map_err(codec("placement group row"))?;
            last = record.max(last);
            let id = pg_of_key(&key).ok_or_else(|| inconsistent(format!("placement group key {key:?}")))?;
            pgs.insert(id, (record, table));
        }
        let mut chunks = ChunkTable::new(index);
        chunks.cache.set_limit(self.budget.cache_bytes);
        Ok(Recovered {
            chunks,
            saved_index,
            rebuilt,
            salvaged: Batch::default(),
            damage: Damage::default(),
            salvage,
            space: UnitAllocator::default(),
            packed: SlotAllocator::default(),
            pgs,
            splits: self.splits.clone(),
            dirty: DirtyIndex::default(),
            tail: self.tail,
            head: self.tail,
            next_record: last + 1,
            groups: 0,
            progress,
            unreadable: Vec::new(),
        })
    }

    /// Finds the free units and slots, and checks that the others are used consistently.
    fn build_allocators(&self, recovered: &Recovered) -> Result<(UnitAllocator, SlotAllocator), OpenError> {
        let Recovered { chunks, rebuilt, .. } = recovered;
        let mut toggles = rebuilt.clone().unwrap_or_default();
        for (chunk, saved_slots) in chunks.cache.changed() {
            toggles.toggle_difference(saved_slots, &chunk.stable.slots());
        }
        let mut units = Vec::new();
        let mut packed = SlotAllocator::default();
        let mut used_slots = 0;
        let add = |unit, used: BlockSet| {
            units.push(unit);
            used_slots += used.len() as u64;
            packed.deallocate(unit, &used.complement());
        };
        match rebuilt {
            Some(_) => toggles.visit(add),
            None => toggles.visit_over_saved(self.meta, self.superblock.uuid, add)?,
        }
        let mut mapped = 0;
        for summary in chunks.index.range((Bound::Unbounded, Bound::Unbounded), ChunkFilter::All) {
            if summary.is_given_up() {
                continue;
            }
            if summary.base_blocks > 0 && !summary.has_unit() {
                return Err(inconsistent(format!(
                    "chunk {} has data but no space allocated on the device",
                    summary.id
                )));
            }
            mapped += summary.slots();
            units.extend(summary.unit);
        }
        // A slot that two chunks use cancels out in the bitmap.
        if mapped != used_slots {
            return Err(inconsistent(format!("{mapped} blocks of snapshot layers are stored in {used_slots} slots")));
        }
        units.extend(self.metadata_units.iter().filter(|unit| unit.0 < self.superblock.geometry.units));
        let mut space = UnitAllocator::new(self.superblock.geometry.units, self.device.is_thin(), units.into_iter())
            .map_err(|unit| inconsistent(format!("unit {} is used twice or outside the device", unit.0)))?;
        space.discards.pace = if self.device.disk_layout().is_some() { Pace::Disk } else { Pace::File };
        Ok((space, packed))
    }
}

impl Recovered {
    /// Caches a chunk as its row describes it. The index is not consulted, because it may be newer than the row.
    fn load_chunk(&mut self, meta: &dyn MetaStore, uuid: DeviceUuid, id: ChunkId, pg: PgId) -> Result<(), OpenError> {
        if self.chunks.cache.get(&id).is_none() {
            // A chunk with an unreadable row gets here with a record that drops its content.
            let row = if self.salvage.has(id) { None } else { meta.get(uuid, MetaTable::Chunks, &row_key(id))? };
            planted!(ReplayFromIndex => let row = row.filter(|_| self.chunks.index.get(id).is_some()));
            let decoded = row.as_deref().map(Stable::decode_row).transpose().map_err(codec("chunk row"))?;
            let (pg, stable) = decoded.unwrap_or((pg, Stable::default()));
            self.chunks.cache.insert(id, Chunk::new(pg, stable), false);
        }
        Ok(())
    }

    /// Replays a journal record as the write pipeline applies a durable one, but skips chunks and PGs whose
    /// checkpointed state already includes it.
    fn replay(&mut self, record: &Record, placed: Option<UnitId>, number: u64, at: Position) {
        self.next_record = self.next_record.max(number + 1);
        let mut id = record.pg;
        if record.kind.is_chunk_change() {
            id = self.splits.pg_of(record.pg, record.chunk);
            if self.chunks.cache.get(&record.chunk).is_some_and(|chunk| number > chunk.stable.record) {
                self.chunks.change(record.chunk, |chunk| {
                    chunk.stable.apply(record, placed, number, &mut Vec::new());
                    chunk.pg = id;
                    chunk.claimed = chunk.stable.has_base();
                });
                self.dirty.mark(DirtyKey::Chunk(record.chunk), at);
            }
        }
        if self.splits.get(id.pool).is_some_and(|splits| number < splits.before) && !self.pgs.contains_key(&id) {
            return;
        }
        let (last, table) = self.pgs.entry(id).or_default();
        if number > *last {
            *last = number;
            table.apply(record);
            self.dirty.mark(DirtyKey::Pg(id), at);
            if record.kind == Kind::DropPg {
                self.pgs.remove(&id);
            }
        }
    }
}

/// Loads the record of how far the journal and the metadata database had advanced, for rollback detection. Returns zero
/// counts if this store generation has none.
fn load_progress(meta: &dyn MetaStore, superblock: &Superblock) -> Result<ProgressRecord, OpenError> {
    let row = meta.rows(superblock.uuid, MetaTable::Notes)?.into_iter().find(|(key, _)| key.is_empty());
    let progress =
        row.map(|(_, row)| ProgressRecord::decode_row(&row)).transpose().map_err(codec("progress record"))?;
    let generation = superblock.generation;
    Ok(progress.filter(|progress| progress.generation == generation).unwrap_or(ProgressRecord {
        generation,
        batches: 0,
        group: 0,
    }))
}

pub(crate) fn pg_of_key(key: &[u8]) -> Option<PgId> {
    let (pool, rest) = key.split_first_chunk()?;
    let index = rest.try_into().ok()?;
    let pg = PgId { pool: PoolId(u32::from_be_bytes(*pool)), index: PgIndex(u32::from_be_bytes(index)) };
    debug_assert_eq!(pg::row_key(pg), key);
    Some(pg)
}

pub(crate) fn codec(what: &'static str) -> impl FnOnce(CodecError) -> OpenError {
    move |source| OpenError::Codec { what, source }
}

pub(crate) const fn inconsistent(reason: String) -> OpenError {
    OpenError::Inconsistent { reason }
}
