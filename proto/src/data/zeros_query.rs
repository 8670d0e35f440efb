//! The query for chunks that are already all zeros.

use super::IoHeader;
use crate::{
    codec::{CodecError, Reader, Wire},
    wire_fields,
};

/// The first data protocol version that supports [`ZerosRequest`].
pub const ZEROS_SINCE: u16 = 3;

/// Maximum chunks per [`ZerosRequest`]: as many as an unaligned 4 GiB NBD request can touch.
pub const MAX_ZEROS_CHUNKS: u32 = 4097;

/// Asks which of a run of chunks are already all zeros, so that zeroing them can be skipped (S13). Authorised by the
/// session's token like a write of zeros, but answered under the rules of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ZerosRequest {
    /// Addresses the first chunk of a query for all-zero chunks; this device must be its primary.
    pub io: IoHeader,
    /// The number of consecutive chunks to check for being all zeros: 1 to [`MAX_ZEROS_CHUNKS`].
    pub chunks: u32,
}
wire_fields!(ZerosRequest { io, chunks });

/// The requested chunks that are all zeros. Never includes chunks for which this device is not the primary.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ZerosReply {
    /// One bit per queried chunk, set if it is all zeros; least significant bit of the first word first.
    zeros: Vec<u64>,
}

impl ZerosReply {
    /// Marks a chunk as all zeros. `nth` counts from the first requested chunk.
    pub fn insert(&mut self, nth: u32) {
        let word = nth as usize / 64;
        if self.zeros.len() <= word {
            self.zeros.resize(word + 1, 0);
        }
        self.zeros[word] |= 1 << (nth % 64);
    }

    /// Returns the relative indices of the all-zero chunks, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        let words = self.zeros.iter().enumerate();
        words
            .flat_map(|(at, word)| (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at as u32 * 64 + bit))
    }
}

impl Wire for ZerosReply {
    fn encode(&self, out: &mut Vec<u8>) {
        self.zeros.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { zeros: reader.list(MAX_ZEROS_CHUNKS.div_ceil(64) as usize)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zeros_reply_round_trips_and_is_bounded() {
        let mut reply = ZerosReply::default();
        assert_eq!(ZerosReply::from_bytes(&reply.to_bytes()), Ok(reply.clone()));
        let zeros = [0, 63, 64, MAX_ZEROS_CHUNKS - 1];
        zeros.iter().for_each(|nth| reply.insert(*nth));
        let back = ZerosReply::from_bytes(&reply.to_bytes()).unwrap();
        assert_eq!(back.iter().collect::<Vec<_>>(), zeros);
        reply.insert(MAX_ZEROS_CHUNKS + 64);
        assert!(ZerosReply::from_bytes(&reply.to_bytes()).is_err());
    }
}
