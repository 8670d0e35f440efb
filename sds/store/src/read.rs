//! The read path. Blocks in memory are returned at once. Blocks from disk are verified against their checksums before
//! they are returned.
//!
//! A disk read pins its blocks until it completes, so that neither a checkpoint nor a new owner of the unit overwrites
//! them. Reads issued after a block changed find it in memory, so writeback waits only for earlier reads and cannot be
//! starved by new ones.
//!
//! One disk read covers the whole range, also its holes and its blocks in memory. A repaired block stays in memory
//! until the next checkpoint, and its bad sector would fail that read. So a unit with a failed read is read in pieces.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::{Bytes, BytesMut};
use pflex_checksum::{Checksum, Verifier};
use pflex_proto::{
    data::BLOCK_WORDS,
    ids::{ChunkId, LayerId},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use tokio::sync::mpsc;

use super::{
    Store,
    block_bitmap::{BlockSet, zeros},
    chunk::{BlockSource, Chunk, assemble},
    error::{ReadError, RowError},
    journal::record::UnitId,
    lost_block,
    pending_read::Read,
    small_reads::{self, SmallReads},
    types::{BlockRange, Checksums, ChunkState, ReadData, zero_checksums},
    write_pipeline::Event,
};
use crate::device::{DeviceError, Done, Op, SMALL_READ_BYTES};

const BLOCK: usize = BLOCK_SIZE as usize;
/// How many units (1 MiB extents) whose reads have ended may stay in [`ReadPins`], so that it is not pruned at each
/// read.
const UNPRUNED_UNITS: usize = 32;

/// A guard that keeps disk blocks from being overwritten while a read of them is in flight.
pub(super) struct ReadPin {
    blocks: BlockSet,
    awaited: Arc<AtomicBool>,
    sender: mpsc::UnboundedSender<Event>,
}

impl Drop for ReadPin {
    fn drop(&mut self) {
        // Wake the store if it waits for reads to end. This pin already counts as released (`Weak::upgrade` fails), so
        // a waiter that sets the flag and then checks again cannot miss the wake-up.
        if self.awaited.load(Ordering::SeqCst) {
            drop(self.sender.send(Event::ReadFinished));
        }
    }
}

/// The disk blocks that reads in flight have pinned against overwriting, by unit (1 MiB extent).
#[derive(Default)]
pub(super) struct ReadPins {
    of_unit: BTreeMap<UnitId, Vec<Weak<ReadPin>>>,
    /// When the table of pinned units (`of_unit`) reaches this size, units without reads in flight are removed from it.
    prune_at: usize,
    /// The [`failure_bit`] of each unit in which a disk read has failed.
    failed: Arc<AtomicU64>,
    /// Each of these reads is its own pin.
    pub(super) small: SmallReads,
}

impl ReadPins {
    /// Whether a read of `blocks` (of any block if `None`) is in flight. Sets `awaited` before checking, so that the
    /// read sends an event when it finishes.
    pub(super) fn is_pinned(&mut self, unit: UnitId, blocks: Option<&BlockSet>, awaited: &AtomicBool) -> bool {
        if self.small.reads(unit, blocks) {
            awaited.store(true, Ordering::SeqCst);
            return true;
        }
        let Some(readers) = self.of_unit.get_mut(&unit) else { return false };
        awaited.store(true, Ordering::SeqCst);
        readers.retain(|reader| reader.strong_count() > 0);
        let reading = readers
            .iter()
            .filter_map(Weak::upgrade)
            .any(|reader| blocks.is_none_or(|blocks| reader.blocks.intersects(blocks)));
        if readers.is_empty() {
            self.of_unit.remove(&unit);
        }
        reading
    }

    /// Passes the device's result to a small read.
    pub(super) fn on_small_read(&mut self, key: usize, data: small_reads::Data) {
        if let Some(unit) = self.small.on_data(key, data) {
            self.failed.fetch_or(failure_bit(unit), Ordering::Relaxed);
        }
    }

    fn add(&mut self, unit: UnitId, reader: &Arc<ReadPin>) {
        if self.of_unit.len() >= self.prune_at {
            self.of_unit.retain(|_, readers| readers.iter().any(|reader| reader.strong_count() > 0));
            self.prune_at = 2 * self.of_unit.len() + UNPRUNED_UNITS;
        }
        let readers = self.of_unit.entry(unit).or_default();
        readers.retain(|reader| reader.strong_count() > 0);
        readers.push(Arc::downgrade(reader));
    }
}

impl Store {
    /// Reads whole blocks with their checksums, including all changes submitted before this call. A chunk that does not
    /// exist reads as zeros without a version. Fails if a block is coded; see [`Self::read_located`].
    pub fn read(&mut self, chunk: ChunkId, range: BlockRange) -> Read {
        let ready = Read::ready;
        if let Err(error) = self.load(chunk) {
            return ready(Err(error.into()));
        }
        let Some(entry) = self.chunks.cache.get(&chunk) else {
            let checksums = zero_checksums(usize::from(range.count()));
            return ready(Ok(ReadData { data: zeros(range.bytes()), checksums, version: None }));
        };
        if entry.visible().stripes().is_some()
            && let Some(block) = coded_base(entry, range).iter().next()
        {
            return ready(Err(ReadError::Coded { chunk, block }));
        }
        if entry.visible().is_scattered() {
            return self.read_scattered(chunk, range);
        }
        let sources = entry.sources(range);
        if let Err(error) = lost_block::check(chunk, range, &sources) {
            return ready(Err(error));
        }
        let checksums = sources.iter().map(BlockSource::checksum).collect();
        let version = entry.state().version();
        let on_disk = |source: &BlockSource| matches!(source, BlockSource::Disk { .. });
        let first = sources.iter().position(on_disk);
        let last = sources.iter().rposition(on_disk);
        let (Some(first), Some(last), Some(unit)) = (first, last, entry.visible().unit) else {
            return ready(Ok(ReadData { data: assemble(&sources), checksums, version }));
        };
        let failed = &self.readers.failed;
        let bit = failure_bit(unit);
        if failed.load(Ordering::Relaxed) & bit != 0 && !sources[first..last].iter().all(on_disk) {
            return self.read_scattered(chunk, range);
        }
        let offset =
            self.superblock.geometry.unit_offset(unit.0) + (usize::from(range.first()) + first) as u64 * BLOCK as u64;
        let length = (last + 1 - first) * BLOCK;
        let job = ReadJob { chunk, range, sources, first, checksums, version };
        if length <= SMALL_READ_BYTES {
            let mut buffer = BytesMut::zeroed(length);
            if self.device.try_read(offset, &mut buffer) {
                return ready(job.finish(buffer));
            }
        }
        let mut blocks = BlockSet::default();
        for (block, source) in range.blocks().zip(&job.sources) {
            if on_disk(source) {
                blocks.insert(block);
            }
        }
        let failed = Arc::clone(failed);
        let pin = self.pin(unit, blocks);
        let (read, sender) = Read::pending(chunk);
        // Checksums are verified in the completion callback, which for a large read runs on an IO thread and not on the
        // data thread.
        let done = move |outcome| {
            let result = match outcome {
                Ok(Done::Read(buffer)) => job.finish(buffer),
                Ok(Done::Ok) => Err(ReadError::Device { chunk, source: DeviceError::Closed }),
                Err(source) => {
                    failed.fetch_or(bit, Ordering::Relaxed);
                    Err(ReadError::Device { chunk, source })
                }
            };
            drop(pin);
            sender.send(result);
        };
        self.device.submit(Op::Read { offset, length }, Box::new(done));
        read
    }

    /// Pins blocks of a unit (1 MiB extent) for a read: they are not overwritten until the guard is dropped.
    pub(super) fn pin(&mut self, unit: UnitId, blocks: BlockSet) -> Arc<ReadPin> {
        let pin = Arc::new(ReadPin { blocks, awaited: Arc::clone(&self.awaits_readers), sender: self.sender.clone() });
        self.readers.add(unit, &pin);
        pin
    }

    /// Returns a bitmap, indexed by block in the chunk, of the blocks in `range` that hold data, including pending
    /// changes. The others read as zeros. A poisoned store reports the whole range, because its state is unknown.
    pub fn written(&self, chunk: ChunkId, range: BlockRange) -> [u64; BLOCK_WORDS] {
        let (None, Ok(row)) = (self.poison(), self.row(chunk)) else { return BlockSet::from_range(range).0 };
        let mut written = BlockSet::default();
        if let Some(entry) = row {
            written = coded_base(&entry, range);
            let sources = entry.sources(range);
            let data = range.blocks().zip(&sources).filter(|(_, source)| !matches!(source, BlockSource::Hole));
            data.for_each(|(block, _)| written.insert(block));
        }
        written.0
    }

    /// Returns all checksums of a chunk including pending changes, or `None` if the chunk does not exist.
    ///
    /// # Errors
    /// If the chunk's row cannot be read.
    pub fn checksums(&self, chunk: ChunkId) -> Result<Option<Checksums>, RowError> {
        let entry = self.row(chunk)?.filter(|entry| entry.state() != ChunkState::Absent);
        Ok(entry.map(|entry| {
            let mut blocks: Vec<_> = entry.sources(BlockRange::WHOLE).iter().map(BlockSource::checksum).collect();
            let coded = entry.visible().stripes_in(LayerId(0)).flat_map(|coded| coded.iter());
            coded.for_each(|(block, checksum)| blocks[usize::from(block)] = checksum);
            Checksums { version: entry.state().version(), blocks }
        }))
    }
}

/// Units share their bits, which costs the others no more than some extra disk reads.
const fn failure_bit(unit: UnitId) -> u64 {
    1 << (unit.0 % u64::BITS)
}

/// Returns the coded blocks of layer 0 in `range`.
fn coded_base(entry: &Chunk, range: BlockRange) -> BlockSet {
    let mut coded = entry.visible().coded_in(LayerId(0));
    coded.intersect(&BlockSet::leading(range.blocks().end));
    coded.intersect(&BlockSet::leading(range.first()).complement());
    coded
}

/// The state needed to verify and assemble a read once the disk IO completes.
struct ReadJob {
    chunk: ChunkId,
    range: BlockRange,
    sources: Vec<BlockSource>,
    /// Index of the read's first block that is on disk; the disk buffer starts with that block.
    first: usize,
    checksums: Vec<Checksum>,
    version: Option<pflex_proto::ids::Version>,
}

impl ReadJob {
    fn finish(self, mut buffer: BytesMut) -> Result<ReadData, ReadError> {
        let count = buffer.len() / BLOCK;
        let mut verifier = Verifier::default();
        for (index, source) in self.sources.iter().enumerate().skip(self.first).take(count) {
            let block = &mut buffer[(index - self.first) * BLOCK..][..BLOCK];
            match source {
                BlockSource::Disk { checksum } => {
                    if !verifier.matches(*checksum, block) {
                        let block = self.range.first() + index as u16;
                        return Err(ReadError::Corrupt { chunk: self.chunk, block, expected: *checksum });
                    }
                }
                BlockSource::Memory { data, .. } => block.copy_from_slice(data),
                BlockSource::Hole => block.fill(0),
            }
        }
        let data = if count == self.sources.len() {
            buffer.freeze()
        } else {
            let before = &self.sources[..self.first];
            let after = &self.sources[self.first + count..];
            Bytes::from([&assemble(before)[..], &buffer, &assemble(after)].concat())
        };
        Ok(ReadData { data, checksums: self.checksums, version: self.version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_of_completed_reads_are_pruned() {
        let reader =
            || Arc::new(ReadPin { blocks: BlockSet::EMPTY, awaited: Arc::default(), sender: Store::events().0 });
        let mut readers = ReadPins::default();
        let running = reader();
        readers.add(UnitId(0), &running);
        (1..10_000).for_each(|unit| readers.add(UnitId(unit), &reader()));
        assert!(readers.of_unit.len() <= 2 + UNPRUNED_UNITS, "{} units", readers.of_unit.len());
        assert!(readers.is_pinned(UnitId(0), None, &AtomicBool::new(false)));
    }
}
