//! Reads through a volume's view of a chunk stack: each block comes from the newest visible layer that has an entry for
//! it.
//!
//! The blocks may be spread over many units. Physically contiguous blocks are read with one device operation, and the
//! operations run concurrently. Chunk stacks without layers use the plain read path.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::BytesMut;
use pflex_checksum::Verifier;
use pflex_proto::{
    data::BLOCK_WORDS,
    ids::{ChunkId, LayerId, Version},
    layer_tree::View,
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use super::{BlockMapping, BlockSlot, Layer, Layers};
use crate::{
    Store,
    block_bitmap::BlockSet,
    chunk::{BlockSource, Chunk, assemble},
    device::{DeviceError, Done, Op, SMALL_READ_BYTES},
    erasure::stripes::CodedBlocks,
    error::ReadError,
    lost_block,
    pending_read::{Read, ReadSender},
    types::{BlockRange, ReadData},
};

const BLOCK: usize = BLOCK_SIZE as usize;
/// Maximum extents of a small read that is tried inline. Each costs a system call on the data thread.
const INLINE_PIECES: usize = 4;

impl Store {
    /// Reads whole blocks of a chunk as a volume sees them through its snapshot layers (`view`), including all changes
    /// submitted before this call. Fails if one of them is coded; see [`Self::read_located`].
    pub fn read_through(&mut self, view: &View, stack: ChunkId, range: BlockRange) -> Read {
        if let Err(error) = self.load(stack) {
            return Read::ready(Err(error.into()));
        }
        let Some(entry) = self.chunks.cache.get(&stack).filter(|entry| !is_plain(entry, view, stack, range)) else {
            return self.read(stack, range);
        };
        if entry.visible().stripes().is_some()
            && let Some(block) = coded_set(entry, view, stack, range).iter().next()
        {
            return Read::ready(Err(ReadError::Coded { chunk: stack, block }));
        }
        let (sources, slots) = visible_sources(entry, view, stack, range);
        let version = entry.state().version();
        self.read_slots(ReadJob { stack, range, sources, version }, &slots)
    }

    /// Like [`Self::read_through`], for a cached chunk. Returns zeros for the blocks in `coded`.
    pub(crate) fn read_around(
        &mut self,
        view: &View,
        stack: ChunkId,
        range: BlockRange,
        coded: &[CodedBlocks],
    ) -> Read {
        let entry = self.chunks.cache.get(&stack).expect("the caller has found the chunk");
        let (mut sources, mut slots) = visible_sources(entry, view, stack, range);
        for block in coded.iter().flat_map(|coded| coded.blocks.iter()) {
            let index = usize::from(u16::from(block) - range.first());
            sources[index] = BlockSource::Hole;
            slots[index] = None;
        }
        let version = entry.state().version();
        self.read_slots(ReadJob { stack, range, sources, version }, &slots)
    }

    /// Reads from one layer of a cached chunk. Returns `None` unless that layer has a slot for each block.
    pub(crate) fn read_of_layer(&mut self, stack: ChunkId, layer: LayerId, range: BlockRange) -> Option<Read> {
        let layers = self.chunks.cache.get(&stack)?.visible().layers.as_ref()?;
        let layer = layers.find(layer)?;
        let found = range.blocks().map(|block| Some(source_of(layers, layer.find(block)?)));
        let (sources, slots): (Vec<_>, Vec<_>) = found.collect::<Option<_>>()?;
        Some(self.read_slots(ReadJob { stack, range, sources, version: None }, &slots))
    }

    /// Like [`Self::read`], for a cached chunk whose layer 0 is scattered.
    pub(crate) fn read_scattered(&mut self, stack: ChunkId, range: BlockRange) -> Read {
        let entry = self.chunks.cache.get(&stack).expect("the caller has found the chunk");
        let sources = entry.sources(range);
        let version = entry.state().version();
        let slots = base_slots(entry, range, &sources);
        self.read_slots(ReadJob { stack, range, sources, version }, &slots)
    }

    /// Runs a read, given the slot of each of its blocks that is on disk.
    fn read_slots(&mut self, job: ReadJob, slots: &[Option<BlockSlot>]) -> Read {
        if let Err(error) = lost_block::check(job.stack, job.range, &job.sources) {
            return Read::ready(Err(error));
        }
        let stack = job.stack;
        let pieces = pieces(slots);
        let offset = |piece: &Piece| self.offset_of(piece.slot);
        let bytes: usize = pieces.iter().map(|piece| piece.count * BLOCK).sum();
        if pieces.len() <= INLINE_PIECES && bytes <= SMALL_READ_BYTES {
            let read = |piece: &Piece| {
                let mut buffer = BytesMut::zeroed(piece.count * BLOCK);
                self.device.try_read(offset(piece), &mut buffer).then_some((piece.first, buffer))
            };
            if let Some(buffers) = pieces.iter().map(read).collect() {
                return Read::ready(job.finish(buffers));
            }
        }
        let ops: Vec<_> = pieces.iter().map(|piece| (*piece, offset(piece))).collect();
        let (read, sender) = Read::pending(stack);
        let gathered = PartialRead { job, buffers: Vec::new(), missing: ops.len(), sender };
        let gathered = Arc::new(Mutex::new(Some(gathered)));
        for (piece, offset) in ops {
            let mut blocks = BlockSet::EMPTY;
            (piece.slot.at.into()..).take(piece.count).for_each(|block| blocks.insert(block));
            let pin = self.pin(piece.slot.unit, blocks);
            let gathered = Arc::clone(&gathered);
            let done = move |outcome| {
                drop(pin);
                let mut gathered = gathered.lock().unwrap_or_else(PoisonError::into_inner);
                *gathered = gathered.take().and_then(|gathered| gathered.add(piece.first, outcome));
            };
            self.device.submit(Op::Read { offset, length: piece.count * BLOCK }, Box::new(done));
        }
        read
    }

    /// Returns a bitmap of the blocks in `range` that have data in a volume's `view` of the snapshot layers; see
    /// [`Self::written`].
    pub fn written_through(&self, view: &View, stack: ChunkId, range: BlockRange) -> [u64; BLOCK_WORDS] {
        let (None, Ok(row)) = (self.poison(), self.row(stack)) else { return BlockSet::from_range(range).0 };
        let Some(entry) = row else { return BlockSet::EMPTY.0 };
        let (sources, _) = visible_sources(&entry, view, stack, range);
        let mut written = coded_set(&entry, view, stack, range);
        let data = range.blocks().zip(&sources).filter(|(_, source)| !matches!(source, BlockSource::Hole));
        data.for_each(|(block, _)| written.insert(block));
        written.0
    }
}

/// Whether the read can ignore snapshot layers: the chunk has only its base layer, and `view` shows all of `range` from
/// it.
fn is_plain(entry: &Chunk, view: &View, stack: ChunkId, range: BlockRange) -> bool {
    entry.visible().layers.is_none() && view.blocks(LayerId(0), stack.index) >= range.blocks().end
}

/// Returns the blocks in `range` that a volume with `view` reads from stripes.
fn coded_set(entry: &Chunk, view: &View, stack: ChunkId, range: BlockRange) -> BlockSet {
    let mut blocks = BlockSet::EMPTY;
    entry.visible().coded_through(view, stack.index, range).iter().for_each(|coded| blocks.add(&coded.as_set()));
    blocks
}

/// Returns where each block that a volume sees in `view` is (memory, disk or hole), and the slot of each block that is
/// on disk. What it returns for the blocks in [`coded_set`] is wrong.
fn visible_sources(
    entry: &Chunk,
    view: &View,
    stack: ChunkId,
    range: BlockRange,
) -> (Vec<BlockSource>, Vec<Option<BlockSlot>>) {
    let shown = entry.visible();
    let mut sources = entry.sources(range);
    let end = view.blocks(LayerId(0), stack.index);
    sources.iter_mut().skip(end.saturating_sub(range.first()).into()).for_each(|source| *source = BlockSource::Hole);
    let mut slots = base_slots(entry, range, &sources);
    let Some(layers) = &shown.layers else { return (sources, slots) };
    for (index, block) in range.blocks().enumerate() {
        let decides = |layer: &&Layer| layer.has_entry(block) && block < view.blocks(layer.number, stack.index);
        let Some(newest) = layers.all.iter().rfind(decides) else { continue };
        (sources[index], slots[index]) = match newest.find(block) {
            None => (BlockSource::Hole, None),
            Some(held) => source_of(layers, held),
        };
    }
    (sources, slots)
}

#[inline]
fn source_of(layers: &Layers, held: &BlockMapping) -> (BlockSource, Option<BlockSlot>) {
    match layers.overlay.get(&held.slot()) {
        Some(dirty) => (BlockSource::Memory { data: dirty.data.clone(), checksum: held.checksum }, None),
        None => (BlockSource::Disk { checksum: held.checksum }, Some(held.slot())),
    }
}

/// Returns the slot of each block of layer 0 that `sources` has on disk.
fn base_slots(entry: &Chunk, range: BlockRange, sources: &[BlockSource]) -> Vec<Option<BlockSlot>> {
    let slot = |(block, source): (u16, &BlockSource)| match source {
        BlockSource::Disk { .. } => entry.visible().base_slot(block),
        BlockSource::Hole | BlockSource::Memory { .. } => None,
    };
    range.blocks().zip(sources).map(slot).collect()
}

/// An extent: blocks that are contiguous both in the requested range and on the device.
#[derive(Clone, Copy)]
struct Piece {
    /// Index of this extent's first block, relative to the range being read.
    first: usize,
    count: usize,
    slot: BlockSlot,
}

fn pieces(slots: &[Option<BlockSlot>]) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::new();
    for (index, slot) in slots.iter().enumerate() {
        let Some(slot) = *slot else { continue };
        match pieces.last_mut() {
            Some(last)
                if last.first + last.count == index
                    && last.slot.unit == slot.unit
                    && usize::from(last.slot.at) + last.count == usize::from(slot.at) =>
            {
                last.count += 1;
            }
            _ => pieces.push(Piece { first: index, count: 1, slot }),
        }
    }
    pieces
}

/// The state needed to verify and assemble a read once the disk IO completes.
struct ReadJob {
    stack: ChunkId,
    range: BlockRange,
    sources: Vec<BlockSource>,
    version: Option<Version>,
}

impl ReadJob {
    /// Verifies and assembles the extents read from disk, each given with the index of its first block in the range.
    fn finish(self, mut buffers: Vec<(usize, BytesMut)>) -> Result<ReadData, ReadError> {
        let mut verifier = Verifier::default();
        for (first, buffer) in &buffers {
            for (index, block) in (*first..).zip(buffer.chunks_exact(BLOCK)) {
                let expected = self.sources[index].checksum();
                if !verifier.matches(expected, block) {
                    let block = self.range.first() + index as u16;
                    return Err(ReadError::Corrupt { chunk: self.stack, block, expected });
                }
            }
        }
        let checksums = self.sources.iter().map(BlockSource::checksum).collect();
        let data = match buffers.as_slice() {
            [] => assemble(&self.sources),
            [(_, all)] if all.len() == self.range.bytes() => buffers.remove(0).1.freeze(),
            _ => {
                let mut data = BytesMut::from(assemble(&self.sources));
                for (first, buffer) in &buffers {
                    data[first * BLOCK..][..buffer.len()].copy_from_slice(buffer);
                }
                data.freeze()
            }
        };
        Ok(ReadData { data, checksums, version: self.version })
    }
}

struct PartialRead {
    job: ReadJob,
    buffers: Vec<(usize, BytesMut)>,
    missing: usize,
    sender: ReadSender,
}

impl PartialRead {
    /// Adds the result of one extent's read. Returns `None` once the whole read has completed or failed.
    fn add(mut self, first: usize, outcome: Result<Done, DeviceError>) -> Option<Self> {
        let chunk = self.job.stack;
        match outcome {
            Ok(Done::Read(buffer)) => self.buffers.push((first, buffer)),
            Ok(Done::Ok) => {
                self.sender.send(Err(ReadError::Device { chunk, source: DeviceError::Closed }));
                return None;
            }
            Err(source) => {
                self.sender.send(Err(ReadError::Device { chunk, source }));
                return None;
            }
        }
        self.missing -= 1;
        if self.missing > 0 {
            return Some(self);
        }
        self.sender.send(self.job.finish(self.buffers));
        None
    }
}
