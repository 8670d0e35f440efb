//! The model store's chunk stacks and their layer merges (layer rules L10, L11).
//!
//! For each block, a layer has a value or nothing. Layer 0 is [`Chunk::blocks`], where 0 means nothing, so simulations
//! without layers are unaffected.

use std::collections::BTreeMap;

use pflex_proto::ids::{ChunkId, ChunkIndex, LayerId};
use pflex_proto::layer_tree::{LayerResolution, Merge, Tree, View};

use super::{
    BLOCK, BLOCKS, Chunk, Data, Image, PgStore,
    coded::{self, is_coded},
};
use crate::{BlockRun, ChunkDelta, Extent, LayerBlock, LiveLayer, RunContent};

/// A simulated chunk's block values in each snapshot layer. Layers without any value are omitted.
pub(crate) type Layers = BTreeMap<LayerId, [Option<u64>; BLOCKS]>;

fn merge(layers: &mut Layers, step: Merge) {
    let from = layers.remove(&step.from).unwrap_or_default();
    let Some(into) = step.into else { return };
    let into = layers.entry(into).or_default();
    for (block, value) in from.into_iter().enumerate().filter(|(block, _)| *block < usize::from(step.end)) {
        into[block] = into[block].or(value);
    }
}

fn merge_all(layers: &mut Layers, tree: &Tree, index: ChunkIndex) {
    while let Some(step) = tree.next_merge(&layers.keys().copied().collect::<Vec<_>>(), index) {
        merge(layers, step);
    }
}

impl Chunk {
    fn all(&self) -> Layers {
        let base = self.blocks.map(|value| (value != 0).then_some(value));
        let mut all = self.above.clone();
        all.insert(LayerId(0), base);
        all.retain(|_, blocks| blocks.iter().any(Option::is_some));
        all
    }

    fn set(&mut self, mut all: Layers) {
        self.blocks = all.remove(&LayerId(0)).unwrap_or_default().map(Option::unwrap_or_default);
        self.above = all;
    }

    pub(crate) fn put(&mut self, layer: LayerId, block: usize, value: Option<u64>) {
        if layer == LayerId(0) {
            self.blocks[block] = value.unwrap_or_default();
            return;
        }
        let blocks = self.above.entry(layer).or_default();
        blocks[block] = value;
        if blocks.iter().all(Option::is_none) {
            self.above.remove(&layer);
        }
    }

    /// Returns a simulated chunk's blocks as read by a volume through the snapshot layers in `view`.
    pub(crate) fn visible(&self, view: &View, index: ChunkIndex) -> [u64; BLOCKS] {
        let mut seen = [0; BLOCKS];
        for (layer, blocks) in self.all() {
            let end = usize::from(view.blocks(layer, index));
            for (block, value) in blocks.into_iter().enumerate().filter(|(block, _)| *block < end) {
                seen[block] = value.unwrap_or(seen[block]);
            }
        }
        seen
    }

    /// Returns the content of each live layer, which is the same on equal replicas however far they have merged.
    pub(crate) fn live_layers(&self, tree: &Tree, index: ChunkIndex) -> Layers {
        let mut all = self.all();
        merge_all(&mut all, tree, index);
        all.into_iter().filter_map(|(layer, blocks)| Some((live_layer_of(tree, layer)?, blocks))).collect()
    }

    /// Merges a simulated chunk's snapshot layers as far as `tree` allows. Returns whether anything changed.
    pub(crate) fn merge(&mut self, tree: &Tree, index: ChunkIndex) -> bool {
        let before = self.all();
        let mut all = before.clone();
        merge_all(&mut all, tree, index);
        let merges = all != before;
        self.set(all);
        merges
    }

    /// Returns whether `layer` has all these blocks locally, so that writing them needs no reservation.
    pub(crate) fn is_allocated(&self, layer: LayerId, extent: Extent) -> bool {
        let blocks = self.above.get(&layer).copied().unwrap_or_default();
        blocks_of(extent).all(|block| blocks[block].is_some_and(|value| !is_coded(value)))
    }
}

/// Returns the id that all snapshot layers of `chunk` share (its chunk stack).
pub(crate) const fn stack_of(chunk: ChunkId) -> ChunkId {
    ChunkId { layer: LayerId(0), ..chunk }
}

/// Returns the snapshot layer that `layer` merges into, possibly itself; `None` if no volume uses it.
fn live_layer_of(tree: &Tree, layer: LayerId) -> Option<LayerId> {
    match tree.resolve(layer) {
        LayerResolution::Live(live) => Some(live),
        LayerResolution::Unreferenced => None,
        LayerResolution::Newer => Some(layer),
    }
}

pub(crate) fn blocks_of(extent: Extent) -> std::ops::Range<usize> {
    let first = (extent.offset / BLOCK) as usize;
    first..(first + (extent.length / BLOCK) as usize).min(BLOCKS)
}

impl Image {
    /// Applies another replica's differing blocks, using the snapshot layer tree by which they were computed (layer
    /// rule L11).
    pub(crate) fn put_layers(&mut self, id: ChunkId, image: &ChunkDelta<Data>, tree: &Tree) {
        let chunk = self.chunks.entry(id).or_default();
        let bad = &mut self.bad;
        let headers = &mut self.headers;
        let present: Vec<LayerId> = chunk.all().into_keys().collect();
        let mut put = |layer, block, value| {
            bad.remove(&(ChunkId { layer, ..id }, block));
            chunk.put(layer, block, value);
        };
        for BlockRun { layer, first_block, blocks, content } in &image.runs {
            for (index, block) in (usize::from(*first_block)..).take(usize::from(*blocks)).enumerate() {
                match content {
                    RunContent::Data(data) => put(*layer, block, Some(data[index])),
                    RunContent::Coded(of) => {
                        if let Some(cell) = coded::cell(headers, of, block) {
                            put(*layer, block, Some(cell));
                        }
                    }
                    RunContent::Zeros => panic!("the model stores zeros as values"),
                    RunContent::Lost(_) => panic!("the model keeps a readable replica of each block"),
                    RunContent::Absent => {
                        let same = |of: &&LayerId| *of == layer || tree.resolve(**of) == LayerResolution::Live(*layer);
                        present.iter().filter(same).for_each(|of| put(*of, block, None));
                    }
                }
            }
        }
    }
}

/// Unreadable blocks, tracked per layer. Values are unique, so a block can be followed through merges by its value.
impl Image {
    fn bad_blocks(&self, id: ChunkId) -> Vec<(LayerId, usize, u64)> {
        let Some(all) = self.chunks.get(&id).map(Chunk::all) else { return Vec::new() };
        let of = self.bad.iter().filter(|(chunk, _)| stack_of(*chunk) == id);
        of.filter_map(|(chunk, block)| Some((chunk.layer, *block, all.get(&chunk.layer)?[*block]?))).collect()
    }

    /// Merges a chunk stack's layers; bad blocks move along. Returns whether anything changed.
    pub(crate) fn merge(&mut self, id: ChunkId, tree: &Tree) -> bool {
        let bad = self.bad_blocks(id);
        let Some(chunk) = self.chunks.get_mut(&id) else { return false };
        let merges = chunk.merge(tree, id.index);
        let all = chunk.all();
        self.bad.retain(|(of, _)| stack_of(*of) != id);
        for (_, block, value) in bad {
            let there = all.iter().find(|(_, blocks)| blocks[block] == Some(value));
            self.bad.extend(there.map(|(layer, _)| (ChunkId { layer: *layer, ..id }, block)));
        }
        merges
    }

    /// Repairs a bad block only if the layer, position and data match what was lost (safety rule S13).
    pub(crate) fn repair(&mut self, id: ChunkId, of: &LiveLayer, extent: Extent, data: &Data) {
        let (Some(tree), Some(block)) = (&of.tree, blocks_of(extent).next()) else { return };
        let bad = self.bad_blocks(id).into_iter();
        let same = |(layer, at, value): &(LayerId, usize, u64)| {
            live_layer_of(tree, *layer) == Some(of.layer) && *at == block && data[..] == [*value]
        };
        for (layer, ..) in bad.filter(same) {
            self.bad.remove(&(ChunkId { layer, ..id }, block));
        }
    }
}

impl PgStore {
    /// Returns a simulated chunk's unreadable blocks in the snapshot layers still in use.
    pub(crate) fn bad_layers(&self, chunk: ChunkId, tree: &Tree) -> Vec<LayerBlock> {
        let live = self.live_layers(chunk, tree);
        let bad = self.applied.bad_blocks(chunk).into_iter().filter_map(|(layer, block, value)| {
            let layer = live_layer_of(tree, layer)?;
            let shows = live.get(&layer).is_some_and(|blocks| blocks[block] == Some(value));
            shows.then_some(LayerBlock { layer, block: block as u16 })
        });
        bad.collect()
    }

    /// Returns whether a volume that sees the values `seen` would hit a bad block in `extent`.
    pub(crate) fn sees_bad(&self, chunk: ChunkId, seen: &[u64; BLOCKS], extent: Extent) -> bool {
        let is_seen =
            |(_, block, value): &(LayerId, usize, u64)| blocks_of(extent).contains(block) && seen[*block] == *value;
        self.applied.bad_blocks(chunk).iter().any(is_seen)
    }

    /// Makes a simulated block unreadable in a snapshot layer that is still in use.
    pub(crate) fn corrupt_layer(&mut self, chunk: ChunkId, tree: &Tree, at: LayerBlock) {
        let block = usize::from(at.block);
        let value = self.live_layers(chunk, tree).get(&at.layer).and_then(|blocks| blocks[block]);
        let value = value.filter(|value| !is_coded(*value));
        let all = self.applied.chunks.get(&chunk).map(Chunk::all).unwrap_or_default();
        let holder = all.iter().find(|(_, blocks)| value.is_some() && blocks[block] == value);
        for image in [&mut self.applied, &mut self.durable] {
            image.bad.extend(holder.map(|(layer, _)| (ChunkId { layer: *layer, ..chunk }, block)));
        }
    }

    /// Returns the snapshot layers still in use in which a simulated chunk has `block`.
    pub(crate) fn layers_with(&self, chunk: ChunkId, tree: &Tree, block: usize) -> Vec<LayerId> {
        self.live_layers(chunk, tree)
            .into_iter()
            .filter(|(_, blocks)| blocks[block].is_some())
            .map(|(layer, _)| layer)
            .collect()
    }

    pub(crate) fn live_layers(&self, chunk: ChunkId, tree: &Tree) -> Layers {
        self.applied.chunks.get(&chunk).map(|stored| stored.live_layers(tree, chunk.index)).unwrap_or_default()
    }

    /// Reads blocks of one snapshot layer from the simulated store; `None` if any is absent, coded or unreadable.
    pub(crate) fn read_layer(&self, chunk: ChunkId, of: &LiveLayer, extent: Extent) -> Option<Data> {
        let tree = of.tree.as_ref().expect("a chunk stack with layers");
        let blocks = self.live_layers(chunk, tree).remove(&of.layer)?;
        let bad = self.bad_layers(chunk, tree);
        let read = |block: usize| {
            blocks[block].filter(|value| {
                !is_coded(*value) && !bad.contains(&LayerBlock { layer: of.layer, block: block as u16 })
            })
        };
        blocks_of(extent).map(read).collect()
    }
}

pub(crate) fn in_base_layer(blocks: Vec<u16>) -> Vec<LayerBlock> {
    blocks.into_iter().map(LayerBlock::in_base_layer).collect()
}
