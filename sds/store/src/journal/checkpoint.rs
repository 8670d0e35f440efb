//! Checkpoints: write journaled changes back to the data area and the metadata, then free ring space (safety rule
//! S13).
//!
//! One round: capture durable state, oldest first -> write its blocks -> sync -> commit the rows and the new tail in
//! one synced batch -> drop the blocks from memory and advance the tail. A crash before the commit leaves the old rows
//! and the whole journal, so replay restores every torn block.
//!
//! Incremental: each round handles a bounded amount, so rounds are short and IO continues alongside.
//!
//! Lazy: a waiting block or its neighbours are often written again, and those writes then coalesce. So rounds run only
//! while more than half of the ring is used, or changed rows fill half of the cache. The rest is written back while the
//! device is idle, so that a burst finds an empty ring and a restart has little to replay.
//!
//! Paced: a round submits one slice of its blocks at a time, when `pace` allows it.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
};

use bytes::Bytes;
use pflex_proto::{ids::ChunkId, sizes_and_chunk_to_pg::BLOCK_SIZE};

use super::{
    device_row::device_row,
    pace::{Pace, Pressure},
    record::UnitId,
    ring::{MAX_GROUP_BYTES, Position},
};
use crate::{
    DirtyKey, MetaTable, Store,
    block_bitmap::BlockSet,
    chunk::{self, DirtyBlock, Stable},
    chunk_table::{ChunkSummary, slot_map::SlotToggles},
    device::{Op, Outcome},
    layers::{BlockMapping, BlockSlot, Layer},
    meta::Batch,
    pg,
    write_pipeline::Event,
};

/// Maximum data that one checkpoint round writes back. A round has one flush and one metadata commit.
const ROUND_BYTES: usize = 8 << 20;
/// Maximum metadata rows of one checkpoint round. Bounds the database batch (1.1 KiB per row) and the time that the
/// data thread spends collecting them. While the journal has room, a round takes a quarter of this.
const ROUND_KEYS: usize = 2048;

/// Checkpoint scheduling state and the round in progress.
#[derive(Default)]
pub(crate) struct Checkpoint {
    started: u64,
    completed: u64,
    active: Option<ActiveRound>,
    /// While set, a checkpoint round starts only if a change is waiting for journal space, which only a checkpoint can
    /// free.
    paused: bool,
    /// A checkpoint is needed because a change is waiting for journal space.
    requested: bool,
    /// The store is closing, so the checkpoint writes back all journaled changes, however few.
    forced: bool,
    /// The device is idle: run checkpoint rounds until the journal is nearly empty.
    idle: bool,
    /// The next journal record number at the last idle check (`housekeeping`). If it is unchanged at the next check,
    /// the device is idle.
    seen: u64,
    /// Replaces [`ROUND_KEYS`], so that a test with few chunks has rounds that leave some behind.
    #[cfg(test)]
    pub(crate) round_keys: Option<usize>,
}

struct ActiveRound {
    writes: VecDeque<BlockWrite>,
    /// All blocks that this checkpoint round writes back; kept until the round ends.
    writing: BTreeMap<UnitId, BlockSet>,
    /// A batch (slice) of the checkpoint's block writes is in flight.
    in_flight: bool,
    pace: Pace,
    stage: RoundStage,
    rows: Batch,
    /// The chunks whose rows are in `rows`.
    chunks: Vec<ChunkId>,
    captured: Vec<(ChunkId, Vec<(u16, u64)>)>,
    /// Like `captured`, for snapshot layers above 0: each 4 KiB slot that the checkpoint writes, with the number of the
    /// journal record that supplied its data.
    slots: Vec<(ChunkId, Vec<(BlockSlot, u64)>)>,
    tail: Position,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundStage {
    Writing,
    WaitingForSync,
    Syncing,
    Committing,
}

/// A checkpoint's write of contiguous blocks in one unit (1 MiB extent).
struct BlockWrite {
    unit: UnitId,
    first: u16,
    data: Vec<Bytes>,
}

impl Checkpoint {
    pub(crate) const fn request(&mut self) {
        self.requested = true;
    }

    pub(crate) const fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    pub(crate) const fn set_forced(&mut self) {
        self.forced = true;
    }

    pub(crate) const fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Whether a checkpoint round's metadata commit is in flight.
    #[cfg(test)]
    pub(crate) fn is_committing(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.stage == RoundStage::Committing)
    }

    /// Returns the number of completed checkpoint rounds.
    pub(crate) const fn completed(&self) -> u64 {
        self.completed
    }

    /// Returns the number of completed checkpoint rounds once the round in progress, if any, has finished.
    pub(crate) const fn current_round(&self) -> u64 {
        self.started
    }

    pub(crate) fn is_writing(&self, unit: UnitId, blocks: &BlockSet) -> bool {
        self.active.as_ref().and_then(|active| active.writing.get(&unit)).is_some_and(|set| set.intersects(blocks))
    }

    pub(crate) const fn written(&mut self) {
        if let Some(active) = &mut self.active {
            active.in_flight = false;
        }
    }

    pub(crate) fn wants_sync(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.stage == RoundStage::WaitingForSync)
    }

    pub(crate) const fn sync_started(&mut self) {
        if let Some(active) = &mut self.active {
            active.stage = RoundStage::Syncing;
        }
    }

    const fn round_keys(&self, pressure: Pressure) -> usize {
        #[cfg(test)]
        if let Some(keys) = self.round_keys {
            return keys;
        }
        if matches!(pressure, Pressure::Low) { ROUND_KEYS / 4 } else { ROUND_KEYS }
    }

    const fn is_urgent(&self) -> bool {
        self.requested || self.forced || self.idle
    }

    /// Lets the round in progress keep up with a change that has become durable.
    pub(crate) fn on_durable(&mut self, data_bytes: usize) {
        if let Some(active) = &mut self.active {
            active.pace.earn(data_bytes / BLOCK_SIZE as usize);
        }
    }
}

impl Store {
    /// Periodic housekeeping; the owner calls it about once a second. Records the journal position in `sds_local.db`.
    /// If nothing was written since the last call, also persists watermarks and starts draining the ring.
    pub fn housekeeping(&mut self) {
        let written = self.pipeline.records();
        self.checkpoint.idle = self.checkpoint.seen == written;
        self.checkpoint.seen = written;
        if let Some(active) = &mut self.checkpoint.active {
            active.pace.tick();
        }
        if self.checkpoint.idle {
            self.persist_watermarks();
        }
        // Does nothing if `persist_watermarks` just committed a batch, because every batch records the journal
        // position.
        self.record_journal_progress();
        self.retry_damaged_row();
        self.space.discards.tick();
        self.advance();
    }

    /// Starts a checkpoint round if one is due, and advances the round in progress.
    pub(crate) fn advance_checkpoint(&mut self) {
        if self.checkpoint.active.is_none() {
            self.start_checkpoint();
        }
        if self.checkpoint.active.as_ref().is_none_or(|active| active.stage != RoundStage::Writing) {
            return;
        }
        let pressure = self.checkpoint_pressure();
        let Some(active) = &mut self.checkpoint.active else { return };
        if !active.in_flight {
            let slice_blocks = active.pace.slice_blocks(pressure);
            let mut writes = Vec::new();
            let mut total = 0;
            for _ in 0..active.writes.len() {
                if total >= slice_blocks {
                    break;
                }
                let Some(write) = active.writes.pop_front() else { break };
                let mut blocks = BlockSet::default();
                (write.first..).take(write.data.len()).for_each(|block| blocks.insert(block));
                if self.readers.is_pinned(write.unit, Some(&blocks), &self.awaits_readers) {
                    // The checkpoint must not overwrite these blocks yet: an earlier read of them is still in flight.
                    // Retry on its completion event.
                    active.writes.push_back(write);
                    continue;
                }
                total += write.data.len();
                let unit = self.superblock.geometry.unit_offset(write.unit.0);
                planted!(NarrowSector => let unit = u64::from((unit / 512) as u32) * 512);
                writes.push((unit + u64::from(write.first) * u64::from(BLOCK_SIZE), write.data));
            }
            if !writes.is_empty() {
                active.in_flight = true;
                active.pace.spend(total, pressure);
                let sender = self.sender.clone();
                let done = move |outcome: Outcome| drop(sender.send(Event::CheckpointWritten(outcome.map(drop))));
                self.device.submit(Op::WriteMany { writes }, Box::new(done));
            }
        }
        if active.writes.is_empty() && !active.in_flight {
            if active.writing.is_empty() {
                self.commit_checkpoint();
            } else {
                active.stage = RoundStage::WaitingForSync;
            }
        }
    }

    /// Client writes block at 13/16 of the journal, counting the space kept for one journal group of maximum size.
    fn checkpoint_pressure(&self) -> Pressure {
        // A PG split, pinned rows and freed space all wait for the end of the round.
        let is_awaited = self.checkpoint.paused || self.has_many_unsaved_rows() || !self.space.quarantine.is_empty();
        match (self.ring.used() + MAX_GROUP_BYTES as u64) * 16 / self.ring.usable() {
            _ if self.checkpoint.is_urgent() => Pressure::Urgent,
            12.. => Pressure::NearlyFull,
            _ if is_awaited => Pressure::Awaited,
            11 => Pressure::Rising,
            ..=10 => Pressure::Low,
        }
    }

    fn start_checkpoint(&mut self) {
        let used = self.ring.used();
        let bytes = self.ring.usable();
        let checkpoint = &mut self.checkpoint;
        checkpoint.idle &= used > bytes / 64;
        let due = checkpoint.is_urgent() || used > bytes / 2 || self.has_many_unsaved_rows();
        let paused = self.checkpoint.paused && !self.pipeline.has_waiting();
        if !due || paused || self.dirty.is_empty() {
            return;
        }
        let pressure = self.checkpoint_pressure();
        self.checkpoint.requested = false;
        let mut active = ActiveRound {
            writes: VecDeque::new(),
            writing: BTreeMap::new(),
            in_flight: false,
            pace: Pace::new(pressure),
            stage: RoundStage::Writing,
            rows: Batch::default(),
            chunks: Vec::new(),
            captured: Vec::new(),
            slots: Vec::new(),
            tail: self.ring.tail,
        };
        let mut bytes = 0;
        let mut summaries = Vec::new();
        let mut slots = SlotToggles::default();
        for _ in 0..self.checkpoint.round_keys(pressure) {
            if bytes + slots.bytes() >= ROUND_BYTES {
                break;
            }
            match self.dirty.pop_oldest() {
                Some(DirtyKey::Pg(id)) => {
                    let row = self.pgs.get(&id).map(|pg| persisted(pg).encode_row(pg.record));
                    active.rows.rows.push((MetaTable::Pgs, pg::row_key(id), row));
                }
                Some(DirtyKey::Chunk(id)) => {
                    let (chunk, saved_slots) =
                        self.chunks.cache.begin_saving(id).expect("a changed chunk stays cached until it is saved");
                    let row = chunk.stable.exists.then(|| chunk.stable.encode_row(chunk.pg));
                    active.rows.rows.push((MetaTable::Chunks, chunk::row_key(id), row));
                    active.rows.rows.extend(self.damage.unmark(id));
                    active.chunks.push(id);
                    summaries.push(ChunkSummary::of(id, chunk.pg, &chunk.stable));
                    slots.toggle_difference(&saved_slots, &chunk.stable.slots());
                    bytes += active.capture(id, &chunk.stable) + active.capture_layers(id, &chunk.stable);
                }
                None => break,
            }
        }
        active.rows.toggles = slots.rows().collect();
        self.saved_index.add_to_batch(&mut active.rows, summaries, &self.chunks.index, self.pipeline.records() - 1);
        self.checkpoint.started += 1;
        self.checkpoint.active = Some(active);
    }

    /// Commits the checkpoint round's metadata rows and the new journal tail. All of the round's blocks must be durable
    /// in the data area.
    pub(crate) fn commit_checkpoint(&mut self) {
        let Some(active) = &mut self.checkpoint.active else { return };
        active.stage = RoundStage::Committing;
        // Advance the journal tail only to the oldest group that is still needed: by a chunk or PG that this checkpoint
        // did not include, or that has changed since.
        active.tail = self.dirty.oldest().map_or(self.pipeline.folded, |oldest| oldest.min(self.pipeline.folded));
        let mut rows = mem::take(&mut active.rows);
        let row = device_row(self.superblock.generation, active.tail, &self.splits);
        rows.rows.push((MetaTable::Devices, Vec::new(), Some(row)));
        let sender = self.sender.clone();
        let done = move |result| drop(sender.send(Event::MetaCommitted(result)));
        self.commit(rows, Box::new(done));
    }

    pub(crate) fn checkpoint_committed(&mut self) {
        let Some(active) = self.checkpoint.active.take() else { return };
        for (id, blocks) in active.captured {
            let Some(chunk) = self.chunks.cache.get_mut(&id) else { continue };
            for (block, record) in blocks {
                // Keep a block in memory if it was rewritten after the checkpoint collected it: its newer bytes are not
                // in the data area yet.
                if chunk.stable.overlay.get(&block).is_some_and(|dirty| dirty.record == record) {
                    chunk.stable.overlay.remove(&block);
                }
            }
        }
        for (id, slots) in active.slots {
            let Some(layers) = self.chunks.cache.get_mut(&id).and_then(|chunk| chunk.stable.layers.as_mut()) else {
                continue;
            };
            for (slot, record) in slots {
                if layers.overlay.get(&slot).is_some_and(|dirty| dirty.record == record) {
                    layers.overlay.remove(&slot);
                }
            }
        }
        self.chunks.cache.end_saving(&active.chunks);
        self.ring.tail = active.tail;
        self.checkpoint.completed = self.checkpoint.started;
    }
}

impl ActiveRound {
    /// Adds a chunk's journaled base layer blocks to the checkpoint round. Returns their size in bytes.
    fn capture(&mut self, id: ChunkId, stable: &Stable) -> usize {
        if stable.overlay.is_empty() {
            return 0;
        }
        self.add_writes(stable.overlay.iter().filter_map(|(block, dirty)| Some((stable.base_slot(*block)?, dirty))));
        self.captured.push((id, stable.overlay.iter().map(|(block, dirty)| (*block, dirty.record)).collect()));
        stable.overlay.len() * BLOCK_SIZE as usize
    }

    /// Adds the journaled blocks of a chunk's snapshot layers to the checkpoint round. The returned size includes the
    /// layers' part of the chunk's metadata row, which may be large.
    fn capture_layers(&mut self, id: ChunkId, stable: &Stable) -> usize {
        let Some(layers) = &stable.layers else { return 0 };
        planted!(SkipSlots => return 0);
        self.add_writes(layers.overlay.iter().map(|(slot, dirty)| (*slot, dirty)));
        if !layers.overlay.is_empty() {
            self.slots.push((id, layers.overlay.iter().map(|(slot, dirty)| (*slot, dirty.record)).collect()));
        }
        let mapping_count: usize = layers.all.iter().map(|layer| layer.mappings().len()).sum();
        layers.overlay.len() * BLOCK_SIZE as usize
            + mapping_count * size_of::<BlockMapping>()
            + layers.all.len() * size_of::<Layer>()
            + layers.stripes.as_ref().map_or(0, |stripes| stripes.encoded_bytes())
    }

    /// Adds the writes of some blocks, joining those in adjacent slots.
    fn add_writes<'a>(&mut self, blocks: impl Iterator<Item = (BlockSlot, &'a DirtyBlock)>) {
        let mut current: Option<BlockWrite> = None;
        for (slot, dirty) in blocks {
            self.writing.entry(slot.unit).or_default().insert(slot.at.into());
            match &mut current {
                Some(write)
                    if write.unit == slot.unit
                        && usize::from(write.first) + write.data.len() == usize::from(slot.at) =>
                {
                    write.data.push(dirty.data.clone());
                }
                _ => {
                    let next = BlockWrite { unit: slot.unit, first: slot.at.into(), data: vec![dirty.data.clone()] };
                    self.writes.extend(current.replace(next));
                }
            }
        }
        self.writes.extend(current);
    }
}

pub(crate) fn persisted(pg: &pg::Pg) -> &pg::Operations {
    planted!(PersistVisibleOperations => return &pg.visible);
    &pg.durable
}
