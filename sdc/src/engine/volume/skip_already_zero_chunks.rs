//! TRIM and WRITE_ZEROES that skip chunks which are already zeros (safety rule S13).
//!
//! `mkfs` discards a whole volume that was never written. So each device is asked once about all chunks of the range
//! for which it is the primary, and writes are sent only for chunks that are not zeros. The query is only an
//! optimisation: a chunk whose state is unknown is written.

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
        split_into_chunks::Part,
    },
};

impl<G: AdmissionControl> VolumeBackend<G> {
    /// Zeroes a range by punching holes. Like [`Self::write_parts`], but skips chunks that are already zeros, queried
    /// in batches.
    pub(super) async fn zero(
        &self,
        range: ByteRange,
        kind: WriteKind,
        durability: Durability,
        (count, parts): (usize, impl Iterator<Item = Part>),
    ) -> Result<(), IoError> {
        let volume = &self.volume;
        let outcome = async {
            let (range_lock, allowed) = RangeLock::enter(Arc::clone(volume), range, count, self.deadline).await?;
            self.admission.admit(0).await?;
            let mut parts = parts.enumerate();
            loop {
                let some: Vec<_> = parts.by_ref().take(MAX_ZEROS_CHUNKS as usize).collect();
                let (Some((_, first)), Some((_, last))) = (some.first(), some.last()) else { return Ok(()) };
                let chunks = (first.chunk.index, last.chunk.index);
                let asked = Instant::now();
                // The range lock excludes this client's overlapping writes, so a chunk found to be zeros counts as
                // zeroed.
                let zeros = ZeroChunks::find(volume, chunks, some.iter().map(|(_, part)| *part), allowed).await;
                let allowed = allowed.saturating_sub(asked.elapsed());
                let others = some.into_iter().filter(|(_, part)| !zeros.contains(part.chunk.index));
                let fua = durability == Durability::Stable;
                let write = |(nth, part)| WritePart::new(&range_lock, nth, part, kind, fua, Bytes::new()).run(allowed);
                let writes = stream::iter(others.map(write)).buffer_unordered(MAX_CONCURRENT_PARTS);
                writes.try_for_each(|()| future::ready(Ok(()))).await?;
            }
        };
        // Zeroing frees space, so it counts as no bytes written.
        volume.count(outcome.await, &volume.statistics.writes, &volume.statistics.written_bytes, ByteCount(0))
    }
}

/// The chunks known to be zeros already, which a trim or write-zeroes request can skip.
#[derive(Debug)]
struct ZeroChunks {
    first: ChunkIndex,
    found: Vec<bool>,
}

impl ZeroChunks {
    /// Queries which chunks of `parts` are zeros. The parts are sorted and lie within `first..=last`.
    async fn find(
        volume: &Volume,
        (first, last): (ChunkIndex, ChunkIndex),
        parts: impl Iterator<Item = Part>,
        allowed: Duration,
    ) -> Self {
        // Skip the query if each operation needs its own IO token: a token per chunk costs more than the write.
        if volume.spec().per_io {
            return Self { first, found: Vec::new() };
        }
        // For each device, the first chunk of the range to be zeroed for which that device is the primary.
        let mut asked: BTreeMap<DeviceId, Part> = BTreeMap::new();
        for part in parts {
            if let Some((_, device)) = volume.primary_of(part.pg) {
                asked.entry(device).or_insert(part);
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
