//! The extent map of a *scattered* layer 0: one whose blocks have left their unit, because a large overwrite went to
//! fresh slots (see `overwrite`).
//!
//! **Invariant (S4):** the map has a slot for each of the 256 blocks, written or not. So a scattered layer 0 takes one
//! MiB like any other, and a write to it needs no space, whatever its layout on each replica.

use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use super::{BlockSlot, free_slot, slot_allocator::UNIT_BLOCKS};
use crate::{
    chunk::{Freed, Stable},
    journal::record::{Move, UnitId},
};

/// Adjacent slots of one unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Extent {
    pub(crate) first: BlockSlot,
    pub(crate) count: u16,
}

impl Extent {
    /// Joins adjacent slots, keeping their order.
    pub(crate) fn join(slots: &[BlockSlot]) -> Vec<Self> {
        let adjacent = slots.chunk_by(|one, next| one.unit == next.unit && one.at.checked_add(1) == Some(next.at));
        adjacent.map(|slots| Self { first: slots[0], count: slots.len() as u16 }).collect()
    }

    pub(crate) fn slots(self) -> impl Iterator<Item = BlockSlot> {
        (0..self.count).map(move |nth| BlockSlot { at: self.first.at + nth as u8, ..self.first })
    }

    pub(crate) const fn bytes(self) -> usize {
        self.count as usize * BLOCK_SIZE as usize
    }

    /// Encodes a count u16, and for each extent its unit u32, position u8, and length less one u8.
    pub(crate) fn encode_all(extents: &[Self], out: &mut Vec<u8>) {
        (extents.len() as u16).encode(out);
        for extent in extents {
            extent.first.unit.0.encode(out);
            out.extend([extent.first.at, (extent.count - 1) as u8]);
        }
    }

    pub(crate) const fn encoded_bytes(extents: usize) -> usize {
        2 + 6 * extents
    }

    /// Decodes extents that must have `blocks` slots together.
    pub(crate) fn decode_all(reader: &mut Reader<'_>, blocks: usize) -> Result<Vec<Self>, CodecError> {
        let mut extents = Vec::new();
        for _ in 0..reader.get::<u16>()? {
            let unit: u32 = reader.get()?;
            let at: u8 = reader.get()?;
            let more: u8 = reader.get()?;
            if at.checked_add(more).is_none() {
                return Err(CodecError::BadTag { what: "length of an extent", value: more.into() });
            }
            extents.push(Self { first: BlockSlot { unit: UnitId(unit), at }, count: u16::from(more) + 1 });
        }
        match extents.iter().map(|extent| usize::from(extent.count)).sum::<usize>() {
            total if total == blocks => Ok(extents),
            total => Err(CodecError::BadTag { what: "number of blocks in extents", value: total as u64 }),
        }
    }
}

impl Stable {
    /// Whether layer 0 has its MiB of the device: a unit of its own, or extents.
    pub(crate) fn has_base(&self) -> bool {
        self.unit.is_some() || self.is_scattered()
    }

    pub(crate) fn is_scattered(&self) -> bool {
        !self.extents.is_empty()
    }

    /// Returns the place of a block of layer 0.
    pub(crate) fn base_slot(&self, mut block: u16) -> Option<BlockSlot> {
        for extent in &self.extents {
            if block < extent.count {
                return Some(BlockSlot { at: extent.first.at + block as u8, ..extent.first });
            }
            block -= extent.count;
        }
        self.unit.map(|unit| BlockSlot { unit, at: block as u8 })
    }

    /// Takes the MiB of layer 0 away, and returns the place of each block. A unit thereby becomes a packed one.
    pub(crate) fn take_base_slots(&mut self) -> Vec<BlockSlot> {
        let own = self.unit.take().map(|unit| Extent { first: BlockSlot { unit, at: 0 }, count: UNIT_BLOCKS as u16 });
        own.into_iter().chain(std::mem::take(&mut self.extents)).flat_map(Extent::slots).collect()
    }

    /// Gives blocks of layer 0 other slots, and frees their present ones.
    pub(crate) fn move_base(&mut self, moved: &Move, freed: &mut Vec<Freed>) {
        let mut slots = self.take_base_slots();
        let mut old = Vec::new();
        let fresh = moved.to.iter().copied().flat_map(Extent::slots);
        for (slot, fresh) in slots.iter_mut().skip(moved.blocks.first().into()).zip(fresh) {
            free_slot(std::mem::replace(slot, fresh), &mut old);
        }
        // The next overwrites reuse the space, so a discard is not worthwhile.
        freed.extend(old.into_iter().map(|old| Freed { discard: false, ..old }));
        self.extents = Extent::join(&slots).into();
    }

    /// Frees the MiB of layer 0.
    pub(crate) fn free_base(&mut self, discard: bool, freed: &mut Vec<Freed>) {
        let mut old: Vec<_> = self.unit.take().map(|unit| Freed { unit, discard, slots: None }).into_iter().collect();
        self.take_base_slots().into_iter().for_each(|slot| free_slot(slot, &mut old));
        freed.extend(old.into_iter().map(|old| Freed { discard, ..old }));
    }
}
