//! Compaction: turns scattered free slots into free units. Deleting a snapshot leaves holes in packed units. Layers
//! above 0 can reuse those holes, but new chunks of volumes without snapshots need whole units.
//!
//! When units run short, the emptiest packed units are chosen and their remaining blocks are rewritten elsewhere,
//! through the journal like any small write; those of a scattered layer 0 move a granule at a time. Versions and
//! visible content do not change. The owner drives the scan over the chunk stacks, as it does for merging.

use std::{collections::VecDeque, ops::Bound};

use bytes::Bytes;
use pflex_checksum::{ChecksumKind, first_damaged};
use pflex_proto::ids::{ChunkId, LayerId};

use super::{
    BlockMapping, BlockSlot,
    extent_map::Extent,
    overwrite::HOLES_DIVISOR,
    slot_allocator::{GRANULE_BLOCKS, UNIT_BLOCKS},
};
use crate::{
    Store,
    block_bitmap::BlockSet,
    chunk::{BlockSource, block_of},
    chunk_table::{ChunkFilter, just_before, paging::MAX_READ_AHEAD},
    device::{DeviceError, Done, Op},
    erasure::shard_stack::is_shard_stack,
    journal::record::{Kind, Move, Record, UpperChanges},
    types::{BlockRange, ChunkState, Lane, LayerRun, Run},
    write_pipeline::Event,
};

/// While at most 1/n of the device's 1 MiB units are left for client writes, compaction empties units that are at least
/// a quarter free.
const LOW_SPACE_DIVISOR: usize = 8;
/// While at most 1/n of the device's 1 MiB units are left for client writes, compaction reclaims every hole and scans
/// faster.
const URGENT_DIVISOR: usize = 32;
/// When space is very low, compaction scans this many times more chunks per call, because writes may be waiting for it
/// to finish.
const URGENT_SPEEDUP: usize = 16;
/// One compaction sweep empties up to this many units (1 MiB extents), or 1/[`SWEEP_DIVISOR`] of the device's units if
/// that is more, because each sweep reads the row of every layered chunk. The holes in those units cannot be used
/// meanwhile.
const UNITS_PER_SWEEP: usize = 1024;
const SWEEP_DIVISOR: usize = 512;
/// Limit on the blocks that compaction relocates at a time: 1 MiB of reads on top of other IO.
const MAX_MOVING: usize = 256;

/// A block that compaction has read in order to relocate it.
#[derive(Debug)]
pub(crate) struct Relocation {
    stack: ChunkId,
    layer: LayerId,
    mapping: BlockMapping,
    data: Result<Bytes, DeviceError>,
}

/// Blocks of a scattered layer 0, within one granule and adjacent on the device, that compaction has read.
#[derive(Debug)]
pub(crate) struct ExtentRelocation {
    stack: ChunkId,
    blocks: BlockRange,
    /// The chunk's state when the read began.
    state: ChunkState,
    /// Where each block was then. The disk's bytes of a block that was in memory are old, even if a checkpoint has
    /// written it since.
    sources: Vec<BlockSource>,
    data: Result<Bytes, DeviceError>,
}

impl Store {
    /// Sets the number of spare units (1 MiB extents kept for rebuilds), which client writes may not use. Compaction
    /// must begin before only those are left.
    pub const fn set_spare_units(&mut self, spare: usize) {
        self.space.spare = spare;
    }

    /// Sets the free units beside the spare ones below which a coded pool's writers are slowed; `None` in a
    /// replicated pool.
    pub fn set_pressure_units(&mut self, units: Option<usize>) {
        self.space.pressure_units = units;
        self.space.has_refused_unit &= units.is_some_and(|units| self.space.available() <= self.space.spare + units);
    }

    /// Whether at most `1 / divisor` of the units are left for clients. That is the steady state of a coded pool, and
    /// free slots serve it as well as units. So it is short only under pressure, or when a volume move lacks units.
    pub(crate) fn is_short_of_space(&self, divisor: usize) -> bool {
        let Some(units) = self.space.pressure_units else { return self.space.is_below(divisor) };
        let free = self.space.available_with_grants() + self.packed.free() / UNIT_BLOCKS;
        self.space.has_refused_unit || free < self.space.spare + units
    }

    /// Returns whether space is so low that writes may be waiting for compaction.
    pub fn is_compaction_urgent(&self) -> bool {
        self.is_short_of_space(URGENT_DIVISOR)
    }

    /// Returns whether the disk has kept up with the blocks of earlier compaction steps.
    pub fn is_ready_to_compact(&self) -> bool {
        let has_few_changes = self.pipeline.stats().pending_changes <= MAX_MOVING as u64;
        self.moving.blocks() == 0
            && !self.is_reading_ahead()
            && (has_few_changes || self.oldest_pending() > self.last_moved)
    }

    /// Runs one compaction step over the chunk stacks after `after`, costing about as much as a scan of `limit` full
    /// stacks. `None` starts a sweep, but only if units are short. Returns the last stack scanned, or `None` when the
    /// sweep is over. Stops early at a stack whose row is still being read.
    pub fn compact_some(&mut self, after: Option<ChunkId>, limit: usize) -> Option<ChunkId> {
        let urgent = self.is_compaction_urgent();
        if after.is_none() {
            let per_sweep = UNITS_PER_SWEEP.max(self.superblock.geometry.units as usize / SWEEP_DIVISOR);
            // Large overwrites keep some holes in circulation, and would only make new ones.
            let has_few_holes = self.superblock.self_contained
                && self.packed.free() <= 2 * self.space.total() as usize * UNIT_BLOCKS / HOLES_DIVISOR;
            let units =
                if urgent || (self.is_short_of_space(LOW_SPACE_DIVISOR) && !has_few_holes) { per_sweep } else { 0 };
            let chosen = self.packed.select_for_compaction(units, if urgent { 1 } else { UNIT_BLOCKS / 4 });
            self.update_reserved_units();
            if chosen == 0 {
                return None;
            }
        }
        let mut last = after;
        let mut listed = VecDeque::new();
        let mut moving = Vec::new();
        let mut scanned = 0;
        for _ in 0..if urgent { limit * URGENT_SPEEDUP } else { limit } {
            if listed.is_empty() {
                let rest = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
                let layered = self.summaries(rest, ChunkFilter::Packed);
                listed.extend(layered.take(MAX_READ_AHEAD).map(|summary| summary.id));
            }
            last = listed.pop_front();
            let Some(id) = last else { break };
            if self.moving.blocks() + moving.len() >= MAX_MOVING
                || scanned >= limit * UNIT_BLOCKS
                || !self.read_ahead(id)
            {
                listed.into_iter().for_each(|id| _ = self.read_ahead(id));
                last = Some(just_before(id));
                break;
            }
            let Some(entry) = self.chunks.cache.get(&id) else { continue };
            let layers = entry.visible().layers.iter().flat_map(|layers| &layers.all);
            scanned += layers.clone().map(|layer| layer.mappings().len()).sum::<usize>();
            let mappings = layers.flat_map(|layer| layer.mappings().iter().map(|mapping| (layer.number, *mapping)));
            moving.extend(
                mappings
                    .filter(|(_, mapping)| self.packed.is_compacting(mapping.unit))
                    .map(|(layer, mapping)| (id, layer, mapping)),
            );
            scanned += entry.stable.extents.len();
            self.read_extents_to_move(id);
        }
        for (stack, layer, mapping) in moving {
            self.read_to_move(stack, layer, mapping);
        }
        last
    }

    fn read_to_move(&mut self, stack: ChunkId, layer: LayerId, mapping: BlockMapping) {
        // The slot lacks pending writes too. A chunk that has left the cache has none.
        let layers = self.chunks.cache.get(&stack).and_then(|entry| entry.visible().layers.as_ref());
        self.moving.begin(stack, mapping.range());
        if let Some(dirty) = layers.and_then(|layers| layers.overlay.get(&mapping.slot())) {
            let data = Ok(dirty.data.clone());
            return self.move_block(Relocation { stack, layer, mapping, data });
        }
        let event = move |data| Event::RelocationRead(Box::new(Relocation { stack, layer, mapping, data }));
        self.read_extent(Extent { first: mapping.slot(), count: 1 }, event);
    }

    /// Starts reading the parts of a scattered layer 0 that are in the units being emptied.
    fn read_extents_to_move(&mut self, stack: ChunkId) {
        let Some(entry) = self.chunks.cache.get(&stack) else { return };
        let slots: Vec<_> = entry.stable.extents.iter().copied().flat_map(Extent::slots).collect();
        let state = entry.state();
        let mut next = 0;
        let mut moves = Vec::new();
        for extent in slots.chunks(GRANULE_BLOCKS).flat_map(Extent::join) {
            let blocks = BlockRange::new(next, extent.count).expect("the extents make up one chunk");
            next += extent.count;
            if self.packed.is_compacting(extent.first.unit) {
                moves.push((extent, blocks, entry.sources(blocks)));
            }
        }
        for (extent, blocks, sources) in moves {
            self.moving.begin(stack, blocks);
            let relocation = move |data| ExtentRelocation { stack, blocks, state, sources, data };
            self.read_extent(extent, |data| Event::ExtentRead(Box::new(relocation(data))));
        }
    }

    fn read_extent(
        &mut self,
        extent: Extent,
        event: impl FnOnce(Result<Bytes, DeviceError>) -> Event + Send + 'static,
    ) {
        let mut slots = BlockSet::EMPTY;
        extent.slots().for_each(|slot| slots.insert(slot.at.into()));
        let pin = self.pin(extent.first.unit, slots);
        let sender = self.sender.clone();
        let done = move |outcome| {
            drop(pin);
            let data = match outcome {
                Ok(Done::Read(buffer)) => Ok(buffer.freeze()),
                Ok(Done::Ok) => Err(DeviceError::Closed),
                Err(error) => Err(error),
            };
            drop(sender.send(event(data)));
        };
        self.device.submit(Op::Read { offset: self.offset_of(extent.first), length: extent.bytes() }, Box::new(done));
    }

    /// Like [`Self::move_block`], for blocks of a scattered layer 0. Those without data move too.
    pub(crate) fn move_extent(&mut self, ExtentRelocation { stack, blocks, state, sources, data }: ExtentRelocation) {
        if !self.moving.end(stack, blocks) {
            return;
        }
        let count = usize::from(blocks.count());
        let loaded = self.load(stack).ok().and_then(|()| self.chunks.cache.get(&stack));
        let unchanged = loaded.filter(|entry| entry.claimed && entry.state() == state && state.version().is_some());
        let (Some(entry), Ok(read)) = (unchanged, data) else { return };
        let mut data = Vec::with_capacity(blocks.bytes());
        for (index, source) in sources.iter().enumerate() {
            match source {
                BlockSource::Memory { data: newer, .. } => data.extend_from_slice(newer),
                BlockSource::Disk { .. } | BlockSource::Hole => data.extend_from_slice(&block_of(&read, index)),
            }
        }
        let all =
            Run { blocks, data: Some(data.into()), checksums: sources.iter().map(BlockSource::checksum).collect() };
        let mut record = Record::new(Kind::Blocks, entry.pg, stack);
        let mut at = 0;
        let is_hole = |source: &BlockSource| matches!(source, BlockSource::Hole);
        for alike in sources.chunk_by(|one, next| is_hole(one) == is_hole(next)) {
            let mut run = all.part(at..at + alike.len()).filter(|_| !is_hole(&alike[0]));
            if run.as_mut().is_some_and(|run| !renew_checksums(self.superblock.checksum, stack, run)) {
                return;
            }
            record.runs.extend(run);
            at += alike.len();
        }
        if self.packed.unreserved() < count {
            return;
        }
        let granule = if count == GRANULE_BLOCKS { self.packed.allocate_granules(1) } else { None };
        let slots: Vec<BlockSlot> =
            granule.unwrap_or_else(|| (0..count).filter_map(|_| self.packed.allocate()).collect());
        record.moved = Some(Box::new(Move { blocks, to: Extent::join(&slots) }));
        #[cfg(test)]
        crate::tests::reach(crate::tests::Path::CompactScattered);
        self.submit_move(record, slots);
    }

    /// Writes a block that compaction has read to a new slot. Skips it if it has changed since or is unreadable; a
    /// scrub repairs unreadable blocks (safety rule S13).
    pub(crate) fn move_block(&mut self, Relocation { stack, layer, mapping, data }: Relocation) {
        if !self.moving.end(stack, mapping.range()) {
            return;
        }
        let loaded = self.load(stack).ok().and_then(|()| self.chunks.cache.get(&stack));
        let Some(entry) = loaded.filter(|entry| matches!(entry.state(), ChunkState::At(_))) else {
            return;
        };
        let block = u16::from(mapping.block);
        let found = entry.visible().layers.as_ref().and_then(|layers| layers.find(layer)?.find(block));
        let Ok(data) = data else { return };
        let mut run = Run { blocks: mapping.range(), data: Some(data), checksums: vec![mapping.checksum] };
        if found.map(BlockMapping::slot) != Some(mapping.slot())
            || !renew_checksums(self.superblock.checksum, stack, &mut run)
        {
            return;
        }
        let mut record = Record::new(Kind::Blocks, entry.pg, stack);
        // Compaction may not use reserved slots or a new unit. Without a free 4 KiB slot the block stays where it is.
        let Some(slot) = self.packed.allocate_unreserved() else { return };
        record.upper = Some(Box::new(UpperChanges {
            runs: vec![LayerRun { layer, run, is_zero_marker: true }],
            slots: vec![slot],
            ..UpperChanges::default()
        }));
        self.submit_move(record, vec![slot]);
    }

    fn submit_move(&mut self, record: Record, slots: Vec<BlockSlot>) {
        // A move changes no content, so it must not stop the moves of the same block in other layers.
        let moving = std::mem::take(&mut self.moving);
        let submitted = self.submit(record, Lane::Replication);
        self.moving = moving;
        match submitted {
            Ok(ticket) => self.last_moved = Some(ticket),
            // The PG is being dropped, or the device is out of service.
            Err(_) => self.free_slots(slots),
        }
    }
}

/// Returns whether the blocks are undamaged, and gives them the device's kind of checksum. A shard keeps its own,
/// which make up its digest.
fn renew_checksums(kind: ChecksumKind, stack: ChunkId, Run { data, checksums, .. }: &mut Run) -> bool {
    data.as_ref().is_some_and(|data| match is_shard_stack(stack) {
        true => first_damaged(checksums, data).is_none(),
        false => kind.convert_blocks(checksums, data),
    })
}
