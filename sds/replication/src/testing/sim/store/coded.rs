//! Coded blocks in the model store.
//!
//! A coded block's value is replaced by a *cell*: a flag, a tag for its stripe, and its checksum. So a replica cannot
//! know the data, and merges and the oracles' comparisons cover locations (E5) as they are.

use std::{collections::BTreeMap, sync::Arc};

use pflex_checksum::{Checksum, ChecksumKind};
use pflex_erasure::{BlockBitmap, StripeHeader};
use pflex_proto::ids::ChunkId;
use pflex_proto::layer_tree::Tree;

use super::{Data, Image, PgStore, layers::blocks_of};
use crate::{
    Extent, LiveLayer,
    erasure::{CodedBlocks, PartialRead},
};

const CODED: u64 = 1 << 63;

pub(super) const fn is_coded(value: u64) -> bool {
    value & CODED != 0
}

/// Returns the checksum of a block, local or coded.
pub(super) fn checksum(value: u64) -> Checksum {
    if is_coded(value) {
        Checksum::from_le_bytes((value as u32).to_le_bytes())
    } else {
        ChecksumKind::Crc32c.of(&value.to_le_bytes())
    }
}

/// Returns the cell of `block` if it is one of `coded`, and records the stripe's header.
pub(super) fn cell(headers: &mut BTreeMap<u64, Arc<StripeHeader>>, coded: &CodedBlocks, block: usize) -> Option<u64> {
    let (_, checksum) = coded.iter().find(|(number, _)| usize::from(*number) == block)?;
    let id = coded.header().id();
    let tag = (CODED >> 32) | ((id.epoch & 0x7ff) << 20) | (id.counter & 0xf_ffff);
    let known = headers.entry(tag).or_insert_with(|| Arc::clone(coded.header()));
    assert_eq!(known, coded.header(), "a run has too few epochs and stripes for two tags to be equal");
    Some((tag << 32) | u64::from(u32::from_le_bytes(checksum.to_le_bytes())))
}

impl Image {
    pub(super) fn coded_block(&self, block: usize, value: u64) -> Option<CodedBlocks> {
        let header = Arc::clone(self.headers.get(&(value >> 32))?);
        CodedBlocks::new(header, BlockBitmap::from_iter([block as u8]), vec![checksum(value)])
    }

    /// Returns the coded ones of a chunk's blocks, by ascending stripe id.
    pub(super) fn coded(&self, blocks: impl IntoIterator<Item = Option<u64>>) -> Vec<CodedBlocks> {
        let mut stripes: BTreeMap<u64, (BlockBitmap, Vec<Checksum>)> = BTreeMap::new();
        for (block, value) in (0..).zip(blocks) {
            if let Some(cell) = value.filter(|value| is_coded(*value)) {
                let (blocks, checksums) = stripes.entry(cell >> 32).or_default();
                blocks.insert(block);
                checksums.push(checksum(cell));
            }
        }
        let of =
            |(tag, (blocks, checksums)): (u64, _)| CodedBlocks::new(Arc::clone(&self.headers[&tag]), blocks, checksums);
        stripes.into_iter().map(of).collect::<Option<_>>().expect("a cell names a block of its stripe")
    }

    /// Returns what a read that found `values` must fetch, if anything. The cells stay in `local` until then.
    pub(crate) fn partial_read(&self, extent: Extent, values: &[u64]) -> Option<PartialRead<Data>> {
        let before = std::iter::repeat_n(None, blocks_of(extent).start);
        let coded = self.coded(before.chain(values.iter().copied().map(Some)));
        (!coded.is_empty()).then(|| PartialRead { local: values.to_vec(), coded })
    }

    /// Returns the stripes that a row names.
    pub(crate) fn stripes(&self, chunk: ChunkId) -> Vec<Arc<StripeHeader>> {
        self.headers_of(self.chunks.get(&chunk).into_iter().flat_map(|row| row.above.values().flatten()))
    }

    /// Returns the stripes that have a block of a live layer.
    pub(crate) fn stripes_in_use(&self, chunk: ChunkId, tree: &Tree) -> Vec<Arc<StripeHeader>> {
        let live = self.chunks.get(&chunk).map(|row| row.live_layers(tree, chunk.index)).unwrap_or_default();
        self.headers_of(live.values().flatten())
    }

    fn headers_of<'a>(&self, blocks: impl Iterator<Item = &'a Option<u64>>) -> Vec<Arc<StripeHeader>> {
        let mut tags: Vec<u64> = blocks.flatten().filter(|value| is_coded(**value)).map(|cell| cell >> 32).collect();
        tags.sort_unstable();
        tags.dedup();
        tags.iter().map(|tag| Arc::clone(&self.headers[tag])).collect()
    }
}

impl PgStore {
    /// Reads all blocks of a live layer for a seal. Nothing is read if a local one is unreadable.
    pub(crate) fn read_for_seal(&self, chunk: ChunkId, of: &LiveLayer) -> (BlockBitmap, Option<PartialRead<Data>>) {
        let tree = of.tree.as_ref().expect("a coded volume has a tree");
        let values = self.live_layers(chunk, tree).remove(&of.layer).unwrap_or_default();
        let blocks = (0..).zip(values).filter_map(|(block, value)| value.map(|_| block)).collect();
        let is_readable = self.bad_layers(chunk, tree).iter().all(|bad| bad.layer != of.layer);
        let local = values.into_iter().flatten().collect();
        (blocks, is_readable.then(|| PartialRead { local, coded: self.applied.coded(values) }))
    }
}
