//! Compaction: turns scattered free slots into free units. Deleting a snapshot leaves holes in packed units. Layers
//! above 0 can reuse those holes, but new chunks of volumes without snapshots need whole units.
//!
//! When units run short, the emptiest packed units are chosen and their remaining blocks are rewritten elsewhere,
//! through the journal like any small write. Versions and visible content do not change. The owner drives the scan over
//! the chunk stacks, as it does for merging.

use std::ops::Bound;

use bytes::Bytes;
use pflex_proto::{
    geometry::BLOCK_SIZE,
    ids::{ChunkId, LayerId},
};

use super::{
    Store,
    layers::{Held, Spot},
    packed::UNIT_BLOCKS,
    pipeline::Event,
    record::{Above, Kind, Record},
    types::{BlockRange, ChunkState, Lane, LayerRun, Run},
};
use crate::device::{DeviceError, Done, Op};

/// While clients have at most 1/n of the units left, units that are at least a quarter free are emptied.
const SHORT: usize = 8;
/// While clients have at most 1/n of the units left, every hole is reclaimed, and sweeps are faster.
const URGENT: usize = 32;
/// An urgent sweep scans this many times more chunk stacks per call, because writes may be waiting for it to finish.
const URGENT_SPEEDUP: usize = 16;
/// Maximum number of units emptied in one sweep over all chunk stacks.
const UNITS_AT_ONCE: usize = 1024;
/// Limit on block relocations in flight: 1 MiB of reads on top of other IO.
const MAX_MOVING: usize = 256;

/// A block that compaction has read in order to relocate it.
#[derive(Debug)]
pub(super) struct Moving {
    place: ChunkId,
    layer: LayerId,
    held: Held,
    data: Result<Bytes, DeviceError>,
}

impl Store {
    /// Sets the number of spare units, which client writes may not use. Compaction must begin before only those are
    /// left.
    pub const fn set_spare_units(&mut self, spare: usize) {
        self.space.spare = spare;
    }

    /// Runs one compaction step over the chunk stacks after `after`, costing about as much as a scan of `most` full
    /// stacks. `None` starts a sweep, but only if units are short. Returns the last stack scanned, or `None` when the
    /// sweep is over.
    pub fn compact_some(&mut self, after: Option<ChunkId>, most: usize) -> Option<ChunkId> {
        let urgent = self.space.is_below(URGENT);
        if after.is_none() {
            let units = if self.space.is_below(SHORT) { UNITS_AT_ONCE } else { 0 };
            let chosen = self.packed.choose(units, if urgent { 1 } else { UNIT_BLOCKS / 4 });
            self.balance();
            if chosen == 0 {
                return None;
            }
        }
        let (mut last, mut moving, mut scanned) = (after, Vec::new(), 0);
        for _ in 0..if urgent { most * URGENT_SPEEDUP } else { most } {
            if self.moving + moving.len() >= MAX_MOVING || scanned >= most * UNIT_BLOCKS {
                break;
            }
            let from = last.map_or(Bound::Unbounded, Bound::Excluded);
            let (id, entry) = match self.chunks.range((from, Bound::Unbounded)).next() {
                Some(next) => next,
                None => {
                    last = None;
                    break;
                }
            };
            last = Some(*id);
            let layers = entry.stable.layers.iter().flat_map(|layers| &layers.all);
            scanned += layers.clone().map(|layer| layer.held().len()).sum::<usize>();
            let held = layers.flat_map(|layer| layer.held().iter().map(|held| (layer.number, *held)));
            moving.extend(
                held.filter(|(_, held)| self.packed.is_leaving(held.unit)).map(|(layer, held)| (*id, layer, held)),
            );
        }
        for (place, layer, held) in moving {
            self.read_to_move(place, layer, held);
        }
        last
    }

    fn read_to_move(&mut self, place: ChunkId, layer: LayerId, held: Held) {
        let overlay =
            self.chunks.get(&place).and_then(|entry| entry.stable.layers.as_ref()).map(|layers| &layers.overlay);
        self.moving += 1;
        if let Some(dirty) = overlay.and_then(|overlay| overlay.get(&held.spot())) {
            let data = Ok(dirty.data.clone());
            return self.move_block(Moving { place, layer, held, data });
        }
        let Spot { unit, at } = held.spot();
        let offset = self.superblock.geometry.unit_offset(unit.0) + u64::from(at) * u64::from(BLOCK_SIZE);
        let (pin, sender) = (self.pin(unit, held.spot().alone()), self.sender.clone());
        let done = move |outcome| {
            drop(pin);
            let data = match outcome {
                Ok(Done::Read(buffer)) => Ok(buffer.freeze()),
                Ok(Done::Ok) => Err(DeviceError::Closed),
                Err(error) => Err(error),
            };
            drop(sender.send(Event::Moving(Box::new(Moving { place, layer, held, data }))));
        };
        self.device.submit(Op::Read { offset, length: BLOCK_SIZE as usize }, Box::new(done));
    }

    /// Writes a block that compaction has read to a new slot. Skips it if it has changed since or is unreadable; a
    /// scrub repairs unreadable blocks (S13).
    pub(super) fn move_block(&mut self, Moving { place, layer, held, data }: Moving) {
        self.moving -= 1;
        let Some(entry) = self.chunks.get(&place).filter(|entry| matches!(entry.state(), ChunkState::At(_))) else {
            return;
        };
        let block = u16::from(held.block);
        let found = entry.shown().layers.as_ref().and_then(|layers| layers.find(layer)?.find(block));
        let (Some(range), Ok(data)) = (BlockRange::new(block, 1), data) else { return };
        let run = Run::data(range, data);
        if found != Some(&held) || run.checksums != [held.checksum] {
            return;
        }
        let mut record = Record::new(Kind::Blocks, entry.pg, place);
        // Do not use reserved slots or a new unit. Without a free slot the block stays where it is.
        let Some(spot) = self.packed.take_unpromised() else { return };
        record.above = Some(Box::new(Above {
            runs: vec![LayerRun { layer, run, hides: true }],
            spots: vec![spot],
            ..Above::default()
        }));
        if self.submit(record, Lane::Replication).is_err() {
            // The PG is being dropped, or the device is out of service.
            self.return_spots(vec![spot]);
        }
    }
}
