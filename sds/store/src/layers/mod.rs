//! The layers above 0 of a chunk stack (one MiB of a volume tree). Chunks of volumes without snapshots have none.
//!
//! Layer 0 has its own unit, with block b at position b, until an `overwrite` scatters it. Each block of another layer
//! has a *block slot* (`BlockSlot`) in a packed unit, which holds blocks of many chunk stacks. So a block changed after
//! a snapshot takes 4 KiB, and merging layers moves no data.
//!
//! For each block a layer has data, a zero marker, or no entry. Zero markers are kept only over data of a lower layer
//! (layer rule L10); elsewhere no entry reads the same. A block gets its slot when its write is ordered, as a chunk
//! gets its unit. So an ordered write always has space (S4), and replay finds the same slots.
//!
//! In a coded pool, data may also be in a stripe instead of a slot; see `coded`.

pub(super) mod changes;
mod coded;
pub(super) mod compaction;
pub(super) mod extent_map;
mod free_slot_map;
pub(super) mod moving;
mod overwrite;
pub(super) mod plain_usage;
pub(super) mod queries;
pub(super) mod read;
pub(super) mod slot_allocator;

use std::collections::BTreeMap;

use pflex_checksum::Checksum;
use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    ids::LayerId,
    layer_tree::Merge,
};

use super::{
    block_bitmap::BlockSet,
    chunk::{DirtyBlock, Freed, block_of},
    erasure::stripes::{Stripes, coded_in},
    journal::record::{UnitId, UpperChanges},
    types::BlockRange,
};

/// A block slot: a 4 KiB position in a packed unit, a 1 MiB extent that holds snapshot layer blocks of many chunks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct BlockSlot {
    pub(super) unit: UnitId,
    pub(super) at: u8,
}

impl BlockSlot {
    /// Returns a block bitmap that contains only this slot's position in its unit.
    pub(super) fn as_set(self) -> BlockSet {
        let mut slots = BlockSet::EMPTY;
        slots.insert(self.at.into());
        slots
    }
}

/// Maps a block of a snapshot layer to its slot on the device and its checksum.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockMapping {
    pub(super) unit: UnitId,
    pub(super) checksum: Checksum,
    pub(super) block: u8,
    pub(super) at: u8,
}

const _: () = assert!(size_of::<BlockMapping>() == 12, "a TiB may have 256 million mappings, so they must stay small");

impl BlockMapping {
    pub(super) const fn slot(&self) -> BlockSlot {
        BlockSlot { unit: self.unit, at: self.at }
    }

    const fn range(&self) -> BlockRange {
        BlockRange::new(self.block as u16, 1).expect("a chunk has 256 blocks")
    }
}

/// One snapshot layer of a chunk: the blocks that were written or zeroed in it.
#[derive(Clone, Debug)]
pub(super) struct Layer {
    pub(super) number: LayerId,
    /// The blocks that were zeroed in this snapshot layer (zero markers), which hide the data of lower layers.
    pub(super) zeroed: BlockSet,
    /// Where this snapshot layer's local data blocks are stored, sorted by block index.
    mappings: Vec<BlockMapping>,
    /// Has the [`filter_bit`] of every block in `mappings`, and possibly more. Lets a read skip most layers without a
    /// cache miss for each list. Fits in the struct's padding.
    filter: u32,
}

const fn filter_bit(block: u16) -> u32 {
    1 << (block % 32)
}

/// All snapshot layers of one chunk above its base layer 0.
#[derive(Clone, Default, Debug)]
pub(super) struct Layers {
    /// The chunk's snapshot layers, sorted by layer number.
    pub(super) all: Vec<Layer>,
    /// Blocks whose newest bytes are in the journal and in memory, but not yet checkpointed to their slot on the
    /// device.
    pub(super) overlay: BTreeMap<BlockSlot, DirtyBlock>,
    /// The coded blocks or the shards, if there are any.
    pub(super) stripes: Option<Box<Stripes>>,
}

impl Layer {
    const fn new(number: LayerId) -> Self {
        Self { number, zeroed: BlockSet::EMPTY, mappings: Vec::new(), filter: 0 }
    }

    pub(super) fn find(&self, block: u16) -> Option<&BlockMapping> {
        if self.filter & filter_bit(block) == 0 {
            return None;
        }
        self.mappings.binary_search_by_key(&block, |mapping| mapping.block.into()).ok().map(|at| &self.mappings[at])
    }

    pub(super) fn mappings(&self) -> &[BlockMapping] {
        &self.mappings
    }

    /// Returns the local data blocks.
    pub(super) fn written(&self) -> BlockSet {
        let mut written = BlockSet::EMPTY;
        self.mappings.iter().for_each(|mapping| written.insert(mapping.block.into()));
        written
    }

    /// Whether this snapshot layer has local data for the block or marks it as zeroed.
    pub(super) fn has_entry(&self, block: u16) -> bool {
        self.zeroed.contains(block) || self.find(block).is_some()
    }

    /// Records where a block of this snapshot layer is stored, and returns the mapping that it replaces.
    fn insert(&mut self, mapping: BlockMapping) -> Option<BlockMapping> {
        self.zeroed.remove(mapping.block.into());
        self.filter |= filter_bit(mapping.block.into());
        match self.mappings.binary_search_by_key(&mapping.block, |mapping| mapping.block) {
            Ok(at) => Some(std::mem::replace(&mut self.mappings[at], mapping)),
            Err(at) => {
                self.mappings.insert(at, mapping);
                None
            }
        }
    }

    fn remove(&mut self, block: u16) -> Option<BlockMapping> {
        let at = self.mappings.binary_search_by_key(&block, |mapping| mapping.block.into()).ok()?;
        Some(self.mappings.remove(at))
    }
}

impl Layers {
    pub(super) fn find(&self, number: LayerId) -> Option<&Layer> {
        self.all.binary_search_by_key(&number, |layer| layer.number).ok().map(|at| &self.all[at])
    }

    fn get_or_insert(&mut self, number: LayerId) -> &mut Layer {
        let at = self.all.binary_search_by_key(&number, |layer| layer.number).unwrap_or_else(|at| {
            self.all.insert(at, Layer::new(number));
            at
        });
        &mut self.all[at]
    }

    /// Writes, zeroes or unmaps blocks of snapshot layers as a journal record says. `placed` means that the large
    /// run bypassed the journal and is already in its slots.
    pub(super) fn write(&mut self, above: &UpperChanges, placed: bool, record: u64, freed: &mut Vec<Freed>) {
        let mut slots = above.slots.iter();
        for change in &above.runs {
            if self.stripes.is_some() {
                self.remove_coded(change.layer, &BlockSet::from_range(change.run.blocks));
            }
            for (index, block) in change.run.blocks.blocks().enumerate() {
                let layer = self.get_or_insert(change.layer);
                let Some(data) = &change.run.data else {
                    let before = layer.remove(block);
                    if change.is_zero_marker {
                        layer.zeroed.insert(block)
                    } else {
                        layer.zeroed.remove(block)
                    }
                    self.release(before, freed);
                    continue;
                };
                let Some(slot) = slots.next() else { return };
                let checksum = change.run.checksums[index];
                let mapping = BlockMapping { unit: slot.unit, at: slot.at, checksum, block: block as u8 };
                let before = layer.insert(mapping).filter(|before| before.slot() != *slot);
                self.release(before, freed);
                if !(placed && change.run.is_large()) {
                    self.overlay.insert(*slot, DirtyBlock { data: block_of(data, index), record });
                }
            }
        }
        if let Some(added) = &above.stripes {
            self.add_stripes(added, freed);
        }
    }

    /// Removes layer `merge.from`. Layer `merge.into`, if any, inherits the blocks below `merge.end` for which it has
    /// no entry; the other blocks are freed.
    pub(super) fn merge(&mut self, merge: &Merge, freed: &mut Vec<Freed>) {
        let coded = self.merge_coded(merge);
        let Ok(at) = self.all.binary_search_by_key(&merge.from, |layer| layer.number) else { return };
        let from = self.all.remove(at);
        let Some(number) = merge.into else {
            return from.mappings.into_iter().for_each(|mapping| self.release(Some(mapping), freed));
        };
        let into = self.get_or_insert(number);
        let mut superseded = Vec::new();
        for block in from.zeroed.iter().filter(|block| *block < merge.end) {
            if !into.has_entry(block) && !coded.contains(block) {
                into.zeroed.insert(block);
            }
        }
        for mapping in from.mappings {
            let block = u16::from(mapping.block);
            #[cfg(test)]
            if super::tests::is_injected(super::tests::Bug::MergeOverNewer) {
                superseded.extend(into.insert(mapping));
                continue;
            }
            if block >= merge.end || into.has_entry(block) || coded.contains(block) {
                superseded.push(mapping);
            } else {
                into.insert(mapping);
            }
        }
        superseded.into_iter().for_each(|mapping| self.release(Some(mapping), freed));
    }

    /// Inserts the base layer 0 into the list of snapshot layers so that it can be merged. Its 1 MiB unit becomes a
    /// shared (packed) one.
    pub(super) fn adopt_base(
        &mut self,
        mappings: Vec<BlockMapping>,
        overlay: impl Iterator<Item = (BlockSlot, DirtyBlock)>,
    ) {
        debug_assert!(self.find(LayerId(0)).is_none(), "layer 0 is in the list only during a merge");
        self.all.insert(0, Layer { mappings, filter: u32::MAX, ..Layer::new(LayerId(0)) });
        self.overlay.extend(overlay);
    }

    /// Drops empty snapshot layers, and zero markers that hide no data of a lower layer. `below` is the set of local
    /// blocks of layer 0.
    pub(super) fn prune(&mut self, below: &BlockSet) {
        let mut below = *below;
        let coded = self.stripes.as_ref().map_or(&[][..], |stripes| &stripes.coded);
        below.add(&coded_in(coded, LayerId(0)));
        for layer in &mut self.all {
            layer.zeroed.intersect(&below);
            layer.mappings.iter().for_each(|mapping| below.insert(mapping.block.into()));
            planted!(PruneOverCoded => continue);
            below.add(&coded_in(coded, layer.number));
        }
        let has_coded = |layer: &Layer| coded.iter().any(|run| run.layer == layer.number);
        self.all.retain(|layer| !layer.mappings.is_empty() || !layer.zeroed.is_empty() || has_coded(layer));
    }

    /// Frees the spare memory of the lists that describe a chunk's snapshot layers.
    pub(super) fn shrink_to_fit(&mut self) {
        if self.overlay.is_empty() {
            self.overlay = BTreeMap::new();
        }
        for layer in &mut self.all {
            layer.mappings.shrink_to_fit();
        }
    }

    pub(super) fn free(&mut self, freed: &mut Vec<Freed>) {
        for layer in std::mem::take(&mut self.all) {
            layer.mappings.into_iter().for_each(|mapping| self.release(Some(mapping), freed));
        }
    }

    fn release(&mut self, mapping: Option<BlockMapping>, freed: &mut Vec<Freed>) {
        if let Some(mapping) = mapping {
            self.overlay.remove(&mapping.slot());
            free_slot(mapping.slot(), freed);
        }
    }

    /// Encodes the end of a chunk row: layer count u32; per layer its number u32, a 32-byte bitmap of zero markers and
    /// a block count u32; per block its index u8, position u8, unit u32 and checksum u32.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        (self.all.len() as u32).encode(out);
        for layer in &self.all {
            layer.number.encode(out);
            layer.zeroed.0.iter().for_each(|word| word.encode(out));
            (layer.mappings.len() as u32).encode(out);
            for mapping in &layer.mappings {
                out.extend([mapping.block, mapping.at]);
                mapping.unit.0.encode(out);
                mapping.checksum.encode(out);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut layers = Self::default();
        for _ in 0..reader.get::<u32>()? {
            let mut layer = Layer::new(reader.get()?);
            for word in &mut layer.zeroed.0 {
                *word = reader.get()?;
            }
            for _ in 0..reader.get::<u32>()? {
                let block: u8 = reader.get()?;
                let at: u8 = reader.get()?;
                layer.filter |= filter_bit(block.into());
                layer.mappings.push(BlockMapping { block, at, unit: UnitId(reader.get()?), checksum: reader.get()? });
            }
            let last = layers.all.last().map_or(LayerId(0), |last: &Layer| last.number);
            if layer.number <= last || !layer.mappings.is_sorted_by(|a, b| a.block < b.block) {
                return Err(CodecError::BadTag { what: "order of layers", value: layer.number.0.into() });
            }
            layers.all.push(layer);
        }
        Ok(layers)
    }
}

/// Adds a 4 KiB slot to `freed`. Slots of the same 1 MiB unit share one entry, so that they wait together until reuse
/// is safe.
pub(super) fn free_slot(slot: BlockSlot, freed: &mut Vec<Freed>) {
    let same = freed.iter_mut().rev().find(|freed| freed.unit == slot.unit);
    match same.and_then(|freed| freed.slots.as_mut()) {
        Some(slots) => slots.insert(slot.at.into()),
        None => freed.push(Freed { unit: slot.unit, discard: true, slots: Some(Box::new(slot.as_set())) }),
    }
}
