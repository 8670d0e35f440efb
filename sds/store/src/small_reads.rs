//! The common read: a few blocks of a chunk without layers, all of them on the disk. One slab entry holds its state and
//! pins its blocks, and the device completes it without a callback.
//!
//! If the chunk's row is not cached, the index still has its unit. So the row and the data are read together, and the
//! data is verified when both have arrived. Whatever the row then shows to be another case is left to `read`.
//!
//! **Invariant (S13):** data is returned only with the checksums of the version that the chunk had at the start.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use pflex_checksum::{Checksum, first_damaged};
use pflex_common::clock::MonotonicTime;
use pflex_proto::{
    data::BlockSums,
    ids::{ChunkId, PgId},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use slab::Slab;

use super::{
    Store,
    block_bitmap::BlockSet,
    chunk::Chunk,
    chunk_table::ChunkTable,
    error::ReadError,
    journal::record::UnitId,
    types::{BlockRange, ChunkState},
    write_pipeline::Event,
};
use crate::device::{DeviceError, Done, Op, ReadKind, ReadTag, SMALL_READ_BYTES, Started};

/// Maximum small reads in flight. Further ones take the general path.
const MAX_READS: usize = 256;

/// A request for [`Store::start_small_read`], which is returned with its outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SmallRead {
    /// The PG that asks. The store does not use it.
    pub pg: PgId,
    /// The caller's name for the read.
    pub tag: u64,
    /// The chunk to read.
    pub chunk: ChunkId,
    /// The blocks to read.
    pub range: BlockRange,
}

/// The data of a small read and its checksums. `None` if the caller must use [`Store::read_located`] after all.
pub type SmallOutcome = Option<Result<(Bytes, BlockSums), ReadError>>;

/// What the device has returned. `None` if the read must be repeated in another way.
pub(super) type Data = Option<Result<Bytes, DeviceError>>;

/// A store's small reads.
#[derive(Debug, Default)]
pub(super) struct SmallReads {
    running: Slab<Running>,
    /// The keys of the running reads that wait for their rows, oldest first, and since when.
    without_row: Vec<(usize, MonotonicTime)>,
    ended: VecDeque<(SmallRead, SmallOutcome)>,
    /// A read has ended since the owner was last woken.
    pub(super) has_progress: bool,
}

#[derive(Debug)]
struct Running {
    read: SmallRead,
    unit: UnitId,
    row: Row,
    data: Option<Data>,
}

/// What a read knows of its chunk's row.
#[derive(Debug)]
enum Row {
    /// Only the state in the index.
    Awaited(ChunkState),
    Expects(BlockSums),
    /// The blocks that were read are not the chunk's data.
    Differs,
}

impl SmallReads {
    /// Whether one of `blocks` is being read, or any block of the unit if `None`.
    pub(super) fn reads(&self, unit: UnitId, blocks: Option<&BlockSet>) -> bool {
        planted!(UnpinnedSmallRead => return false);
        // Iteration over a slab takes as long as at its largest.
        !self.running.is_empty()
            && self.running.iter().filter(|(_, running)| running.unit == unit).any(|(_, Running { read, .. })| {
                blocks.is_none_or(|blocks| read.range.blocks().any(|block| blocks.contains(block)))
            })
    }

    fn has_room(&self, range: BlockRange) -> bool {
        range.bytes() <= SMALL_READ_BYTES && self.running.len() < MAX_READS
    }

    /// Continues the reads whose rows are no longer being loaded.
    pub(super) fn on_rows(&mut self, chunks: &ChunkTable, is_loading: impl Fn(ChunkId) -> bool) {
        if self.without_row.is_empty() {
            return;
        }
        let mut without_row = std::mem::take(&mut self.without_row);
        without_row.retain(|&(key, _)| {
            let Running { read, unit, row, .. } = &mut self.running[key];
            if is_loading(read.chunk) {
                return true;
            }
            let is_same = |chunk: &&Chunk| matches!(*row, Row::Awaited(state) if state == chunk.state());
            let found = chunks.cache.get(&read.chunk).filter(is_same).and_then(|chunk| on_disk(chunk, read.range));
            *row = found.filter(|(now, _)| now == unit).map_or(Row::Differs, |(_, sums)| Row::Expects(sums));
            self.end_if_complete(key);
            false
        });
        self.without_row = without_row;
    }

    /// Records the device's result. Returns the unit if the disk has failed.
    pub(super) fn on_data(&mut self, key: usize, data: Data) -> Option<UnitId> {
        let running = &mut self.running[key];
        let failed = matches!(data, Some(Err(_))).then_some(running.unit);
        running.data = Some(data);
        self.end_if_complete(key);
        failed
    }

    fn end_if_complete(&mut self, key: usize) {
        if self.running[key].data.is_none() || matches!(self.running[key].row, Row::Awaited(_)) {
            return;
        }
        let Running { read, row, data, .. } = self.running.remove(key);
        let outcome = match (row, data.flatten()) {
            (Row::Expects(sums), Some(Ok(data))) => Some(verify(read, &data, &sums).map(|()| (data, sums))),
            (Row::Expects(_), Some(Err(source))) => Some(Err(ReadError::Device { chunk: read.chunk, source })),
            (Row::Expects(_), None) | (Row::Awaited(_) | Row::Differs, _) => None,
        };
        self.ended.push_back((read, outcome));
        self.has_progress = true;
    }
}

impl Store {
    /// Starts a read like [`Self::read`] if it is of the common kind, and returns whether it did. Its outcome comes from
    /// [`Self::next_small_read`], after [`Self::poll_durable`] has returned ready.
    pub fn start_small_read(&mut self, read: SmallRead) -> bool {
        let SmallRead { chunk, range, .. } = read;
        if self.poison().is_some() || !self.readers.small.has_room(range) {
            return false;
        }
        let is_row_awaited = self.reads_beside_row(chunk, range) && !self.prefetch(chunk);
        let found = if is_row_awaited {
            self.chunks.index.get(chunk).and_then(|summary| Some((summary.unit?, Row::Awaited(summary.state))))
        } else {
            let found = self.chunks.cache.get(&chunk).and_then(|chunk| on_disk(chunk, range));
            found.map(|(unit, sums)| (unit, Row::Expects(sums)))
        };
        let Some((unit, row)) = found else { return false };
        let small = &mut self.readers.small;
        let key = small.running.insert(Running { read, unit, row, data: None });
        if is_row_awaited {
            small.without_row.push((key, MonotonicTime::now()));
        }
        let offset = self.superblock.geometry.unit_offset(unit.0) + u64::from(range.first()) * u64::from(BLOCK_SIZE);
        match self.device.start_read(offset, range.bytes(), ReadTag::new(ReadKind::Data, key)) {
            Started::Queued => {}
            Started::Cached(data) => _ = small.on_data(key, Some(Ok(data))),
            Started::Refused => {
                let sender = self.sender.clone();
                let done = move |outcome| {
                    let data = match outcome {
                        Ok(Done::Read(buffer)) => Ok(buffer.freeze()),
                        Ok(Done::Ok) => Err(DeviceError::Closed),
                        Err(error) => Err(error),
                    };
                    drop(sender.send(Event::SmallRead(key, data)));
                };
                self.device.submit(Op::Read { offset, length: range.bytes() }, Box::new(done));
            }
        }
        true
    }

    /// Whether the chunk's row is not cached, and [`Self::start_small_read`] would fetch it together with the data.
    pub fn reads_beside_row(&self, chunk: ChunkId, range: BlockRange) -> bool {
        self.chunks.cache.get(&chunk).is_none()
            && self.readers.small.has_room(range)
            && !self.is_damaged(chunk)
            && self.chunks.index.get(chunk).is_some_and(|summary| summary.is_plain() && summary.unit.is_some())
    }

    /// Returns a small read that has ended.
    pub fn next_small_read(&mut self) -> Option<(SmallRead, SmallOutcome)> {
        self.readers.small.ended.pop_front()
    }

    /// Returns how long the oldest small read has waited for its row, by which a hung database is detected.
    pub fn longest_wait_for_row(&self, now: MonotonicTime) -> Duration {
        self.readers.small.without_row.first().map_or(Duration::ZERO, |(_, since)| now.since(*since))
    }
}

/// Returns the unit and the checksums of `range`, if the chunk is plain and all these blocks are current on the disk.
fn on_disk(chunk: &Chunk, range: BlockRange) -> Option<(UnitId, BlockSums)> {
    let stable = &chunk.stable;
    let blocks = range.blocks();
    let is_current = chunk.pending.is_empty()
        && stable.layers.is_none()
        && blocks.clone().all(|block| stable.written.contains(block))
        && stable.overlay.range(blocks.clone()).next().is_none();
    let sums = &stable.checksums.as_ref().filter(|_| is_current)?[blocks.start.into()..blocks.end.into()];
    Some((stable.unit?, sums.into()))
}

fn verify(SmallRead { chunk, range, .. }: SmallRead, data: &[u8], sums: &[Checksum]) -> Result<(), ReadError> {
    debug_assert_eq!(data.len(), range.bytes(), "a device returns no short read");
    let corrupt = |at: usize| ReadError::Corrupt { chunk, block: range.first() + at as u16, expected: sums[at] };
    first_damaged(sums, data).map(corrupt).map_or(Ok(()), Err)
}
