//! Glue between replication core and store for layered chunk stacks: applies the deltas that replicas exchange,
//! and finds the blocks of a repair (layer rules L10, L11).
//!
//! A live layer is read in isolation, as if nothing were below it, so the result does not depend on what a replica has
//! merged.

use std::sync::Arc;

use pflex_checksum::Checksum;
use pflex_proto::{
    data::BLOCK_WORDS,
    ids::{ChunkId, LayerId, PgId, Version, VolumeId},
    layer_tree::{LayerResolution, Tree, View},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use super::{
    conversions::to_store_coded,
    reader::{DiskReader, ReadCompletion},
};
use crate::{
    checksummed_payload::Payload,
    replication::{BlockRun, ChunkDelta, Event, Extent, LayerBlock, LiveLayer, Round, RunContent, Trees},
    store::{BlockRange, CodedRun, LayerRun, Read, RowError, Run, Store, views::Reads},
    worker::io::heads::HeadLayers,
};

/// A search for unreadable blocks. It reads one layer at a time, because a whole chunk stack may hold 127 MiB.
#[derive(Debug)]
pub(crate) struct BadBlockSearch {
    pg: PgId,
    round: Round,
    chunk: ChunkId,
    tree: Arc<Tree>,
    range: BlockRange,
    remaining_layers: Vec<LayerId>,
    bad: Vec<LayerBlock>,
    /// Reading the current layer's whole range failed, so the layer is being read block by block.
    by_block: bool,
    version: Option<Version>,
}

impl DiskReader<'_> {
    /// Searches `range` for unreadable blocks in every live layer.
    pub(crate) fn search_layers(
        &mut self,
        pg: PgId,
        (round, chunk): (Round, ChunkId),
        tree: Arc<Tree>,
        range: BlockRange,
    ) {
        let version = self.store.chunk(chunk).and_then(|entry| entry.version);
        let Ok(sums) = self.store.sums(chunk, &tree) else {
            if self.store.is_damaged(chunk) {
                self.pgs.push(pg, Event::UnreadableFound { round, chunk, version: None, blocks: Vec::new() });
            }
            return;
        };
        let remaining_layers = sums.iter().rev().map(|sums| sums.layer).collect();
        let bad = Vec::new();
        let by_block = false;
        self.search_next(Box::new(BadBlockSearch {
            pg,
            round,
            chunk,
            tree,
            range,
            remaining_layers,
            bad,
            by_block,
            version,
        }));
    }

    /// Searches the next snapshot layer for unreadable blocks, or delivers the result if none is left.
    pub(crate) fn search_next(&mut self, mut search: Box<BadBlockSearch>) {
        let Some(layer) = search.remaining_layers.last().copied() else {
            let BadBlockSearch { pg, round, chunk, bad, version, .. } = *search;
            return self.pgs.push(pg, Event::UnreadableFound { round, chunk, version, blocks: bad });
        };
        let view = search.tree.layer_view(layer);
        let range = search.range;
        let one = |block| BlockRange::new(block, 1);
        let parts = if search.by_block { range.blocks().filter_map(one).collect() } else { vec![range] };
        // The audit verifies coded blocks.
        let mut read_local = |part| self.store.read_located(Some(&view), search.chunk, part).into_parts().0;
        let reads: Vec<_> = parts.into_iter().map(|part| (part, read_local(part))).collect();
        let fetched = self.completions.clone();
        tokio::task::spawn_local(async move {
            let mut failed = Vec::new();
            for (part, read) in reads {
                if read.await.is_err() {
                    failed.push(LayerBlock { layer, block: part.first() });
                }
            }
            // A multi-block read fails as a whole, so retry block by block.
            let again = !search.by_block && !failed.is_empty();
            if !again {
                search.remaining_layers.pop();
                search.bad.append(&mut failed);
            }
            search.by_block = again;
            drop(fetched.send(ReadCompletion::LayerSearched(search)));
        });
    }
}

/// Returns a bitmap of the blocks in which a volume differs from snapshot `since`; all blocks if the snapshot was
/// just deleted or the store has failed.
pub(crate) fn changed_blocks(
    store: &Store,
    heads: &mut HeadLayers,
    stack: ChunkId,
    view: Option<&View>,
    since: VolumeId,
) -> [u64; BLOCK_WORDS] {
    let (Some(view), Some(base), Ok(stack)) = (view, heads.view(since), store.stack(stack)) else {
        return [u64::MAX; BLOCK_WORDS];
    };
    stack.map(|stack| stack.differences(view, &base)).unwrap_or_default()
}

/// Reads blocks of one snapshot layer of a chunk, to send them to another replica.
pub(crate) fn read_layer(store: &mut Reads, live_layer: &LiveLayer, chunk: ChunkId, range: BlockRange) -> Read {
    match &live_layer.tree {
        None => store.read(chunk, range),
        Some(tree) => store.read_through(&tree.layer_view(live_layer.layer), chunk, range),
    }
}

/// Returns whether this replica can supply a block of a live layer for a repair. A hole stands for zeros that the other
/// replica has written, but only under the tree in force here: under an older one, the block may have been merged into
/// another layer.
pub(crate) fn can_supply(store: &Store, trees: &Trees, live_layer: &LiveLayer, stack: ChunkId, extent: Extent) -> bool {
    let Some(tree) = &live_layer.tree else { return true };
    let has_block =
        |run: &CodedRun| u8::try_from(extent.offset / BLOCK_SIZE).is_ok_and(|block| run.coded.blocks.contains(block));
    if stripes_in_use(store, stack, tree)
        .is_ok_and(|runs| runs.iter().any(|run| run.layer == live_layer.layer && has_block(run)))
    {
        return false;
    }
    let reads_zeros =
        |block| store.source_layer(&tree.view(live_layer.layer), stack, block).is_ok_and(|it| it.is_none());
    find_stored_block(store, live_layer, stack, extent).is_some()
        || (trees.get(&stack.vtree) == Some(tree)
            && tree.resolve(live_layer.layer) == LayerResolution::Live(live_layer.layer)
            && u16::try_from(extent.offset / BLOCK_SIZE).is_ok_and(reads_zeros))
}

/// Finds the stored layer that holds a block of a live layer. Returns that layer's chunk id and the block's
/// checksum.
pub(crate) fn find_stored_block(
    store: &Store,
    live_layer: &LiveLayer,
    stack: ChunkId,
    extent: Extent,
) -> Option<(ChunkId, Checksum)> {
    let block = u16::try_from(extent.offset / BLOCK_SIZE).ok()?;
    match &live_layer.tree {
        None => Some((stack, *store.checksums(stack).ok()??.blocks.get(usize::from(block))?)),
        Some(tree) => {
            let (layer, checksum) = store.source_layer(&tree.layer_view(live_layer.layer), stack, block).ok()??;
            Some((ChunkId { layer, ..stack }, checksum))
        }
    }
}

/// Needs the row only if the chunk has stripes.
pub(super) fn stripes_in_use(store: &Store, stack: ChunkId, tree: &Tree) -> Result<Vec<CodedRun>, RowError> {
    let has_stripes = store.summary(stack).is_some_and(|summary| summary.stripe_count() > 0);
    if has_stripes { store.stripes_in_use(stack, tree) } else { Ok(Vec::new()) }
}

/// Converts a delta into store changes, using the tree that the delta was made with (layer rule L11): a block marked
/// `Absent` is removed from every layer that counted as the named layer in that tree, whatever was merged since.
/// Returns `None` for an invalid block range, or if the store has failed.
pub(crate) fn delta_to_changes(
    store: &Store,
    stack: ChunkId,
    delta: ChunkDelta<Payload>,
) -> Option<(Vec<LayerRun>, Vec<CodedRun>)> {
    let present = store.layers_of(stack).ok()?;
    let mut changes = Vec::with_capacity(delta.runs.len());
    let mut coded = Vec::new();
    for BlockRun { layer, first_block, blocks, content } in delta.runs {
        let blocks = BlockRange::new(first_block, blocks)?;
        match content {
            RunContent::Data(Payload { data, checksums }) | RunContent::Lost(Payload { data, checksums }) => {
                let run = Run { blocks, data: Some(data), checksums: checksums.to_vec() };
                changes.push(LayerRun { layer, run, is_zero_marker: true });
            }
            RunContent::Zeros => changes.push(LayerRun { layer, run: Run::zeros(blocks), is_zero_marker: true }),
            RunContent::Coded(blocks) => coded.push(CodedRun { layer, coded: to_store_coded(&blocks) }),
            RunContent::Absent => {
                let counts = |known: &LayerId| delta.tree.as_ref().map(|tree| tree.resolve(*known));
                let same = |known: &&LayerId| **known == layer || counts(known) == Some(LayerResolution::Live(layer));
                let all = present.iter().filter(same);
                changes.extend(all.map(|layer| LayerRun {
                    layer: *layer,
                    run: Run::zeros(blocks),
                    is_zero_marker: false,
                }));
            }
        }
    }
    Some((changes, coded))
}
