//! Compaction: turns scattered free slots into free units. Deleting a snapshot leaves holes in packed units. Layers
//! above 0 can reuse those holes, but new chunks of volumes without snapshots need whole units.
//!
//! When units run short, the emptiest packed units are chosen and their remaining blocks are rewritten elsewhere,
//! through the journal like any small write. Versions and visible content do not change. The owner drives the scan over
//! the chunk stacks, as it does for merging.

use std::{collections::VecDeque, ops::Bound};

use bytes::Bytes;
use pflex_proto::{
    ids::{ChunkId, LayerId},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use super::{BlockMapping, BlockSlot, slot_allocator::UNIT_BLOCKS};
use crate::{
    device::{DeviceError, Done, Op},
    store::{
        Store,
        chunk_table::{ChunkFilter, just_before, paging::MAX_READ_AHEAD},
        journal::record::{Kind, Record, UpperChanges},
        types::{BlockRange, ChunkState, Lane, LayerRun, Run},
        write_pipeline::Event,
    },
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

impl Store {
    /// Sets the number of spare units (1 MiB extents kept for rebuilds), which client writes may not use. Compaction
    /// must begin before only those are left.
    pub const fn set_spare_units(&mut self, spare: usize) {
        self.space.spare = spare;
    }

    /// Returns whether space is so low that writes may be waiting for compaction.
    pub fn is_compaction_urgent(&self) -> bool {
        self.space.is_below(URGENT_DIVISOR)
    }

    /// Returns whether the disk has kept up with the blocks of earlier compaction steps.
    pub fn is_ready_to_compact(&self) -> bool {
        let has_few_changes = self.pipeline.stats().pending_changes <= MAX_MOVING as u64;
        self.moving == 0 && !self.is_reading_ahead() && (has_few_changes || self.oldest_pending() > self.last_moved)
    }

    /// Runs one compaction step over the chunk stacks after `after`, costing about as much as a scan of `limit` full
    /// stacks. `None` starts a sweep, but only if units are short. Returns the last stack scanned, or `None` when the
    /// sweep is over. Stops early at a stack whose row is still being read.
    pub fn compact_some(&mut self, after: Option<ChunkId>, limit: usize) -> Option<ChunkId> {
        let urgent = self.is_compaction_urgent();
        if after.is_none() {
            let per_sweep = UNITS_PER_SWEEP.max(self.superblock.geometry.units as usize / SWEEP_DIVISOR);
            let units = if self.space.is_below(LOW_SPACE_DIVISOR) { per_sweep } else { 0 };
            let chosen = self.packed.select_for_compaction(units, if urgent { 1 } else { UNIT_BLOCKS / 4 });
            self.update_reserved_units();
            if chosen == 0 {
                return None;
            }
        }
        let (mut last, mut listed, mut moving, mut scanned) = (after, VecDeque::new(), Vec::new(), 0);
        for _ in 0..if urgent { limit * URGENT_SPEEDUP } else { limit } {
            if listed.is_empty() {
                let rest = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
                let layered = self.summaries(rest, ChunkFilter::LayerAtLeast(LayerId(1)));
                listed.extend(layered.take(MAX_READ_AHEAD).map(|summary| summary.id));
            }
            last = listed.pop_front();
            let Some(id) = last else { break };
            if self.moving + moving.len() >= MAX_MOVING || scanned >= limit * UNIT_BLOCKS || !self.read_ahead(id) {
                listed.into_iter().for_each(|id| _ = self.read_ahead(id));
                last = Some(just_before(id));
                break;
            }
            let Some(entry) = self.chunks.cache.get(&id) else { continue };
            let layers = entry.stable.layers.iter().flat_map(|layers| &layers.all);
            scanned += layers.clone().map(|layer| layer.mappings().len()).sum::<usize>();
            let mappings = layers.flat_map(|layer| layer.mappings().iter().map(|mapping| (layer.number, *mapping)));
            moving.extend(
                mappings
                    .filter(|(_, mapping)| self.packed.is_compacting(mapping.unit))
                    .map(|(layer, mapping)| (id, layer, mapping)),
            );
        }
        for (stack, layer, mapping) in moving {
            self.read_to_move(stack, layer, mapping);
        }
        last
    }

    fn read_to_move(&mut self, stack: ChunkId, layer: LayerId, mapping: BlockMapping) {
        let overlay =
            self.chunks.cache.get(&stack).and_then(|entry| entry.stable.layers.as_ref()).map(|layers| &layers.overlay);
        self.moving += 1;
        if let Some(dirty) = overlay.and_then(|overlay| overlay.get(&mapping.slot())) {
            let data = Ok(dirty.data.clone());
            return self.move_block(Relocation { stack, layer, mapping, data });
        }
        let BlockSlot { unit, at } = mapping.slot();
        let offset = self.superblock.geometry.unit_offset(unit.0) + u64::from(at) * u64::from(BLOCK_SIZE);
        let (pin, sender) = (self.pin(unit, mapping.slot().as_set()), self.sender.clone());
        let done = move |outcome| {
            drop(pin);
            let data = match outcome {
                Ok(Done::Read(buffer)) => Ok(buffer.freeze()),
                Ok(Done::Ok) => Err(DeviceError::Closed),
                Err(error) => Err(error),
            };
            drop(sender.send(Event::RelocationRead(Box::new(Relocation { stack, layer, mapping, data }))));
        };
        self.device.submit(Op::Read { offset, length: BLOCK_SIZE as usize }, Box::new(done));
    }

    /// Writes a block that compaction has read to a new slot. Skips it if it has changed since or is unreadable; a
    /// scrub repairs unreadable blocks (safety rule S13).
    pub(in crate::store) fn move_block(&mut self, Relocation { stack, layer, mapping, data }: Relocation) {
        self.moving -= 1;
        let loaded = self.load(stack).ok().and_then(|()| self.chunks.cache.get(&stack));
        let Some(entry) = loaded.filter(|entry| matches!(entry.state(), ChunkState::At(_))) else {
            return;
        };
        let block = u16::from(mapping.block);
        let found = entry.visible().layers.as_ref().and_then(|layers| layers.find(layer)?.find(block));
        let (Some(range), Ok(data)) = (BlockRange::new(block, 1), data) else { return };
        let run = Run::data(range, data);
        if found != Some(&mapping) || run.checksums != [mapping.checksum] {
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
        match self.submit(record, Lane::Replication) {
            Ok(ticket) => self.last_moved = Some(ticket),
            // The PG is being dropped, or the device is out of service.
            Err(_) => self.free_slots(vec![slot]),
        }
    }
}
