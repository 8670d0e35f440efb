//! Block status: asks the primaries which parts of a volume hold data.
//!
//! A ranged query finds the chunks that may hold data, and each of those is then queried for its blocks. A primary
//! treats both like reads, so a reported hole reflects every write acknowledged before. A chunk whose query fails or
//! times out is reported as data, which is always safe. All queries of a request share one deadline, as the parts of a
//! read do.

use std::time::Duration;

use futures::{StreamExt, pin_mut, stream};
use pflex_proto::data::AllocationReply;
use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use super::{AllocationAttempts, Volume, candidate_chunks::Page};
use crate::{
    block::{ByteRange, Extent, ExtentState, Extents, IoError},
    engine::{link::DeviceReply, split_into_chunks::Part},
};

/// Maximum per-chunk queries to the primaries in flight for one block status or changed-block request.
pub(super) const MAX_CONCURRENT_QUERIES: usize = 32;
/// Maximum per-chunk queries for one block status request. The client gets the rest with further requests.
pub(super) const MAX_CHUNKS: usize = 1024;

/// Returns up to `max` extents from the start of `range`. They may not cover the whole range.
pub(super) async fn extents(
    volume: &Volume,
    range: ByteRange,
    max: usize,
    allowed: Duration,
) -> Result<Vec<Extent>, IoError> {
    let deadline = Instant::now() + allowed;
    let page = volume.candidates(range, None, MAX_CHUNKS, allowed).await;
    let queries = page.parts.clone().into_iter().map(|part| query_part(volume, part, deadline));
    let answers = stream::iter(queries).buffered(MAX_CONCURRENT_QUERIES);
    pin_mut!(answers);
    let mut extents = PageExtents::new(&page, max);
    let mut is_late = false;
    for part in page.parts {
        if extents.is_full() {
            break;
        }
        let mut reply = None;
        if !is_late {
            match timeout_at(deadline, answers.next()).await {
                Ok(answer) => reply = answer.transpose()?.flatten(),
                Err(_elapsed) => {
                    debug!(
                        volume = %volume.id(), chunk = %part.chunk,
                        "block status query timed out; reporting the remaining candidates as allocated"
                    );
                    is_late = true;
                }
            }
        }
        extents.push(part, reply.as_ref());
    }
    Ok(extents.finish())
}

/// Builds the extents of a page from the replies for its candidates. What lies between them is a hole.
pub(super) struct PageExtents {
    extents: Extents,
    offset: u64,
    end: u64,
}

impl PageExtents {
    pub(super) const fn new(page: &Page, max: usize) -> Self {
        Self { extents: Extents::new(max), offset: page.range.offset.0, end: page.range.end().0 }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.extents.is_full()
    }

    /// Appends the page's next candidate.
    pub(super) fn push(&mut self, part: Part, reply: Option<&AllocationReply>) {
        self.extents.push(ExtentState::Hole, part.range().offset.0 - self.offset);
        append_extents(&mut self.extents, part, reply);
        self.offset = part.range().end().0;
    }

    /// Returns the extents. Every candidate must have been pushed, unless the list is full.
    pub(super) fn finish(mut self) -> Vec<Extent> {
        self.extents.push(ExtentState::Hole, self.end - self.offset);
        self.extents.into_list()
    }
}

/// Asks the primary which blocks of a range within one chunk are allocated. The reply is `None` if the query fails.
async fn query_part(volume: &Volume, part: Part, deadline: Instant) -> Result<Option<AllocationReply>, IoError> {
    let allowed = deadline.saturating_duration_since(Instant::now());
    match volume.attempt(part, allowed, &mut AllocationAttempts).await {
        Ok(DeviceReply::Allocation(reply)) => Ok(Some(reply)),
        Err(error @ (IoError::Unmapped(_) | IoError::ShuttingDown)) => Err(error),
        Ok(
            DeviceReply::Read(_)
            | DeviceReply::Zeros(_)
            | DeviceReply::Candidates(_)
            | DeviceReply::ReplicaRead(..)
            | DeviceReply::Done
            | DeviceReply::Written(_)
            | DeviceReply::Flushed(_),
        ) => Ok(None),
        Err(error) => {
            debug!(
                volume = %volume.id(), chunk = %part.chunk, %error,
                "block status query failed; reporting the range as allocated"
            );
            Ok(None)
        }
    }
}

/// Appends the extents of a range within one chunk, clipping the first and last block to it. Without the primary's
/// reply, the whole range is reported as data.
fn append_extents(extents: &mut Extents, part: Part, reply: Option<&AllocationReply>) {
    let end = part.offset + part.length;
    let Some(reply) = reply else { return extents.push(ExtentState::Data, part.length.into()) };
    for block in part.offset / BLOCK_SIZE..end.div_ceil(BLOCK_SIZE) {
        let from = part.offset.max(block * BLOCK_SIZE);
        let to = end.min((block + 1) * BLOCK_SIZE);
        let state = if reply.is_written(block) { ExtentState::Data } else { ExtentState::Hole };
        extents.push(state, (to - from).into());
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::data::BLOCK_WORDS;
    use pflex_proto::ids::{ChunkId, PgId};

    use super::*;

    fn reported_extents(offset: u32, length: u32, reply: Option<AllocationReply>) -> Vec<(ExtentState, u64)> {
        let mut extents = Extents::new(100);
        let part = Part { pg: PgId::default(), chunk: ChunkId::default(), offset, length };
        append_extents(&mut extents, part, reply.as_ref());
        extents.into_list().iter().map(|extent| (extent.state, extent.length.0)).collect()
    }

    #[test]
    fn blocks_are_clipped_to_the_part_and_unknown_ones_are_data() {
        use ExtentState::{Data, Hole};
        let mut reply = AllocationReply { written: [0; BLOCK_WORDS] };
        reply.written[0] = 0b110;
        assert_eq!(reported_extents(100, 4096 * 4, Some(reply)), [(Hole, 3996), (Data, 8192), (Hole, 4096 + 100)]);
        assert_eq!(reported_extents(5000, 10, Some(reply)), [(Data, 10)]);
        assert_eq!(reported_extents(5000, 10_000, None), [(Data, 10_000)]);
    }
}
