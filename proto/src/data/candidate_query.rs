//! The ranged query that narrows a long range of a volume down to its *candidates*: the chunks that may hold data, or
//! may differ from a snapshot. Per-chunk requests then give the exact answer for those only.

use super::IoHeader;
use crate::{
    codec::{CodecError, Reader, Wire},
    ids::{ChunkIndex, PgIndex, VolumeId},
    wire_fields,
};

/// The first data protocol version that supports [`CandidatesRequest`].
pub const CANDIDATES_SINCE: u16 = 6;
/// Maximum chunks in a [`CandidatesReply`]: 32 KiB on the wire.
pub const MAX_CANDIDATES: u32 = 4096;
/// Maximum PGs in a [`CandidatesReply`]; more than a pool can have.
const MAX_COVERED_PGS: usize = 1 << 16;

/// Asks a device for the candidates in all PGs whose reads it may answer. Authorised like a read of `io`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CandidatesRequest {
    /// The IO session and the first chunk of the range.
    pub io: IoHeader,
    /// The exclusive end of the range.
    pub end: ChunkIndex,
    /// The snapshot to compare with, as in a `ChangesRequest`; `None` asks for the chunks that may hold data.
    pub since: Option<VolumeId>,
    /// The maximum number of chunks in the reply: 1 to [`MAX_CANDIDATES`].
    pub limit: u32,
}
wire_fields!(CandidatesRequest { io, end, since, limit });

/// One page of candidates. A chunk is known to be a hole, or unchanged, only if it lies between the request's first
/// chunk and `end`, belongs to one of `pgs`, and is not in `chunks`. The default says nothing about any chunk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CandidatesReply {
    /// The PG count of the pool by which the device assigned chunks to `pgs`.
    pub pg_count: u32,
    /// The PGs that the reply covers.
    pub pgs: Vec<PgIndex>,
    /// The exclusive end of the page, at most that of the request.
    pub end: ChunkIndex,
    /// The page's candidates, in ascending order.
    pub chunks: Vec<ChunkIndex>,
}

impl Wire for CandidatesReply {
    fn encode(&self, out: &mut Vec<u8>) {
        self.pg_count.encode(out);
        self.pgs.encode(out);
        self.end.encode(out);
        self.chunks.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            pg_count: reader.get()?,
            pgs: reader.list(MAX_COVERED_PGS)?,
            end: reader.get()?,
            chunks: reader.list(MAX_CANDIDATES as usize)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn a_reply_with_too_many_chunks_does_not_decode() {
        let chunks = vec![ChunkIndex(0); MAX_CANDIDATES as usize + 1];
        let bytes = CandidatesReply { chunks, ..Default::default() }.to_bytes();
        assert!(matches!(CandidatesReply::from_bytes(&bytes), Err(CodecError::TooLong { .. })));
    }

    proptest! {
        #![proptest_config(crate::test_seed::proptest_config())]

        #[test]
        fn a_reply_round_trips_and_no_prefix_decodes(
            pg_count: u32, end: u64, pgs in vec(any::<u32>(), 0..9), chunks in vec(any::<u64>(), 0..9),
        ) {
            let pgs = pgs.into_iter().map(PgIndex).collect();
            let chunks = chunks.into_iter().map(ChunkIndex).collect();
            let reply = CandidatesReply { pg_count, pgs, end: ChunkIndex(end), chunks };
            let bytes = reply.to_bytes();
            prop_assert_eq!(CandidatesReply::from_bytes(&bytes), Ok(reply));
            prop_assert!((0..bytes.len()).all(|length| CandidatesReply::from_bytes(&bytes[..length]).is_err()));
        }
    }
}
