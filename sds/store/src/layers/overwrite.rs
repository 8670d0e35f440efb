//! Large overwrites go to fresh slots, so that they reach the disk once instead of through the journal.
//!
//! Only whole *granules* move: 64 KiB, aligned both in the chunk and in the unit. So the hole that one overwrite leaves
//! fits the next, and overwrites never split a layer into more than 16 extents. The rest of a write, at its two ends,
//! goes through the journal in the same record. Fresh slots are optional: without them, all of it does.

use std::ops::Range;

use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;

use super::{
    BlockSlot,
    extent_map::Extent,
    slot_allocator::{GRANULE_BLOCKS, UNIT_BLOCKS},
};
use crate::{
    Store,
    block_bitmap::BlockSet,
    journal::record::{Kind, Move, Record},
    types::{BlockRange, Run},
};

/// A large write may divide a free unit into slots while more than 1/n of the units are left for client writes.
pub(super) const CONTIGUOUS_ABOVE: usize = 16;
/// Once free granules make up 1/n of the device, an overwrite that fits in no hole is spread over several. That bounds
/// how many free units overwrites turn into holes.
pub(super) const HOLES_DIVISOR: usize = 64;

impl Run {
    /// Returns the positions in this run of the blocks that form whole granules, if it has data for any.
    pub(super) fn granules(&self) -> Option<Range<usize>> {
        let first = usize::from(self.blocks.first());
        let end = usize::from(self.blocks.blocks().end);
        let from = first.next_multiple_of(GRANULE_BLOCKS);
        let to = end - end % GRANULE_BLOCKS;
        (self.data.is_some() && from < to).then(|| from - first..to - first)
    }

    /// Splits the run into the blocks before, at and after the positions `middle`, without empty parts.
    pub(super) fn split(&self, middle: Range<usize>) -> Vec<Self> {
        let parts = [0..middle.start, middle.clone(), middle.end..self.checksums.len()];
        parts.into_iter().filter_map(|part| self.part(part)).collect()
    }

    /// Returns the blocks at some positions of a run with data, unless those are none.
    pub(super) fn part(&self, part: Range<usize>) -> Option<Self> {
        const BLOCK: usize = BLOCK_SIZE as usize;
        Some(Self {
            blocks: BlockRange::new(self.blocks.first() + part.start as u16, part.len() as u16)?,
            data: Some(self.data.as_ref()?.slice(part.start * BLOCK..part.end * BLOCK)),
            checksums: self.checksums[part].to_vec(),
        })
    }
}

impl Store {
    /// Whether the granules of a record may go to fresh slots. Earlier releases cannot read such records, and a fix may
    /// already have the size of a journal group.
    pub(super) fn may_move(&self, record: &Record) -> bool {
        self.superblock.self_contained && record.kind != Kind::Fix
    }

    /// Gives the granules that a record overwrites in layer 0 fresh slots, if there are any to spare.
    pub(crate) fn move_overwritten_base(&mut self, record: &mut Record) {
        let ([run], None, None, None) = (record.runs.as_slice(), &record.upper, &record.moved, record.unit) else {
            return;
        };
        let Some(middle) = run.granules().filter(|_| self.may_move(record)) else { return };
        let Some(stable) = self.chunks.cache.get(&record.chunk).map(|chunk| &chunk.stable) else { return };
        let is_worthwhile = match run.blocks.is_whole() {
            // A whole chunk gets a unit of its own. But for a scattered one, that exchanges a free unit for holes.
            true => stable.is_scattered() && self.space.is_below(CONTIGUOUS_ABOVE),
            false => stable.is_scattered() || stable.written.intersects(&BlockSet::from_range(run.blocks)),
        };
        let blocks = BlockRange::new(run.blocks.first() + middle.start as u16, middle.len() as u16);
        let Some(blocks) = blocks.filter(|_| is_worthwhile && !self.is_metadata_full()) else { return };
        let Some(slots) = self.allocate_granules(middle.len()) else { return };
        #[cfg(test)]
        crate::tests::reach(crate::tests::Path::MoveInBase);
        record.runs = run.split(middle);
        record.moved = Some(Box::new(Move { blocks, to: Extent::join(&slots) }));
    }

    /// Allocates whole granules for `blocks` blocks, adjacent if possible. Takes nothing that is reserved (S4).
    pub(super) fn allocate_granules(&mut self, blocks: usize) -> Option<Vec<BlockSlot>> {
        let count = blocks / GRANULE_BLOCKS;
        let has_units = !self.space.is_below(CONTIGUOUS_ABOVE);
        if !has_units && self.packed.unreserved() < blocks {
            return None;
        }
        let tolerated = self.space.total() as usize * (UNIT_BLOCKS / GRANULE_BLOCKS) / HOLES_DIVISOR;
        if has_units
            && !self.packed.has_adjacent_granules(count)
            && self.packed.granules() < count + tolerated
            && let Some(unit) = self.space.allocate_optional()
        {
            self.packed.add(unit);
        }
        let slots = self.packed.allocate_granules(count);
        self.update_reserved_units();
        slots
    }
}
