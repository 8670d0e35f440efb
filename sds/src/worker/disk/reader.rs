//! Reads the store for the PGs' replication state machines, and turns the results into their input events.
//!
//! If a chunk's row cannot be read, its PG first gets `Damaged`, or every PG gets `StoreFailed`. A scrub then gets no
//! answer, and other reads fail.

use std::sync::Arc;

use bytes::Bytes;
use pflex_common::frame_io::Frame;
use pflex_proto::{
    codec::Wire as _,
    data::AllocationReply,
    frame::FrameKind,
    ids::{ChunkId, PgId},
    layer_tree::View,
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use tokio::sync::mpsc;

use super::{
    comparisons::{Comparison, DigestReads, Purpose},
    conversions::{extract_extent, partial_read},
    deltas::{BadBlockSearch, can_supply, changed_blocks, read_layer},
};
use crate::{
    checksummed_payload::Payload,
    replication::{Event, Extent, LayerBlock, LiveLayer, RequestId, Round, erasure::CodedEvent},
    store::{self, BlockRange, CodedBlocks, ReadData, ReadError, SmallRead, Store, views::Reads},
    worker::{
        context::env::Env,
        io::{heads::HeadLayers, pending_requests::RequestKind},
        network::socket::io_header,
        pg::{coding::coded_event, table::PgTable},
    },
};

/// The channel on which asynchronous reads complete. Unbounded, but has one message per store read in flight, and the
/// replication cores limit those.
pub(crate) type ReadCompletions = mpsc::UnboundedSender<ReadCompletion>;

/// The completion of an asynchronous disk read.
#[derive(Debug)]
pub(crate) enum ReadCompletion {
    /// A store read has completed, with its data or its error.
    Data { pg: PgId, purpose: ReadPurpose, result: Result<ReadData, ReadError> },
    /// A finished disk read whose result is ready as an event for the PG's replication state machine.
    Event { pg: PgId, found: Event<Payload> },
    /// One snapshot layer of a chunk has been searched for unreadable blocks.
    LayerSearched(Box<BadBlockSearch>),
    /// A page of a chunk stack has been read and hashed.
    PageRead { pg: PgId, purpose: Purpose, result: Event<Payload> },
    /// The read of a page failed, so each block must be read separately.
    PageUnreadable(Box<Comparison>),
}

/// What a store read is for. Its data has zeros in place of the `coded` blocks.
#[derive(Debug)]
pub(crate) enum ReadPurpose {
    Read {
        request: RequestId,
        chunk: ChunkId,
        range: BlockRange,
        extent: Extent,
        coded: Vec<CodedBlocks>,
    },
    Merge {
        request: RequestId,
        chunk: ChunkId,
        range: BlockRange,
        extent: Extent,
        coded: Vec<CodedBlocks>,
        data: Payload,
    },
    Blocks {
        round: Round,
        chunk: ChunkId,
        live_layer: LiveLayer,
        extent: Extent,
    },
}

/// A read of a byte range of a chunk, on behalf of a request.
pub(crate) struct RangeRead {
    pub(crate) request: RequestId,
    pub(crate) chunk: ChunkId,
    pub(crate) view: Option<Arc<View>>,
    pub(crate) extent: Extent,
}

/// Whether a frame is a client's read for which the store fetches the chunk's row and the data together. Such a frame
/// need not be held for the row.
pub(crate) fn is_read_beside_row(env: &Env, store: &Store, frame: &Frame) -> bool {
    matches!(frame.header.kind, FrameKind::Read | FrameKind::ReadWithToken)
        && io_header(frame).is_some_and(|io| {
            BlockRange::from_bytes(io.offset, io.length).is_some_and(|range| store.reads_beside_row(io.chunk, range))
                && !env.map.trees.contains_key(&io.chunk.vtree)
        })
}

/// Executes the store reads that the PGs' state machines request. Borrowed for one read or one completion.
pub(crate) struct DiskReader<'a> {
    pub(crate) env: &'a Env,
    pub(crate) completions: &'a ReadCompletions,
    pub(crate) store: &'a mut Reads,
    pub(crate) pgs: &'a mut PgTable,
    /// Caches which snapshot layers each volume reads through.
    pub(crate) heads: &'a mut HeadLayers,
    pub(crate) digests: &'a mut DigestReads,
}

impl DiskReader<'_> {
    /// Reads data, allocation or changed blocks for a client, as `kind` says; `None` is the read of a volume move.
    pub(crate) fn read(&mut self, pg: PgId, read: RangeRead, kind: Option<RequestKind>) {
        let RangeRead { request, chunk, view, extent } = read;
        let Some(range) = BlockRange::covering(extent.offset, extent.length) else {
            return self.pgs.push(pg, Event::ReadDone { request, data: None });
        };
        let written = match (kind, view) {
            (Some(RequestKind::Allocation), None) => self.store.written(chunk, range),
            (Some(RequestKind::Allocation), Some(view)) => self.store.written_through(&view, chunk, range),
            (Some(RequestKind::Changes(since)), view) => {
                changed_blocks(self.store, self.heads, chunk, view.as_deref(), since)
            }
            (Some(RequestKind::Read | RequestKind::Write | RequestKind::Flush) | None, view) => {
                let is_plain = view.is_none() && range.bytes() == extent.length as usize;
                if !(is_plain && self.store.start_small_read(SmallRead { pg, tag: request.0, chunk, range })) {
                    self.read_any(pg, RangeRead { request, chunk, view, extent }, range);
                }
                return;
            }
        };
        let data = Some(Payload::verified(Bytes::from(AllocationReply { written }.to_bytes()), []));
        self.pgs.push(pg, Event::ReadDone { request, data });
    }

    /// Reads data wherever it is: in memory, in layers, or in stripes.
    fn read_any(&mut self, pg: PgId, RangeRead { request, chunk, view, extent }: RangeRead, range: BlockRange) {
        let (read, coded) = self.store.read_located(view.as_deref(), chunk, range).into_parts();
        self.fetch(pg, read, ReadPurpose::Read { request, chunk, range, extent, coded });
    }

    /// Passes the small reads that have ended to their cores.
    pub(crate) fn finish_small_reads(&mut self) {
        while let Some((SmallRead { pg, tag, chunk, range }, outcome)) = self.store.next_small_read() {
            let request = RequestId(tag);
            let Some(result) = outcome else {
                let extent = Extent { offset: u32::from(range.first()) * BLOCK_SIZE, length: range.bytes() as u32 };
                self.read_any(pg, RangeRead { request, chunk, view: None, extent }, range);
                continue;
            };
            let data = self.log_failure(pg, result).map(|(data, checksums)| Payload { data, checksums });
            self.pgs.push(pg, Event::ReadDone { request, data });
        }
    }

    fn log_failure<T>(&self, pg: PgId, result: Result<T, ReadError>) -> Option<T> {
        result.inspect_err(|error| tracing::error!(%pg, device = %self.env.own.device, %error, "disk read failed")).ok()
    }

    /// Reads the blocks around an unaligned write, to merge `data` into them (safety rule S15).
    pub(crate) fn read_for_merge(&mut self, pg: PgId, read: RangeRead, data: Payload) {
        let RangeRead { request, chunk, view, extent } = read;
        match BlockRange::covering(extent.offset, extent.length) {
            Some(range) => {
                let (read, coded) = self.store.read_located(view.as_deref(), chunk, range).into_parts();
                self.fetch(pg, read, ReadPurpose::Merge { request, chunk, range, extent, coded, data });
            }
            None => self.pgs.push(pg, Event::Merged { request, merged: None }),
        }
    }

    /// Reads blocks for the repair of another replica.
    pub(crate) fn read_blocks(
        &mut self,
        pg: PgId,
        round: Round,
        chunk: ChunkId,
        live_layer: LiveLayer,
        extent: Extent,
    ) {
        let has = can_supply(self.store, self.pgs.trees(), &live_layer, chunk, extent);
        match BlockRange::from_bytes(extent.offset, extent.length).filter(|_| has) {
            Some(range) => {
                let read = read_layer(self.store, &live_layer, chunk, range);
                self.fetch(pg, read, ReadPurpose::Blocks { round, chunk, live_layer, extent });
            }
            None => {
                let none = Event::BlocksRead { round, chunk, live_layer, extent, version: None, data: None };
                self.pgs.push(pg, none);
            }
        }
    }

    /// Completes a store read: immediately if the data is in memory or the page cache, otherwise when the disk answers.
    fn fetch(&mut self, pg: PgId, mut read: store::Read, purpose: ReadPurpose) {
        match read.take_outcome() {
            Some(result) => self.on_completion(ReadCompletion::Data { pg, purpose, result }),
            None => {
                let fetched = self.completions.clone();
                // Sending the disk read's result fails only if the device's event loop has ended.
                read.when_done(move |result| drop(fetched.send(ReadCompletion::Data { pg, purpose, result })));
            }
        }
    }

    /// Finds the unreadable blocks of an extent by reading each separately, because a multi-block read fails as a
    /// whole.
    pub(crate) fn find_unreadable(&mut self, pg: PgId, round: Round, chunk: ChunkId, extent: Extent) {
        let version = self.store.chunk(chunk).and_then(|entry| entry.version);
        let blocks = BlockRange::from_bytes(extent.offset, extent.length).map(BlockRange::blocks).unwrap_or_default();
        let one = |block| Some((block, self.store.read(chunk, BlockRange::new(block, 1)?)));
        let reads: Vec<_> = blocks.filter_map(one).collect();
        let fetched = self.completions.clone();
        tokio::task::spawn_local(async move {
            let mut blocks = Vec::new();
            for (block, read) in reads {
                if read.await.is_err() {
                    blocks.push(block);
                }
            }
            let blocks = blocks.into_iter().map(LayerBlock::in_base_layer).collect();
            let found = Event::UnreadableFound { round, chunk, version, blocks };
            // Sending the disk read's result fails only if the device's event loop has ended.
            drop(fetched.send(ReadCompletion::Event { pg, found }));
        });
    }

    pub(crate) fn on_completion(&mut self, fetched: ReadCompletion) {
        let (pg, purpose, result) = match fetched {
            ReadCompletion::Data { pg, purpose, result } => (pg, purpose, result),
            ReadCompletion::Event { pg, found } => return self.pgs.push(pg, found),
            ReadCompletion::LayerSearched(search) => return self.search_next(search),
            ReadCompletion::PageRead { pg, purpose, result } => return self.end_comparison(pg, purpose, Some(result)),
            ReadCompletion::PageUnreadable(request) => return self.retry_comparison(*request),
        };
        let data = self.log_failure(pg, result);
        let event = match purpose {
            ReadPurpose::Read { request, chunk, extent, coded, .. } if !coded.is_empty() => {
                let read = data.and_then(|local| partial_read(local, coded, &[]));
                read.map_or(Event::ReadDone { request, data: None }, |read| {
                    coded_event(CodedEvent::ReadDone(request, chunk, extent, read))
                })
            }
            ReadPurpose::Merge { request, chunk, extent, coded, data: new, .. } if !coded.is_empty() => {
                let read = data.and_then(|local| partial_read(local, coded, &new.data));
                read.map_or(Event::Merged { request, merged: None }, |read| {
                    coded_event(CodedEvent::Merged(request, chunk, extent, read))
                })
            }
            ReadPurpose::Read { request, range, extent, .. } => {
                Event::ReadDone { request, data: data.map(|read| extract_extent(&read, range, extent)) }
            }
            ReadPurpose::Merge { request, range, extent, data: new, .. } => {
                let at = extent.offset - u32::from(range.first()) * BLOCK_SIZE;
                let merged = data
                    .and_then(|read| store::patch_blocks(self.env.checksum_kind(), &read.data, at as usize, &new.data));
                let offset = u32::from(range.first()) * BLOCK_SIZE;
                let whole = Extent { offset, length: u32::from(range.count()) * BLOCK_SIZE };
                Event::Merged { request, merged: merged.map(|(bytes, sums)| (whole, Payload::verified(bytes, sums))) }
            }
            ReadPurpose::Blocks { round, chunk, live_layer, extent } => {
                let version = data.as_ref().and_then(|read| read.version);
                let data = data.map(|read| Payload::verified(read.data, read.checksums));
                Event::BlocksRead { round, chunk, live_layer, extent, version, data }
            }
        };
        self.pgs.push(pg, event);
    }
}
