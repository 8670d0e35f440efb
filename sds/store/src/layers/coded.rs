//! How the layers of a row gain and lose coded blocks and shards; see `erasure`.
//!
//! Coded blocks are kept beside the layers' mappings, so whatever allocates, frees or moves slots never sees them. A
//! layer above 0 that has only coded blocks is in the list of layers, without mappings. Layer 0 is never in it.

use pflex_checksum::Checksum;
use pflex_proto::{
    ids::{ChunkIndex, LayerId},
    layer_tree::{Merge, View},
};

use super::Layers;
use crate::{
    block_bitmap::BlockSet,
    chunk::{Freed, Stable},
    erasure::stripes::{CodedBlocks, CodedRun, ShardLayer, Stripes, coded_in},
    types::BlockRange,
};

impl Stable {
    pub(crate) fn stripes(&self) -> Option<&Stripes> {
        self.layers.as_ref()?.stripes.as_deref()
    }

    pub(crate) fn coded(&self) -> &[CodedRun] {
        self.stripes().map_or(&[], |stripes| &stripes.coded)
    }

    pub(crate) fn shards(&self) -> &[ShardLayer] {
        self.stripes().map_or(&[], |stripes| &stripes.shards)
    }

    /// Returns the coded blocks of a layer.
    pub(crate) fn coded_in(&self, layer: LayerId) -> BlockSet {
        coded_in(self.coded(), layer)
    }

    /// Returns the blocks of layer 0 that have data, local or coded.
    pub(super) fn base_data(&self) -> BlockSet {
        let mut blocks = self.coded_in(LayerId(0));
        blocks.add(&self.written);
        blocks
    }

    /// Iterates over the stripes of a layer.
    pub(crate) fn stripes_in(&self, layer: LayerId) -> impl Iterator<Item = &CodedBlocks> {
        self.coded().iter().filter(move |run| run.layer == layer).map(|run| &run.coded)
    }

    /// Returns the checksum of a block, if the layer has it in a stripe.
    pub(crate) fn coded_checksum(&self, layer: LayerId, block: u16) -> Option<Checksum> {
        self.stripes_in(layer).find_map(|coded| coded.checksum(block))
    }

    /// Returns the blocks in `range` that a volume with `view` reads from stripes.
    pub(crate) fn coded_through(&self, view: &View, index: ChunkIndex, range: BlockRange) -> Vec<CodedBlocks> {
        let mut found = Vec::new();
        let Some(layers) = self.layers.as_ref().filter(|layers| layers.stripes.is_some()) else { return found };
        let mut undecided = BlockSet::from_range(range);
        for layer in layers.all.iter().rev() {
            let mut seen = BlockSet::leading(view.blocks(layer.number, index));
            seen.intersect(&undecided);
            for coded in self.stripes_in(layer.number).filter_map(|coded| coded.only(&seen)) {
                undecided.intersect(&coded.as_set().complement());
                found.push(coded);
            }
            seen.iter().filter(|block| layer.has_entry(*block)).for_each(|block| undecided.remove(block));
        }
        undecided.intersect(&BlockSet::leading(view.blocks(LayerId(0), index)));
        found.extend(self.stripes_in(LayerId(0)).filter_map(|coded| coded.only(&undecided)));
        found
    }

    /// Adds a layer's coded blocks to its local ones, which are `written` and have the checksums `sums`.
    pub(super) fn with_coded(
        &self,
        layer: LayerId,
        mut written: BlockSet,
        sums: Vec<Checksum>,
    ) -> (BlockSet, Vec<Checksum>) {
        let coded = self.coded_in(layer);
        if coded.is_empty() {
            return (written, sums);
        }
        written.add(&coded);
        let mut local = sums.into_iter();
        let sums = written.iter().filter_map(|block| self.coded_checksum(layer, block).or_else(|| local.next()));
        (written, sums.collect())
    }
}

impl Layers {
    /// Adds the coded blocks and shards of a journal record, and frees the slots of the blocks that they replace.
    pub(super) fn add_stripes(&mut self, added: &Stripes, freed: &mut Vec<Freed>) {
        for CodedRun { layer: number, coded } in &added.coded {
            let blocks = coded.as_set();
            self.remove_coded(*number, &blocks);
            self.insert_coded(*number, coded.clone());
            if *number == LayerId(0) {
                // The record has zeroed these blocks.
                continue;
            }
            let layer = self.get_or_insert(*number);
            layer.zeroed.intersect(&blocks.complement());
            let local: Vec<_> = layer.mappings.extract_if(.., |held| blocks.contains(held.block.into())).collect();
            local.into_iter().for_each(|mapping| self.release(Some(mapping), freed));
        }
        for shard in &added.shards {
            let shards = &mut self.stripes.get_or_insert_default().shards;
            match shards.binary_search_by_key(&shard.layer, |shard| shard.layer) {
                Ok(at) => shards[at] = shard.clone(),
                Err(at) => shards.insert(at, shard.clone()),
            }
        }
    }

    /// Takes blocks of a layer out of their stripes. A stripe leaves the row with its last block.
    pub(crate) fn remove_coded(&mut self, layer: LayerId, blocks: &BlockSet) {
        let Some(stripes) = &mut self.stripes else { return };
        stripes.coded.retain_mut(|run| {
            if run.layer != layer || !run.coded.as_set().intersects(blocks) {
                return true;
            }
            let Some(rest) = run.coded.only(&blocks.complement()) else { return false };
            run.coded = rest;
            true
        });
    }

    /// Does for coded blocks what [`Self::merge`] does for the others. Returns the coded blocks of `merge.into`.
    pub(super) fn merge_coded(&mut self, merge: &Merge) -> BlockSet {
        let Some(stripes) = &mut self.stripes else { return BlockSet::EMPTY };
        let moved: Vec<_> = stripes.coded.extract_if(.., |run| run.layer == merge.from).collect();
        let Some(number) = merge.into else { return BlockSet::EMPTY };
        let own = coded_in(&stripes.coded, number);
        planted!(MergeOverCoded => let own = BlockSet::EMPTY);
        let into = self.get_or_insert(number);
        let mut inherited = BlockSet::leading(merge.end);
        [own, into.written(), into.zeroed].iter().for_each(|newer| inherited.intersect(&newer.complement()));
        moved.iter().filter_map(|run| run.coded.only(&inherited)).for_each(|coded| self.insert_coded(number, coded));
        own
    }

    /// Forgets the shards whose layers were unmapped, so that a row without stripes has the format of earlier releases.
    pub(crate) fn prune_stripes(&mut self) {
        let Some(mut stripes) = self.stripes.take() else { return };
        stripes.shards.retain(|shard| self.find(shard.layer).is_some_and(|layer| !layer.mappings.is_empty()));
        self.stripes = (!stripes.is_empty()).then_some(stripes);
    }

    fn insert_coded(&mut self, layer: LayerId, coded: CodedBlocks) {
        let runs = &mut self.stripes.get_or_insert_default().coded;
        match runs.binary_search_by_key(&(layer, coded.header.id()), |run| (run.layer, run.coded.header.id())) {
            Ok(at) => runs[at].coded.join(&coded),
            Err(at) => runs.insert(at, CodedRun { layer, coded }),
        }
    }
}
