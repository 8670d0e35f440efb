//! Block status: asks the primaries which parts of a volume hold data.
//!
//! A primary treats the query like a read of the same range, so a reported hole reflects every write acknowledged
//! before. A chunk whose query fails or times out is reported as data, which is always safe. All queries of a request
//! share one deadline, as the parts of a read do.

use std::time::Duration;

use futures::{StreamExt, pin_mut, stream};
use pflex_proto::data::AllocationReply;
use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use super::{AllocationAttempts, Volume};
use crate::{
    block::{ByteRange, Extent, ExtentState, Extents, IoError},
    engine::{link::DeviceReply, split_into_chunks::Part},
};

/// Maximum per-chunk queries to the primaries in flight for one block status or changed-block request.
pub(super) const MAX_CONCURRENT_QUERIES: usize = 32;
/// Maximum chunks that one block status request covers (1 GiB). The client gets the rest with further requests.
pub(super) const MAX_CHUNKS: usize = 1024;

/// Returns up to `max` extents from the start of `range`. They may not cover the whole range.
pub(super) async fn extents(
    volume: &Volume,
    range: ByteRange,
    max: usize,
    allowed: Duration,
) -> Result<Vec<Extent>, IoError> {
    let parts = volume.spec().layout.parts(range).take(MAX_CHUNKS);
    let length: u64 = parts.clone().map(|part| u64::from(part.length)).sum();
    let deadline = Instant::now() + allowed;
    let answers = stream::iter(parts.map(|part| query_part(volume, part, deadline))).buffered(MAX_CONCURRENT_QUERIES);
    pin_mut!(answers);
    let (mut extents, mut covered) = (Extents::new(max), 0);
    loop {
        match timeout_at(deadline, answers.next()).await {
            Ok(Some(answer)) => {
                let (part, reply) = answer?;
                append_extents(&mut extents, part, reply.as_ref());
                covered += u64::from(part.length);
            }
            Ok(None) => break,
            Err(_elapsed) => {
                debug!(
                    volume = %volume.id(), covered, length,
                    "block status query timed out; reporting the rest of the range as allocated"
                );
                extents.push(ExtentState::Data, length - covered);
                break;
            }
        }
        if extents.is_full() {
            break;
        }
    }
    Ok(extents.into_list())
}

/// Asks the primary which blocks of a range within one chunk are allocated. The reply is `None` if the query fails.
async fn query_part(
    volume: &Volume,
    part: Part,
    deadline: Instant,
) -> Result<(Part, Option<AllocationReply>), IoError> {
    let allowed = deadline.saturating_duration_since(Instant::now());
    match volume.attempt(part, allowed, &mut AllocationAttempts).await {
        Ok(DeviceReply::Allocation(reply)) => Ok((part, Some(reply))),
        Err(error @ (IoError::Unmapped(_) | IoError::ShuttingDown)) => Err(error),
        Ok(
            DeviceReply::Read(_)
            | DeviceReply::Zeros(_)
            | DeviceReply::Candidates(_)
            | DeviceReply::Done
            | DeviceReply::Written(_)
            | DeviceReply::Flushed(_),
        ) => Ok((part, None)),
        Err(error) => {
            debug!(
                volume = %volume.id(), chunk = %part.chunk, %error,
                "block status query failed; reporting the range as allocated"
            );
            Ok((part, None))
        }
    }
}

/// Appends the extents of a range within one chunk, clipping the first and last block to it. Without the primary's
/// reply, the whole range is reported as data.
pub(super) fn append_extents(extents: &mut Extents, part: Part, reply: Option<&AllocationReply>) {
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
