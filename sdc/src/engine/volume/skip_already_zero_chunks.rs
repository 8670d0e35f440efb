//! TRIM and WRITE_ZEROES that skip chunks which are already zeros (safety rule S13).
//!
//! `mkfs` discards a whole volume that was never written. So a ranged query finds the chunks that may hold data, each
//! device is asked which of those are zeros nevertheless, and writes are sent only for the others. The queries are only
//! an optimisation: a chunk whose state is unknown is written.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future, stream};
use pflex_proto::auth::io_token::Rights;
use pflex_proto::data::{MAX_ZEROS_CHUNKS, WriteKind};
use pflex_proto::ids::{ByteCount, ChunkIndex, DeviceId, OperationId};
use tracing::debug;

use super::{
    AdmissionControl, Attempts, MAX_CONCURRENT_PARTS, Target, Volume, VolumeBackend,
    write_lifecycle_and_fencing::{RangeLock, WritePart},
};
use crate::{
    block::{ByteRange, Durability, IoError},
    engine::{
        link::{DeviceReply, Operation},
        split_into_chunks::{Part, split_at_block_boundaries},
    },
};

impl<G: AdmissionControl> VolumeBackend<G> {
    /// Zeroes a range by punching holes. Like [`Self::write_parts`], but skips chunks that are already zeros.
    pub(super) async fn zero(&self, range: ByteRange, kind: WriteKind, durability: Durability) -> Result<(), IoError> {
        let volume = &self.volume;
        let outcome = async {
            // The range lock excludes this client's overlapping writes, so a chunk found to be zeros counts as zeroed.
            let (range_lock, allowed) = RangeLock::enter(Arc::clone(volume), range, 1, self.deadline).await?;
            self.admission.admit(0).await?;
            let mut rest = range;
            while rest.length.0 > 0 {
                let asked = Instant::now();
                let mut page = volume.candidates(rest, None, MAX_ZEROS_CHUNKS as usize, allowed).await;
                // The ranged query needs only read access, so the first chunk always takes the path that checks for
                // write access.
                if rest == range && page.parts.first().is_none_or(|part| part.range().offset != range.offset) {
                    page.parts.splice(..0, volume.spec().layout.parts(range).take(1));
                }
                rest = ByteRange::new(page.range.end().0, rest.length.0 - page.range.length.0);
                let parts = not_zeros(volume, &page.parts, asked, allowed).await;
                if parts.is_empty() {
                    continue;
                }
                let batch = range_lock.batch(parts.len());
                let allowed = allowed.saturating_sub(asked.elapsed());
                let fua = durability == Durability::Stable;
                let write = |(nth, part)| WritePart::new(&batch, nth, part, kind, fua, Bytes::new()).run(allowed);
                let writes = stream::iter(parts.into_iter().enumerate().map(write));
                writes.buffer_unordered(MAX_CONCURRENT_PARTS).try_for_each(|()| future::ready(Ok(()))).await?;
            }
            Ok(())
        };
        // Zeroing frees space, so it counts as no bytes written.
        volume.count(outcome.await, &volume.statistics.writes, &volume.statistics.written_bytes, ByteCount(0))
    }
}

/// Returns the sorted `candidates` that are not known to be zeros, with their partial blocks split off. The queries are
/// retried until the deadline `asked + allowed`.
async fn not_zeros(volume: &Volume, mut candidates: &[Part], asked: Instant, allowed: Duration) -> Vec<Part> {
    let mut queries = Vec::new();
    while let Some(first) = candidates.first().map(|part| part.chunk.index) {
        let count = candidates.partition_point(|part| part.chunk.index.0 - first.0 < MAX_ZEROS_CHUNKS.into());
        let (parts, later) = candidates.split_at(count);
        candidates = later;
        queries.push(async move {
            let chunks = (first, parts[count - 1].chunk.index);
            let allowed = allowed.saturating_sub(asked.elapsed());
            let zeros = ZeroChunks::find(volume, chunks, parts, allowed).await;
            parts.iter().filter(|part| !zeros.contains(part.chunk.index)).copied().collect::<Vec<_>>()
        });
    }
    let others = stream::iter(queries).buffered(MAX_CONCURRENT_PARTS).concat().await;
    let layout = volume.spec().layout;
    let pieces = others.into_iter().flat_map(|part| split_at_block_boundaries(part.range()));
    pieces.flat_map(|piece| layout.parts(piece)).collect()
}

/// The chunks known to be zeros already, which a trim or write-zeroes request can skip.
#[derive(Debug)]
struct ZeroChunks {
    first: ChunkIndex,
    found: Vec<bool>,
}

impl ZeroChunks {
    /// Queries which chunks of `parts` are zeros. The parts are sorted and lie within `first..=last`.
    async fn find(volume: &Volume, (first, last): (ChunkIndex, ChunkIndex), parts: &[Part], allowed: Duration) -> Self {
        // Skip the query if each operation needs its own IO token: a token per chunk costs more than the write.
        if volume.spec().per_io {
            return Self { first, found: Vec::new() };
        }
        // For each device, the first chunk of the range to be zeroed for which that device is the primary.
        let mut asked: BTreeMap<DeviceId, Part> = BTreeMap::new();
        for part in parts {
            if let Some((_, device)) = volume.primary_of(part.pg) {
                asked.entry(device).or_insert(*part);
            }
        }
        let queries = asked.into_values().map(|part| async move {
            let mut attempts = ZerosAttempts((last.0 - part.chunk.index.0 + 1) as u32);
            (part.chunk.index, volume.attempt(part, allowed, &mut attempts).await)
        });
        let mut zeros = Self { first, found: vec![false; (last.0 - first.0 + 1) as usize] };
        for (from, answer) in future::join_all(queries).await {
            match answer {
                Ok(DeviceReply::Zeros(reply)) => {
                    reply.iter().for_each(|nth| zeros.insert(ChunkIndex(from.0 + u64::from(nth))));
                }
                // Ignore a failed query: these chunks are zeroed by writes, which report any lasting error.
                other => {
                    debug!(
                        volume = %volume.id, ?other,
                        "cannot query which chunks are already zeros; writing zeros to all of them"
                    )
                }
            }
        }
        zeros
    }

    fn index_of(&self, chunk: ChunkIndex) -> Option<usize> {
        usize::try_from(chunk.0.checked_sub(self.first.0)?).ok()
    }

    fn contains(&self, chunk: ChunkIndex) -> bool {
        self.index_of(chunk).and_then(|nth| self.found.get(nth)).is_some_and(|zeros| *zeros)
    }

    fn insert(&mut self, chunk: ChunkIndex) {
        if let Some(zeros) = self.index_of(chunk).and_then(|nth| self.found.get_mut(nth)) {
            *zeros = true;
        }
    }
}

/// The retry hooks of a query that asks which of this many chunks are all zeros. The query is idempotent.
struct ZerosAttempts(u32);

impl Attempts for ZerosAttempts {
    fn next(&mut self, _target: Target) -> Operation {
        Operation::Zeros(self.0)
    }

    fn plan(&self) -> Option<(OperationId, Rights)> {
        None
    }
}
