//! Glue between replication core and store for layered chunk stacks: compares replicas by live layer and builds the
//! images that they exchange (L10, L11). Trees without layers never use this module.
//!
//! A live layer is read in isolation, as if nothing were below it, so the result does not depend on what a replica has
//! merged.

use std::sync::Arc;

use pflex_proto::{
    data::BLOCK_WORDS,
    geometry::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
    ids::{ChunkId, LayerId, PgId, Version, VolumeId},
    tree::{Counts, Tree, View},
};

use crate::{
    payload::Payload,
    replication::{
        BlockRun, ChunkImage, Event, Extent, Fill, LayerBlock, LayerSums, Living, Round, Sums, Trees, VerifiedChunk,
    },
    store::{BlockRange, LayerRun, Read, Run, Store},
    worker::{
        heads::Heads,
        reads::{DiskReader, Fetched},
    },
};

/// Maximum number of data blocks in one image: 1 MiB, as for a chunk without layers.
const MOST_DATA: u16 = BLOCKS_PER_CHUNK as u16;

/// A run of blocks in one layer where another replica differs, and what the local layer holds there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Differs {
    layer: LayerId,
    blocks: BlockRange,
    says: Says,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Says {
    Data,
    Zeros,
    Nothing,
}

/// A search for unreadable blocks. It reads one layer at a time, because a whole chunk stack may hold 127 MiB.
#[derive(Debug)]
pub(super) struct Search {
    pg: PgId,
    round: Round,
    chunk: ChunkId,
    tree: Arc<Tree>,
    range: BlockRange,
    left: Vec<LayerId>,
    bad: Vec<LayerBlock>,
    /// Reading the current layer's whole range failed, so the layer is being read block by block.
    by_block: bool,
    version: Option<Version>,
    /// The checksums to return for a scrub; `None` for a repair.
    sums: Option<Sums>,
}

/// Returns the local checksums of a chunk stack, by live layer if `tree` is given.
pub(super) fn checksums(store: &Store, place: ChunkId, tree: Option<Arc<Tree>>) -> Sums {
    match tree {
        None => Sums::Plain(store.checksums(place).map(|sums| sums.blocks).unwrap_or_default()),
        Some(tree) => {
            let layers = layer_sums(store, place, &tree);
            Sums::Layers(tree, layers)
        }
    }
}

impl DiskReader<'_> {
    /// Reads the blocks in which another replica differs, lowest layer first, up to the size of one message.
    pub(super) fn read_layered_difference(
        &mut self,
        pg: PgId,
        (round, chunk): (Round, ChunkId),
        tree: Arc<Tree>,
        theirs: &[LayerSums],
    ) {
        let version = self.store.chunk(chunk).and_then(|entry| entry.version);
        let (differs, more) = at_most(compare(&layer_sums(self.store, chunk, &tree), theirs), MOST_DATA);
        let mut read = |part: &Differs| {
            (part.says == Says::Data).then(|| self.store.read_through(&tree.alone(part.layer), chunk, part.blocks))
        };
        let parts: Vec<(Differs, Option<Read>)> = differs.into_iter().map(|part| (part, read(&part))).collect();
        let fetched = self.completions.clone();
        tokio::task::spawn_local(async move {
            let runs = read_runs(parts).await;
            let image = runs.map(|runs| ChunkImage { version, tree: Some(tree), runs, more });
            let found = Event::DifferenceRead { round, chunk, image };
            // The receiver is gone if the event loop has ended.
            drop(fetched.send(Fetched::Found { pg, found }));
        });
    }

    /// Searches `range` for unreadable blocks in every live layer. `verifies` is set for a scrub, which also needs the
    /// checksums.
    pub(super) fn search_layers(
        &mut self,
        pg: PgId,
        (round, chunk): (Round, ChunkId),
        tree: Arc<Tree>,
        range: BlockRange,
        verifies: bool,
    ) {
        let version = self.store.chunk(chunk).and_then(|entry| entry.version);
        let sums = layer_sums(self.store, chunk, &tree);
        let left = sums.iter().rev().map(|sums| sums.layer).collect();
        let sums = verifies.then(|| Sums::Layers(Arc::clone(&tree), sums));
        let (bad, by_block) = (Vec::new(), false);
        self.search_next(Box::new(Search { pg, round, chunk, tree, range, left, bad, by_block, version, sums }));
    }

    /// Searches the next layer, or delivers the result if none is left.
    pub(super) fn search_next(&mut self, mut search: Box<Search>) {
        let Some(layer) = search.left.last().copied() else {
            let Search { pg, round, chunk, bad, version, sums, .. } = *search;
            let found = match sums {
                Some(sums) => Event::Verified { round, chunk, verified: VerifiedChunk { version, sums, bad } },
                None => Event::UnreadableFound { round, chunk, version, blocks: bad },
            };
            return self.pgs.push(pg, found);
        };
        let (view, range) = (search.tree.alone(layer), search.range);
        let one = |block| BlockRange::new(block, 1);
        let parts = if search.by_block { range.blocks().filter_map(one).collect() } else { vec![range] };
        let reads: Vec<_> =
            parts.into_iter().map(|part| (part, self.store.read_through(&view, search.chunk, part))).collect();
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
                search.left.pop();
                search.bad.append(&mut failed);
            }
            search.by_block = again;
            drop(fetched.send(Fetched::Searched(search)));
        });
    }
}

/// Returns a bitmap of the blocks in which a volume differs from snapshot `since`; all blocks if the snapshot was
/// just deleted.
pub(super) fn differences(
    store: &Store,
    heads: &mut Heads,
    place: ChunkId,
    view: Option<&View>,
    since: VolumeId,
) -> [u64; BLOCK_WORDS] {
    let Some((view, base)) = view.zip(heads.view(since)) else { return [u64::MAX; BLOCK_WORDS] };
    store.place(place).map(|place| place.differences(view, &base)).unwrap_or_default()
}

/// Reads a live layer's data for another replica.
pub(super) fn read_layer(store: &mut Store, of: &Living, chunk: ChunkId, range: BlockRange) -> Read {
    match &of.tree {
        None => store.read(chunk, range),
        Some(tree) => store.read_through(&tree.alone(of.layer), chunk, range),
    }
}

/// Returns whether this replica can supply a block of a live layer for a repair. A hole stands for zeros that the other
/// replica has written, but only under the tree in force here: under an older one, the block may have been merged into
/// another layer.
pub(super) fn can_supply(store: &Store, trees: &Trees, of: &Living, place: ChunkId, extent: Extent) -> bool {
    let Some(tree) = &of.tree else { return true };
    let reads_zeros = |block| store.holder(&tree.view(of.layer), place, block).is_none();
    holder(store, of, place, extent).is_some()
        || (trees.get(&place.vtree) == Some(tree)
            && tree.counts(of.layer) == Counts::As(of.layer)
            && u16::try_from(extent.offset / BLOCK_SIZE).is_ok_and(reads_zeros))
}

/// Finds the stored layer that holds a block of a live layer. Returns that layer's chunk id and the block's
/// checksum.
pub(super) fn holder(store: &Store, of: &Living, place: ChunkId, extent: Extent) -> Option<(ChunkId, u32)> {
    let block = u16::try_from(extent.offset / BLOCK_SIZE).ok()?;
    match &of.tree {
        None => Some((place, *store.checksums(place)?.blocks.get(usize::from(block))?)),
        Some(tree) => {
            let (layer, checksum) = store.holder(&tree.alone(of.layer), place, block)?;
            Some((ChunkId { layer, ..place }, checksum))
        }
    }
}

fn layer_sums(store: &Store, place: ChunkId, tree: &Tree) -> Vec<LayerSums> {
    let of = |sums: crate::store::LayerSums| {
        let crate::store::LayerSums { layer, written, zeroed, sums } = sums;
        LayerSums { layer, written, zeroed, sums }
    };
    store.sums(place, tree).into_iter().map(of).collect()
}

/// Converts an image into store changes, using the tree that the image was made with (L11): a block marked `NotHere` is
/// removed from every layer that counted as the named layer in that tree, whatever was merged since. Returns `None` for
/// an invalid block range.
pub(super) fn changes_of(store: &Store, place: ChunkId, image: ChunkImage<Payload>) -> Option<Vec<LayerRun>> {
    let present = store.layers_of(place);
    let mut changes = Vec::with_capacity(image.runs.len());
    for BlockRun { layer, first_block, blocks, fill } in image.runs {
        let blocks = BlockRange::new(first_block, blocks)?;
        match fill {
            Fill::Data(Payload { data, checksums }) => {
                let run = Run { blocks, data: Some(data), checksums: checksums.to_vec() };
                changes.push(LayerRun { layer, run, hides: true });
            }
            Fill::Zeros => changes.push(LayerRun { layer, run: Run::zeros(blocks), hides: true }),
            Fill::NotHere => {
                let counts = |known: &LayerId| image.tree.as_ref().map(|tree| tree.counts(*known));
                let same = |known: &&LayerId| **known == layer || counts(known) == Some(Counts::As(layer));
                let all = present.iter().filter(same);
                changes.extend(all.map(|layer| LayerRun { layer: *layer, run: Run::zeros(blocks), hides: false }));
            }
        }
    }
    Some(changes)
}

/// Awaits the reads and builds the runs of an image. Returns `None` if any read fails.
async fn read_runs(parts: Vec<(Differs, Option<Read>)>) -> Option<Vec<BlockRun<Payload>>> {
    let mut runs = Vec::with_capacity(parts.len());
    for (Differs { layer, blocks, says }, read) in parts {
        let fill = match (says, read) {
            (_, Some(read)) => {
                let read = read.await.ok()?;
                Fill::Data(Payload::verified(read.data, read.checksums))
            }
            (Says::Nothing, None) => Fill::NotHere,
            (Says::Data | Says::Zeros, None) => Fill::Zeros,
        };
        runs.push(BlockRun { layer, first_block: blocks.first(), blocks: blocks.count(), fill });
    }
    Some(runs)
}

/// Returns the state of each block in a layer, with the checksum for data blocks.
fn said(sums: Option<&LayerSums>) -> Vec<(Says, u32)> {
    let has = |words: &[u64], block: usize| words[block / 64] >> (block % 64) & 1 == 1;
    let Some(LayerSums { written, zeroed, sums, .. }) = sums else {
        return vec![(Says::Nothing, 0); usize::from(BlockRange::WHOLE.count())];
    };
    let mut sums = sums.iter().copied();
    let of = |block: usize| match (has(written, block), has(zeroed, block)) {
        (true, _) => (Says::Data, sums.next().unwrap_or_default()),
        (false, true) => (Says::Zeros, 0),
        (false, false) => (Says::Nothing, 0),
    };
    (0..usize::from(BlockRange::WHOLE.count())).map(of).collect()
}

/// Returns the runs in which two replicas differ, lowest layer first, each with its state in `own`.
fn compare(own: &[LayerSums], theirs: &[LayerSums]) -> Vec<Differs> {
    let find = |all: &[LayerSums], layer| all.iter().position(|sums| sums.layer == layer);
    let layers: std::collections::BTreeSet<_> = own.iter().chain(theirs).map(|sums| sums.layer).collect();
    let mut parts: Vec<Differs> = Vec::new();
    for layer in layers {
        let (here, there) = (find(own, layer).map(|at| &own[at]), find(theirs, layer).map(|at| &theirs[at]));
        if here == there {
            continue;
        }
        let both = said(here).into_iter().zip(said(there));
        for (block, (here, _)) in (0..).zip(both).filter(|(_, (here, there))| here != there) {
            let neighbour = parts
                .last_mut()
                .filter(|last| (last.layer, last.says, last.blocks.blocks().end) == (layer, here.0, block));
            let grown =
                neighbour.and_then(|last| Some((BlockRange::new(last.blocks.first(), last.blocks.count() + 1)?, last)));
            match grown {
                Some((blocks, last)) => last.blocks = blocks,
                None => parts.extend(BlockRange::new(block, 1).map(|blocks| Differs { layer, blocks, says: here.0 })),
            }
        }
    }
    parts
}

/// Truncates `parts` to at most `most` data blocks. Also returns whether anything was left out.
fn at_most(parts: Vec<Differs>, most: u16) -> (Vec<Differs>, bool) {
    let (mut taken, mut room) = (Vec::with_capacity(parts.len()), most);
    for mut part in parts {
        let count = part.blocks.count();
        if part.says == Says::Data && count > room {
            if let Some(blocks) = BlockRange::new(part.blocks.first(), room) {
                part.blocks = blocks;
                taken.push(part);
            }
            return (taken, true);
        }
        room -= if part.says == Says::Data { count } else { 0 };
        taken.push(part);
    }
    (taken, false)
}

#[cfg(test)]
mod tests;
