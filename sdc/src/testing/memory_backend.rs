//! An in-memory block device, for tests and for measuring the overhead of NBD alone.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use pflex_proto::ids::{ByteCount, ByteOffset};
use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;
use tokio_util::sync::CancellationToken;

use crate::block::{
    BlockBackend, ByteRange, Durability, Export, ExportInfo, ExportSummary, Exports, Extent, ExtentState, Extents,
    IoError, MINIMUM_BLOCK_SIZE, OpenError, Payload, Piece, ZeroOptions,
};

/// Bytes of the in-memory block device per lock: small enough that requests at different offsets rarely contend.
const SHARD_SIZE: u64 = 1 << 20;
const BLOCK: usize = BLOCK_SIZE as usize;

/// A part of the in-memory block device, and which of its blocks were written: the others are holes.
#[derive(Debug)]
struct Shard {
    data: Vec<u8>,
    written: Vec<bool>,
}

impl Shard {
    fn new(length: usize) -> Self {
        Self { data: vec![0; length], written: vec![false; length.div_ceil(BLOCK)] }
    }

    /// Returns the indices of the blocks that a byte range touches.
    fn touched_blocks(span: &Range<usize>) -> Range<usize> {
        span.start / BLOCK..span.end.div_ceil(BLOCK)
    }

    /// Zeroes a byte range. Its whole blocks become holes unless `keep_provisioned` is set.
    fn zero(&mut self, span: Range<usize>, keep_provisioned: bool) {
        let whole = if span.end == self.data.len() { self.written.len() } else { span.end / BLOCK };
        let whole = span.start.div_ceil(BLOCK)..whole;
        if keep_provisioned {
            self.written[Self::touched_blocks(&span)].fill(true);
        } else if whole.start < whole.end {
            self.written[whole].fill(false);
        }
        self.data[span].fill(0);
    }
}

/// A block device held in memory, for tests and for benchmarks of the NBD server.
#[derive(Debug)]
pub struct MemoryBackend {
    shards: Vec<RwLock<Shard>>,
}

impl MemoryBackend {
    /// Creates a zero-filled in-memory block device of `size` bytes.
    pub fn new(size: ByteCount) -> Self {
        let shards = (0..size.0.div_ceil(SHARD_SIZE))
            .map(|shard| RwLock::new(Shard::new((size.0 - shard * SHARD_SIZE).min(SHARD_SIZE) as usize)))
            .collect();
        Self { shards }
    }

    /// Calls `visit` with each shard that `range` touches and the byte range within that shard.
    fn for_each_shard(&self, range: ByteRange, mut visit: impl FnMut(&RwLock<Shard>, Range<usize>)) {
        let mut offset = range.offset.0;
        while offset < range.end().0 {
            let within = offset % SHARD_SIZE;
            let length = (range.end().0 - offset).min(SHARD_SIZE - within);
            let shard = &self.shards[(offset / SHARD_SIZE) as usize];
            visit(shard, within as usize..(within + length) as usize);
            offset += length;
        }
    }

    fn zero(&self, range: ByteRange, keep_provisioned: bool) {
        self.for_each_shard(range, |shard, span| {
            shard.write().expect("no holder panics").zero(span, keep_provisioned);
        });
    }
}

impl BlockBackend for MemoryBackend {
    async fn read(&self, range: ByteRange) -> Result<Payload, IoError> {
        let mut pieces = Vec::with_capacity(1);
        self.for_each_shard(range, |shard, span| {
            let shard = shard.read().expect("no holder panics");
            let is_hole = !shard.written[Shard::touched_blocks(&span)].contains(&true);
            let piece =
                if is_hole { Piece::Hole(span.len()) } else { Piece::Data(Bytes::copy_from_slice(&shard.data[span])) };
            pieces.push(piece);
        });
        Ok(Payload::of(pieces))
    }

    async fn write(&self, offset: ByteOffset, data: Bytes, _durability: Durability) -> Result<(), IoError> {
        let mut from = 0;
        self.for_each_shard(ByteRange { offset, length: ByteCount(data.len() as u64) }, |shard, span| {
            let upto = from + span.len();
            let mut shard = shard.write().expect("no holder panics");
            shard.written[Shard::touched_blocks(&span)].fill(true);
            shard.data[span].copy_from_slice(&data[from..upto]);
            from = upto;
        });
        Ok(())
    }

    async fn flush(&self) -> Result<(), IoError> {
        Ok(())
    }

    async fn trim(&self, range: ByteRange, _durability: Durability) -> Result<(), IoError> {
        self.zero(range, false);
        Ok(())
    }

    async fn write_zeroes(&self, range: ByteRange, options: ZeroOptions) -> Result<(), IoError> {
        self.zero(range, options.keep_provisioned);
        Ok(())
    }

    async fn extents(&self, range: ByteRange, max: usize) -> Result<Vec<Extent>, IoError> {
        let mut extents = Extents::new(max);
        self.for_each_shard(range, |shard, span| {
            if extents.is_full() {
                return;
            }
            let shard = shard.read().expect("no holder panics");
            for block in Shard::touched_blocks(&span) {
                let inside = span.start.max(block * BLOCK)..span.end.min((block + 1) * BLOCK);
                let state = if shard.written[block] { ExtentState::Data } else { ExtentState::Hole };
                extents.push(state, inside.len() as u64);
            }
        });
        Ok(extents.into_list())
    }
}

#[derive(Debug)]
struct MemoryExport {
    info: ExportInfo,
    backend: Arc<MemoryBackend>,
    ended: CancellationToken,
}

/// In-memory block devices offered as named NBD exports, for tests and benchmarks.
#[derive(Debug, Default)]
pub struct MemoryExports {
    exports: RwLock<BTreeMap<String, MemoryExport>>,
}

impl MemoryExports {
    /// Adds an NBD export backed by a zero-filled in-memory device of `size` bytes.
    #[must_use]
    pub fn with(self, name: &str, size: ByteCount, read_only: bool) -> Self {
        let info = ExportInfo {
            name: name.to_owned(),
            description: format!("{size} bytes in memory"),
            size,
            read_only,
            minimum_block: MINIMUM_BLOCK_SIZE,
        };
        let backend = Arc::new(MemoryBackend::new(size));
        let ended = CancellationToken::new();
        let mut exports = self.exports.into_inner().unwrap_or_else(PoisonError::into_inner);
        exports.insert(name.to_owned(), MemoryExport { info, backend, ended });
        Self { exports: RwLock::new(exports) }
    }

    /// Removes an in-memory export and closes the NBD connections to it.
    pub fn remove(&self, name: &str) {
        if let Some(gone) = self.exports.write().unwrap_or_else(PoisonError::into_inner).remove(name) {
            gone.ended.cancel();
        }
    }
}

impl Exports for MemoryExports {
    type Backend = MemoryBackend;

    fn list(&self) -> Vec<ExportSummary> {
        let summary = |MemoryExport { info, .. }: &MemoryExport| ExportSummary {
            name: info.name.clone(),
            description: info.description.clone(),
        };
        self.exports.read().unwrap_or_else(PoisonError::into_inner).values().map(summary).collect()
    }

    async fn open(&self, name: &str) -> Result<Export<MemoryBackend>, OpenError> {
        let exports = self.exports.read().unwrap_or_else(PoisonError::into_inner);
        let found = match name {
            "" if exports.len() == 1 => exports.values().next(),
            _ => exports.get(name),
        };
        let MemoryExport { info, backend, ended } =
            found.ok_or_else(|| OpenError::Unknown { name: name.to_owned() })?;
        Ok(Export { info: info.clone(), backend: Arc::clone(backend), ended: ended.clone() })
    }
}
