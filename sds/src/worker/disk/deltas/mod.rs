//! Glue between replication core and store for layered chunk stacks: compares replicas by live layer and builds the
//! deltas that they exchange (layer rules L10, L11). Trees without layers never use this module.
//!
//! A live layer is read in isolation, as if nothing were below it, so the result does not depend on what a replica has
//! merged.

use std::sync::Arc;

use pflex_erasure::{BlockBitmap, StripeId};
use pflex_proto::{
    data::BLOCK_WORDS,
    ids::{ChunkId, LayerId, PgId, Version, VolumeId},
    layer_tree::{LayerResolution, Tree, View},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
};

use super::{
    conversions::to_store_coded,
    reader::{DiskReader, ReadCompletion},
};
use crate::{
    checksummed_payload::Payload,
    replication::{
        BlockRun, ChunkDelta, Event, Extent, LayerBlock, LayerSums, LiveLayer, Round, RunContent, Sums, Trees,
        VerifiedChunk, erasure::CodedBlocks,
    },
    store::{BlockRange, CodedRun, LayerRun, Read, RowError, Run, Store, views::Reads},
    worker::io::heads::HeadLayers,
};

/// Maximum data blocks in one message to a replica that differs: 1 MiB, as for a chunk without snapshot layers.
const MAX_DELTA_BLOCKS: u16 = BLOCKS_PER_CHUNK as u16;

/// A run of blocks in one layer where another replica differs, and what the local layer holds there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct DifferingRun {
    layer: LayerId,
    blocks: BlockRange,
    content: BlockContent,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BlockContent {
    Data,
    Zeros,
    Absent,
    /// Replicas with the same bytes in different places differ (E5).
    Coded(StripeId),
}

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
    /// The chunk's checksums, returned if the search for unreadable blocks is for a scrub; `None` for a repair.
    sums: Option<Sums>,
}

/// Returns a chunk's local block checksums, for each snapshot layer in use if `tree` is given.
pub(crate) fn checksums(store: &Store, stack: ChunkId, tree: Option<Arc<Tree>>) -> Result<Sums, RowError> {
    Ok(match tree {
        None => Sums::Plain(store.checksums(stack)?.map(|sums| sums.blocks).unwrap_or_default()),
        Some(tree) => {
            let layers = layer_sums(store, stack, &tree)?;
            Sums::Layers(tree, layers)
        }
    })
}

impl DiskReader<'_> {
    /// Reads the blocks in which another replica differs, lowest layer first, up to the size of one message.
    pub(crate) fn read_layered_difference(
        &mut self,
        pg: PgId,
        (round, chunk): (Round, ChunkId),
        tree: Arc<Tree>,
        theirs: &[LayerSums],
    ) {
        let Some(version) = self.source_version(pg, round, chunk) else { return };
        let Ok(own) = layer_sums(self.store, chunk, &tree) else { return self.fail_difference(pg, round, chunk) };
        let (differs, more) = truncate_runs(compare(&own, theirs), MAX_DELTA_BLOCKS);
        let Ok(coded) = stripes_in_use(self.store, chunk, &tree) else { return self.fail_difference(pg, round, chunk) };
        let coded: Vec<_> = coded.iter().filter_map(|run| differing_part(run, &differs)).collect();
        let mut read = |part: &DifferingRun| {
            (part.content == BlockContent::Data)
                .then(|| self.store.read_through(&tree.layer_view(part.layer), chunk, part.blocks))
        };
        let parts: Vec<(DifferingRun, Option<Read>)> = differs.into_iter().map(|part| (part, read(&part))).collect();
        let fetched = self.completions.clone();
        tokio::task::spawn_local(async move {
            let runs = read_runs(parts).await.map(|mut runs| {
                runs.extend(coded);
                runs.sort_by_key(|run| (run.layer, run.first_block));
                runs
            });
            let delta = runs.map(|runs| ChunkDelta { version, tree: Some(tree), runs, more });
            let found = Event::DeltaRead { round, chunk, delta };
            // Sending the disk read's result fails only if the device's event loop has ended.
            drop(fetched.send(ReadCompletion::Event { pg, found }));
        });
    }

    /// Searches `range` for unreadable blocks in every live layer. `verifies` is set for a scrub, which also needs the
    /// checksums.
    pub(crate) fn search_layers(
        &mut self,
        pg: PgId,
        (round, chunk): (Round, ChunkId),
        tree: Arc<Tree>,
        range: BlockRange,
        verifies: bool,
    ) {
        let version = self.store.chunk(chunk).and_then(|entry| entry.version);
        let Ok(sums) = layer_sums(self.store, chunk, &tree) else {
            if !verifies && self.store.is_damaged(chunk) {
                self.pgs.push(pg, Event::UnreadableFound { round, chunk, version: None, blocks: Vec::new() });
            }
            return;
        };
        let remaining_layers = sums.iter().rev().map(|sums| sums.layer).collect();
        let sums = verifies.then(|| Sums::Layers(Arc::clone(&tree), sums));
        let (bad, by_block) = (Vec::new(), false);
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
            sums,
        }));
    }

    /// Searches the next snapshot layer for unreadable blocks, or delivers the result if none is left.
    pub(crate) fn search_next(&mut self, mut search: Box<BadBlockSearch>) {
        let Some(layer) = search.remaining_layers.last().copied() else {
            let BadBlockSearch { pg, round, chunk, bad, version, sums, .. } = *search;
            let found = match sums {
                Some(sums) => Event::Verified { round, chunk, verified: VerifiedChunk { version, sums, bad } },
                None => Event::UnreadableFound { round, chunk, version, blocks: bad },
            };
            return self.pgs.push(pg, found);
        };
        let (view, range) = (search.tree.layer_view(layer), search.range);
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
) -> Option<(ChunkId, u32)> {
    let block = u16::try_from(extent.offset / BLOCK_SIZE).ok()?;
    match &live_layer.tree {
        None => Some((stack, *store.checksums(stack).ok()??.blocks.get(usize::from(block))?)),
        Some(tree) => {
            let (layer, checksum) = store.source_layer(&tree.layer_view(live_layer.layer), stack, block).ok()??;
            Some((ChunkId { layer, ..stack }, checksum))
        }
    }
}

fn layer_sums(store: &Store, stack: ChunkId, tree: &Tree) -> Result<Vec<LayerSums>, RowError> {
    let coded = stripes_in_use(store, stack, tree)?;
    let convert_sums = |sums: crate::store::LayerSums| {
        let crate::store::LayerSums { layer, written, zeroed, sums } = sums;
        let of_layer = coded.iter().filter(|run| run.layer == layer);
        let mut stripes: Vec<_> = of_layer.map(|run| (run.coded.header.id(), run.coded.blocks)).collect();
        stripes.sort_unstable_by_key(|(id, _)| *id);
        LayerSums { layer, written, zeroed, sums, stripes }
    };
    Ok(store.sums(stack, tree)?.into_iter().map(convert_sums).collect())
}

/// Needs the row only if the chunk has stripes.
fn stripes_in_use(store: &Store, stack: ChunkId, tree: &Tree) -> Result<Vec<CodedRun>, RowError> {
    let has_stripes = store.summary(stack).is_some_and(|summary| summary.stripe_count() > 0);
    if has_stripes { store.stripes_in_use(stack, tree) } else { Ok(Vec::new()) }
}

/// Returns those blocks of a layer's stripe in which another replica differs, if there are any.
fn differing_part(run: &CodedRun, differs: &[DifferingRun]) -> Option<BlockRun<Payload>> {
    let content = BlockContent::Coded(run.coded.header.id());
    let parts = differs.iter().filter(|part| (part.layer, part.content) == (run.layer, content));
    let blocks: BlockBitmap = parts.flat_map(|part| part.blocks.blocks()).map(|block| block as u8).collect();
    let checksums = run.coded.iter().filter(|(block, _)| blocks.contains(*block)).map(|(_, checksum)| checksum);
    let coded = CodedBlocks::new(Arc::clone(&run.coded.header), blocks, checksums.collect())?;
    let Extent { offset, length } = coded.span();
    let (first_block, blocks) = ((offset / BLOCK_SIZE) as u16, (length / BLOCK_SIZE) as u16);
    Some(BlockRun { layer: run.layer, first_block, blocks, content: RunContent::Coded(Arc::new(coded)) })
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
    let (mut changes, mut coded) = (Vec::with_capacity(delta.runs.len()), Vec::new());
    for BlockRun { layer, first_block, blocks, content } in delta.runs {
        let blocks = BlockRange::new(first_block, blocks)?;
        match content {
            RunContent::Data(Payload { data, checksums }) => {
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

/// Awaits the reads of the blocks in which another replica differs. Returns `None` if any read fails.
async fn read_runs(parts: Vec<(DifferingRun, Option<Read>)>) -> Option<Vec<BlockRun<Payload>>> {
    let mut runs = Vec::with_capacity(parts.len());
    for (DifferingRun { layer, blocks, content: says }, read) in parts {
        let content = match (says, read) {
            (_, Some(read)) => {
                let read = read.await.ok()?;
                RunContent::Data(Payload::verified(read.data, read.checksums))
            }
            (BlockContent::Absent, None) => RunContent::Absent,
            (BlockContent::Coded(_), None) => continue,
            (BlockContent::Data | BlockContent::Zeros, None) => RunContent::Zeros,
        };
        runs.push(BlockRun { layer, first_block: blocks.first(), blocks: blocks.count(), content });
    }
    Some(runs)
}

/// Returns whether each block of a snapshot layer is data, coded, zeros or absent, with the checksum for data.
fn block_contents(sums: Option<&LayerSums>) -> Vec<(BlockContent, u32)> {
    let has = |words: &[u64], block: usize| words[block / 64] >> (block % 64) & 1 == 1;
    let Some(LayerSums { written, zeroed, sums, stripes, .. }) = sums else {
        return vec![(BlockContent::Absent, 0); usize::from(BlockRange::WHOLE.count())];
    };
    let mut sums = sums.iter().copied();
    let block_state = |block: usize| match (has(written, block), has(zeroed, block)) {
        (true, _) => (BlockContent::Data, sums.next().unwrap_or_default()),
        (false, true) => (BlockContent::Zeros, 0),
        (false, false) => (BlockContent::Absent, 0),
    };
    let mut contents: Vec<_> = (0..usize::from(BlockRange::WHOLE.count())).map(block_state).collect();
    for (id, blocks) in stripes {
        blocks.iter().for_each(|block| contents[usize::from(block)].0 = BlockContent::Coded(*id));
    }
    contents
}

/// Returns the runs in which two replicas differ, lowest layer first, each with its state in `own`.
fn compare(own: &[LayerSums], theirs: &[LayerSums]) -> Vec<DifferingRun> {
    let find = |all: &[LayerSums], layer| all.iter().position(|sums| sums.layer == layer);
    let layers: std::collections::BTreeSet<_> = own.iter().chain(theirs).map(|sums| sums.layer).collect();
    let mut parts: Vec<DifferingRun> = Vec::new();
    for layer in layers {
        let (here, there) = (find(own, layer).map(|at| &own[at]), find(theirs, layer).map(|at| &theirs[at]));
        if here == there {
            continue;
        }
        let both = block_contents(here).into_iter().zip(block_contents(there));
        for (block, (here, _)) in (0..).zip(both).filter(|(_, (here, there))| here != there) {
            let neighbour = parts
                .last_mut()
                .filter(|last| (last.layer, last.content, last.blocks.blocks().end) == (layer, here.0, block));
            let grown =
                neighbour.and_then(|last| Some((BlockRange::new(last.blocks.first(), last.blocks.count() + 1)?, last)));
            match grown {
                Some((blocks, last)) => last.blocks = blocks,
                None => parts.extend(BlockRange::new(block, 1).map(|blocks| DifferingRun {
                    layer,
                    blocks,
                    content: here.0,
                })),
            }
        }
    }
    parts
}

/// Truncates `parts` to at most `max_blocks` data blocks. Also returns whether anything was left out.
fn truncate_runs(parts: Vec<DifferingRun>, max_blocks: u16) -> (Vec<DifferingRun>, bool) {
    let (mut taken, mut budget) = (Vec::with_capacity(parts.len()), max_blocks);
    for mut part in parts {
        let count = part.blocks.count();
        if part.content == BlockContent::Data && count > budget {
            if let Some(blocks) = BlockRange::new(part.blocks.first(), budget) {
                part.blocks = blocks;
                taken.push(part);
            }
            return (taken, true);
        }
        budget -= if part.content == BlockContent::Data { count } else { 0 };
        taken.push(part);
    }
    (taken, false)
}

#[cfg(test)]
mod tests;
