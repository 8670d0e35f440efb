//! The model store's side of comparing replicas: digests and deltas, a page of layers at a time.

use std::{collections::BTreeMap, sync::Arc};

use pflex_proto::{
    ids::{ChunkId, LayerId},
    layer_tree::Tree,
    sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK,
};

use super::{
    BLOCKS, Data, PgStore,
    layers::{Layers, in_base_layer},
};
use crate::{
    BlockRun, BlockState, ChunkDelta, Digest, Digests, Extent, LayerBlock, LayerSelection, RunContent, VerifiedChunk,
    testing::bugs::Bug,
};

/// A stack's live layers and unreadable blocks, and its first page.
struct Page {
    layers: LayerSelection,
    values: Layers,
    bad: Vec<LayerBlock>,
}

impl PgStore {
    /// Unless pages `are_small`, the whole stack is one page.
    fn page(&self, chunk: ChunkId, theirs: &Digests, are_small: bool) -> Page {
        let (mut values, mut bad) = match &theirs.tree {
            Some(tree) => (self.live_layers(chunk, tree), self.bad_layers(chunk, tree)),
            None => {
                let values = self.blocks(chunk).map(|value| (value != 0).then_some(value));
                ([(LayerId(0), values)].into(), in_base_layer(self.unreadable(chunk, Extent::CHUNK)))
            }
        };
        theirs.blocks.keys().for_each(|at| _ = values.entry(at.layer).or_default());
        let weight = if are_small { BLOCKS_PER_CHUNK / BLOCKS as u32 } else { 0 };
        let size = |blocks: &[Option<u64>; BLOCKS]| blocks.iter().flatten().count() as u32 * weight;
        let layers = theirs.layers.first_page(&values.iter().map(|(layer, blocks)| (*layer, size(blocks))).collect());
        values.retain(|layer, _| layers.contains(*layer));
        bad.retain(|at| layers.contains(at.layer));
        Page { layers, values, bad }
    }

    pub(crate) fn verify(
        &self,
        chunk: ChunkId,
        tree: Option<Arc<Tree>>,
        layers: LayerSelection,
        are_pages_small: bool,
    ) -> VerifiedChunk {
        let mut digests = Digests { tree, layers, blocks: BTreeMap::new() };
        let page = self.page(chunk, &digests, are_pages_small);
        for (at, value) in page.blocks().filter_map(|(at, value)| Some((at, value?))) {
            let state = match self.applied.coded_block(at.block.into(), value) {
                Some(coded) => BlockState::Coded(coded.header().id()),
                None if page.bad.contains(&at) => BlockState::Unknown,
                None => BlockState::Data(Digest::of(&value.to_le_bytes())),
            };
            digests.blocks.insert(at, state);
        }
        digests.layers = page.layers;
        VerifiedChunk { version: self.version(chunk), digests, bad: page.bad }
    }

    /// Returns the first page's delta, or `None` if a block of it is unreadable; and where the next page begins.
    pub(crate) fn delta(
        &self,
        chunk: ChunkId,
        theirs: &Digests,
        are_pages_small: bool,
    ) -> (Option<ChunkDelta<Data>>, Option<LayerId>) {
        let page = self.page(chunk, theirs, are_pages_small);
        let mut runs = Vec::new();
        for (at, value) in page.blocks() {
            let coded = value.and_then(|value| self.applied.coded_block(at.block.into(), value));
            let bytes = value.map(u64::to_le_bytes);
            let local = bytes.as_ref().map(|bytes| BlockState::Data(&bytes[..]));
            let own = coded.as_ref().map(|coded| BlockState::Coded(coded.header().id())).or(local);
            let is_either_coded = coded.is_some() || matches!(theirs.blocks.get(&at), Some(BlockState::Coded(_)));
            let is_ignored = Bug::IgnoreLocations.is_planted() && is_either_coded && theirs.blocks.contains_key(&at);
            if !theirs.matches(at, own) && !is_ignored {
                let local = value.map_or(RunContent::Absent, |value| RunContent::Data(vec![value]));
                let content = coded.map_or(local, |coded| RunContent::Coded(Arc::new(coded)));
                runs.push(BlockRun { layer: at.layer, first_block: at.block, blocks: 1, content });
            }
        }
        let delta = ChunkDelta { version: self.version(chunk), tree: theirs.tree.clone(), runs, more: false };
        (page.bad.is_empty().then_some(delta), page.layers.until)
    }
}

impl Page {
    fn blocks(&self) -> impl Iterator<Item = (LayerBlock, Option<u64>)> {
        let at = |layer: &LayerId, block| LayerBlock { layer: *layer, block };
        self.values.iter().flat_map(move |(layer, values)| (0..).zip(values).map(move |(n, it)| (at(layer, n), *it)))
    }
}
