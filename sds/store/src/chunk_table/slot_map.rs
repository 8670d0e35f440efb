//! The saved bitmap of the used 4 KiB slots of packed units, from which the slot allocator is built at open.
//!
//! **Invariant:** the saved bitmap is the XOR of the slots of all chunk rows. Each batch that replaces a row toggles
//! the slots in which the old and the new row differ. A union would not do: rows are checkpointed at different times,
//! so two of them may name one slot. Replay ends with each slot in at most one chunk, and then both are the same.
//!
//! Row in [`MetaTable::Index`]: the key is [`Key::Slots`] and the first unit as a big-endian u32; the value has 32
//! bytes for each of [`PAGE_UNITS`] units. A row of zeros is deleted.

use std::collections::BTreeMap;

use pflex_proto::ids::DeviceUuid;

use super::saved_index::Key;
use crate::{
    MetaTable,
    block_bitmap::BlockSet,
    error::OpenError,
    journal::{record::UnitId, replay::inconsistent},
    layers::BlockSlot,
    meta::MetaStore,
};

/// Units per row. Larger rows load faster, but a deleted snapshot frees slots in many rows.
const PAGE_UNITS: usize = 8;
const PAGE_BYTES: usize = PAGE_UNITS * size_of::<BlockSet>();

type Page = [BlockSet; PAGE_UNITS];

/// A set of slots, grouped like the rows of the saved bitmap.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlotToggles {
    pages: BTreeMap<u32, Page>,
}

impl SlotToggles {
    /// Toggles the slots that are in only one of two lists.
    pub(crate) fn toggle_difference(&mut self, old: &[BlockSlot], new: &[BlockSlot]) {
        // Most slots keep their place in the list. Equal slots in different places are toggled twice.
        let differing = old.iter().zip(new).filter(|(old, new)| old != new).flat_map(|(old, new)| [old, new]);
        let common = old.len().min(new.len());
        for BlockSlot { unit, at } in differing.chain(&old[common..]).chain(&new[common..]) {
            let nth = unit.0 as usize % PAGE_UNITS;
            self.pages.entry(unit.0 - nth as u32).or_default()[nth].toggle((*at).into());
        }
    }

    /// Returns the size of the rows that these toggles rewrite.
    pub(crate) fn bytes(&self) -> usize {
        self.pages.len() * PAGE_BYTES
    }

    /// Returns the keys of the rows that these toggles change, and what to XOR into each.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let changed = self.pages.iter().filter(|(_, page)| **page != Page::default());
        changed.map(|(first, page)| {
            let words = page.iter().flat_map(|slots| slots.0);
            (Key::Slots.with(&first.to_be_bytes()), words.flat_map(u64::to_le_bytes).collect())
        })
    }

    /// Passes each unit that has slots in this set to `visit`, with those slots.
    pub(crate) fn visit(self, mut visit: impl FnMut(UnitId, BlockSet)) {
        self.pages.into_iter().for_each(|(first, page)| visit_page(first, page, &mut visit));
    }

    /// Like [`Self::visit`], for the saved bitmap with these toggles applied.
    pub(crate) fn visit_over_saved(
        mut self,
        meta: &dyn MetaStore,
        device: DeviceUuid,
        mut visit: impl FnMut(UnitId, BlockSet),
    ) -> Result<(), OpenError> {
        let mut is_damaged = false;
        meta.scan(device, MetaTable::Index, &Key::Slots.with(&[]), &mut |key, row| {
            let first = key[1..].try_into().map(u32::from_be_bytes).ok();
            let first = first.filter(|first| (*first as usize).is_multiple_of(PAGE_UNITS) && row.len() == PAGE_BYTES);
            is_damaged = first.is_none();
            if let Some(first) = first {
                let mut page = self.pages.remove(&first).unwrap_or_default();
                let words = page.iter_mut().flat_map(|slots| &mut slots.0);
                words.zip(row.as_chunks().0).for_each(|(word, saved)| *word ^= u64::from_le_bytes(*saved));
                visit_page(first, page, &mut visit);
            }
            !is_damaged
        })?;
        if is_damaged {
            return Err(inconsistent("a row of the slot bitmap is damaged".into()));
        }
        self.visit(visit);
        Ok(())
    }
}

fn visit_page(first: u32, page: Page, visit: &mut impl FnMut(UnitId, BlockSet)) {
    let used = (0..).zip(page).filter(|(_, slots)| !slots.is_empty());
    used.for_each(|(nth, slots)| visit(UnitId(first + nth), slots));
}
