//! Reads a page of a chunk stack's layers, for comparison with another replica (safety rule S42).
//!
//! **Invariant:** the version, the layers and the data of a page are those of one moment, whatever is written later.

use std::{collections::BTreeMap, sync::Arc};

use pflex_checksum::Checksum;
use pflex_erasure::BlockBitmap;
use pflex_proto::{
    ids::{ChunkId, LayerId, Version},
    layer_tree::LayerResolution,
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use super::{
    comparisons::{Comparison, Purpose},
    deltas::{find_stored_block, stripes_in_use},
};
use crate::{
    checksummed_payload::{Payload, is_zero_block},
    replication::{
        BlockRun, BlockState, ChunkDelta, Digests, Extent, LayerBlock, LayerSelection, LiveLayer, RunContent,
        VerifiedChunk, erasure::CodedBlocks,
    },
    store::{BlockRange, CodedRun, Read, ReadData, RowError, views::Reads},
    worker::context::page_limits::PAGE_LAYERS,
};

/// Blocks that are hashed before the event loop gets a turn: about 0.1 ms.
const BLOCKS_PER_TURN: usize = 64;

/// Some layers of a chunk stack. `R` is a read in flight, or its data if it has succeeded.
#[derive(Debug)]
pub(super) struct Page<R = Option<ReadData>> {
    version: Option<Version>,
    selection: LayerSelection,
    is_plain: bool,
    layers: BTreeMap<LayerId, Layer<R>>,
}

#[derive(Debug)]
struct Layer<R> {
    /// The blocks that have data on this device.
    local: BlockBitmap,
    zeroed: BlockBitmap,
    /// The blocks that are stored with a zero marker, even one that hides nothing. Only for a primary's request.
    marked: BlockBitmap,
    stripes: Vec<CodedRun>,
    /// Cover `local`, in ascending order.
    reads: Vec<(BlockRange, R)>,
    /// The stored checksum of each block of `local`, if the page is read block by block.
    checksums: BTreeMap<u16, Checksum>,
}

impl Page<Read> {
    /// Starts reading the first page of the requested layers. A read of several blocks fails as a whole, so only
    /// reading `by_block` shows which are unreadable.
    pub(super) fn read(store: &mut Reads, request: &Comparison, by_block: bool) -> Result<Self, RowError> {
        let &Comparison { chunk, purpose, ref theirs, .. } = request;
        let tree = theirs.tree.as_deref();
        let mut layers = stored_layers(store, chunk, theirs)?;
        if matches!(purpose, Purpose::Digests(_)) {
            add_markers(store, chunk, theirs, &mut layers)?;
        }
        let mut sizes: BTreeMap<_, _> = theirs.blocks.keys().map(|at| (at.layer, 0)).collect();
        let size = |layer: &Layer<Read>| span(layer.local).map_or(0, |span| span.count().into());
        sizes.extend(layers.iter().map(|(id, layer)| (*id, size(layer))));
        let selection = theirs.layers.first_page_within(&sizes, PAGE_LAYERS);
        layers.retain(|id, _| selection.contains(*id));
        for (id, layer) in &mut layers {
            let view = tree.map(|tree| tree.layer_view(*id));
            let ranges: Vec<_> = if by_block {
                layer.local.iter().filter_map(|block| BlockRange::new(block.into(), 1)).collect()
            } else {
                span(layer.local).into_iter().collect()
            };
            if by_block {
                let live_layer = LiveLayer { layer: *id, tree: theirs.tree.clone() };
                let stored =
                    |block| Some((block, find_stored_block(store, &live_layer, chunk, Extent::block(block))?.1));
                layer.checksums = layer.local.iter().map(u16::from).filter_map(stored).collect();
            }
            let mut read = |range| match &view {
                None => store.read(chunk, range),
                Some(view) => store.read_located(Some(view), chunk, range).into_parts().0,
            };
            layer.reads = ranges.into_iter().map(|range| (range, read(range))).collect();
        }
        let version = store.chunk(chunk).and_then(|entry| entry.version);
        Ok(Self { version, selection, is_plain: tree.is_none(), layers })
    }

    /// Waits for the disk.
    pub(super) async fn finish(self) -> Page {
        let mut layers = BTreeMap::new();
        for (id, Layer { local, zeroed, marked, stripes, reads: started, checksums }) in self.layers {
            let mut reads = Vec::with_capacity(started.len());
            for (range, read) in started {
                reads.push((range, read.await.ok()));
            }
            layers.insert(id, Layer { local, zeroed, marked, stripes, reads, checksums });
        }
        Page { version: self.version, selection: self.selection, is_plain: self.is_plain, layers }
    }
}

impl Page {
    pub(super) fn is_readable(&self) -> bool {
        self.layers.values().flat_map(|layer| &layer.reads).all(|(_, read)| read.is_some())
    }

    /// Returns the layer at which the next page begins.
    pub(super) const fn next(&self) -> Option<LayerId> {
        self.selection.until
    }

    /// Adds the page's blocks to `digests`.
    pub(super) async fn describe(&self, mut digests: Digests) -> VerifiedChunk {
        let mut bad = Vec::new();
        for at in self.layers.keys().copied().flat_map(blocks_of) {
            let Some(state) = self.block(at) else { continue };
            if state == BlockState::Unknown {
                bad.push(at);
            }
            digests.blocks.insert(at, state.digest());
            yield_sometimes(digests.blocks.len()).await;
        }
        // A marker that hides nothing now would hide what the delta adds below it, so the delta must replace it.
        for (id, layer) in &self.layers {
            for block in layer.marked.iter() {
                digests.blocks.entry(LayerBlock { layer: *id, block: block.into() }).or_insert(BlockState::Unknown);
            }
        }
        digests.layers = self.selection.clone();
        VerifiedChunk { version: self.version, digests, bad }
    }

    /// Returns the blocks that the other replica is not known to have. Unreadable ones are given as lost.
    pub(super) async fn delta(&self, theirs: Digests) -> Option<ChunkDelta<Payload>> {
        let mut differing: BTreeMap<LayerId, BlockBitmap> = BTreeMap::new();
        let their_layers = theirs.blocks.keys().map(|at| at.layer).filter(|layer| self.selection.contains(*layer));
        differing.extend(their_layers.chain(self.layers.keys().copied()).map(|layer| (layer, BlockBitmap::EMPTY)));
        let mut hashed = 0;
        for (layer, blocks) in &mut differing {
            for at in blocks_of(*layer) {
                if !theirs.matches(at, self.block(at)) {
                    blocks.insert(at.block as u8);
                }
                if matches!(theirs.blocks.get(&at), Some(BlockState::Data(_))) {
                    hashed += 1;
                    yield_sometimes(hashed).await;
                }
            }
        }
        let mut runs = Vec::new();
        for (layer, blocks) in differing {
            runs.extend(self.runs(layer, blocks)?);
        }
        Some(ChunkDelta { version: self.version, tree: theirs.tree, runs, more: false })
    }

    /// Returns what the page has at `at`; `None` for an absent block.
    fn block(&self, at: LayerBlock) -> Option<BlockState<&[u8]>> {
        let layer = self.layers.get(&at.layer)?;
        let block = at.block as u8;
        if layer.zeroed.contains(block) {
            return Some(BlockState::Zeros);
        }
        if !layer.local.contains(block) {
            let stripe = layer.stripes.iter().find(|run| run.coded.blocks.contains(block))?;
            return Some(BlockState::Coded(stripe.coded.header.id()));
        }
        let Some((range, Some(read))) = layer.read_of(at.block) else { return Some(BlockState::Unknown) };
        let bytes = &read.data[usize::from(at.block - range.first()) * BLOCK_SIZE as usize..][..BLOCK_SIZE as usize];
        (!(self.is_plain && is_zero_block(bytes))).then_some(BlockState::Data(bytes))
    }

    /// Groups some `blocks` of a layer into ascending runs; `None` if an unreadable one has no checksum.
    fn runs(&self, layer: LayerId, blocks: BlockBitmap) -> Option<Vec<BlockRun<Payload>>> {
        let own = self.layers.get(&layer);
        let stripes = own.into_iter().flat_map(|own| &own.stripes);
        let mut runs: Vec<_> = stripes.filter_map(|run| coded_run(run, blocks)).collect();
        let state = |block| self.block(LayerBlock { layer, block });
        let read_of = |block| own?.read_of(block);
        // The data of a run is a slice of one read.
        let key = |block: u16| match state(block) {
            Some(BlockState::Data(_)) => Some(BlockState::Data(read_of(block).map(|(range, _)| range.first()))),
            Some(BlockState::Unknown) => Some(BlockState::Unknown),
            Some(BlockState::Zeros) => Some(BlockState::Zeros),
            Some(BlockState::Coded(stripe)) => Some(BlockState::Coded(stripe)),
            None => None,
        };
        let keyed: Vec<_> = blocks.iter().map(|block| (u16::from(block), key(block.into()))).collect();
        for run in keyed.chunk_by(|one, next| one.0 + 1 == next.0 && one.1 == next.1) {
            let (first_block, key) = run[0];
            let content = match key {
                Some(BlockState::Data(_)) => {
                    let (range, read) = read_of(first_block)?;
                    RunContent::Data(slice(read.as_ref()?, usize::from(first_block - range.first()), run.len()))
                }
                Some(BlockState::Unknown) => {
                    let checksums = run.iter().map(|(block, _)| own?.checksums.get(block).copied());
                    RunContent::Lost(Payload::placeholders(&checksums.collect::<Option<Vec<_>>>()?))
                }
                Some(BlockState::Coded(_)) => continue,
                Some(BlockState::Zeros) => RunContent::Zeros,
                None if self.is_plain => RunContent::Zeros,
                None => RunContent::Absent,
            };
            runs.push(BlockRun { layer, first_block, blocks: run.len() as u16, content });
        }
        runs.sort_by_key(|run| run.first_block);
        Some(runs)
    }
}

impl<R> Layer<R> {
    const fn empty() -> Self {
        let none = BlockBitmap::EMPTY;
        Self {
            local: none,
            zeroed: none,
            marked: none,
            stripes: Vec::new(),
            reads: Vec::new(),
            checksums: BTreeMap::new(),
        }
    }

    fn read_of(&self, block: u16) -> Option<&(BlockRange, R)> {
        self.reads.get(self.reads.partition_point(|(range, _)| range.blocks().end <= block))
    }
}

/// Lists the layers that `theirs` selects, without reading their data.
fn stored_layers(store: &Reads, chunk: ChunkId, theirs: &Digests) -> Result<BTreeMap<LayerId, Layer<Read>>, RowError> {
    let tree = theirs.tree.clone().unwrap_or_default();
    // Without a tree, a read of coded blocks fails instead.
    let stripes = if theirs.tree.is_some() { stripes_in_use(store, chunk, &tree)? } else { Vec::new() };
    let is_wanted = |layer| theirs.layers.contains(layer) && (theirs.tree.is_some() || layer == LayerId(0));
    let layers = store.sums(chunk, &tree)?.into_iter().filter(|sums| is_wanted(sums.layer)).map(|sums| {
        let stripes: Vec<_> = stripes.iter().filter(|run| run.layer == sums.layer).cloned().collect();
        let local =
            stripes.iter().fold(BlockBitmap::from_words(sums.written), |local, run| local.without(run.coded.blocks));
        (sums.layer, Layer { local, zeroed: BlockBitmap::from_words(sums.zeroed), stripes, ..Layer::empty() })
    });
    Ok(layers.collect())
}

/// Adds the stored zero markers to their live layers.
fn add_markers(
    store: &Reads,
    chunk: ChunkId,
    theirs: &Digests,
    layers: &mut BTreeMap<LayerId, Layer<Read>>,
) -> Result<(), RowError> {
    let Some(tree) = &theirs.tree else { return Ok(()) };
    let Some(stack) = store.stack(chunk)? else { return Ok(()) };
    for (stored, words) in stack.zero_markers() {
        if let LayerResolution::Live(live) = tree.resolve(stored)
            && theirs.layers.contains(live)
        {
            let marked = &mut layers.entry(live).or_insert_with(Layer::empty).marked;
            BlockBitmap::from_words(words).iter().for_each(|block| marked.insert(block));
        }
    }
    Ok(())
}

fn span(blocks: BlockBitmap) -> Option<BlockRange> {
    let first = u16::from(blocks.iter().next()?);
    BlockRange::new(first, u16::from(blocks.iter().last()?) + 1 - first)
}

fn blocks_of(layer: LayerId) -> impl Iterator<Item = LayerBlock> {
    BlockRange::WHOLE.blocks().map(move |block| LayerBlock { layer, block })
}

fn slice(read: &ReadData, first: usize, count: usize) -> Payload {
    let bytes = read.data.slice(first * BLOCK_SIZE as usize..(first + count) * BLOCK_SIZE as usize);
    Payload::verified(bytes, &read.checksums[first..first + count])
}

/// Returns those blocks of a stripe that are `wanted`, if there are any.
fn coded_run(run: &CodedRun, wanted: BlockBitmap) -> Option<BlockRun<Payload>> {
    let (blocks, checksums): (Vec<_>, Vec<_>) = run.coded.iter().filter(|(block, _)| wanted.contains(*block)).unzip();
    let coded = CodedBlocks::new(Arc::clone(&run.coded.header), blocks.into_iter().collect(), checksums)?;
    let Extent { offset, length } = coded.span();
    Some(BlockRun {
        layer: run.layer,
        first_block: (offset / BLOCK_SIZE) as u16,
        blocks: (length / BLOCK_SIZE) as u16,
        content: RunContent::Coded(Arc::new(coded)),
    })
}

async fn yield_sometimes(hashed: usize) {
    if hashed.is_multiple_of(BLOCKS_PER_TURN) {
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use pflex_checksum::ChecksumKind;
    use pflex_erasure::{BlockSize, Compression, Stripe, StripeFormat, StripeId};

    use super::*;
    use crate::store;

    /// The receiver refuses any other span, so the resync would never end.
    #[test]
    fn a_coded_run_spans_the_blocks_that_it_brings() {
        let format = StripeFormat {
            scheme: "2+1".parse().unwrap(),
            compression: Compression::None,
            block_size: BlockSize::STANDARD,
            checksum: ChecksumKind::Xxh3,
        };
        let blocks = BlockBitmap::from_iter([7, 9, 200]);
        let Payload { data, checksums, .. } = Payload::computed(vec![1; 3 * BLOCK_SIZE as usize].into());
        let stripe = Stripe::build(format, StripeId { epoch: 1, counter: 1 }, blocks, &data, &checksums).unwrap();
        let coded = store::CodedBlocks { header: Arc::new(stripe.header), blocks, checksums: checksums.to_vec() };
        let run = coded_run(&CodedRun { layer: LayerId(0), coded }, BlockBitmap::from_iter([9, 200])).unwrap();
        assert_eq!((run.first_block, run.blocks), (9, 192));
    }
}
