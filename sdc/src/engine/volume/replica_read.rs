//! Reads a volume as one server's replicas have it.

use std::time::Duration;

use futures::future::try_join_all;
use pflex_proto::{data::ReplicaReadReply, ids::SdsId, sizes_and_chunk_to_pg::BLOCK_SIZE};

use super::{Attempts, Target, Volume};
use crate::{
    block::{IoError, Payload, Piece},
    engine::{
        link::{DeviceReply, Operation},
        split_into_chunks::Part,
    },
};

struct ReplicaAttempts(SdsId);

impl Attempts for ReplicaAttempts {
    fn next(&mut self, _target: Target) -> Operation {
        Operation::ReplicaRead
    }

    fn server(&self) -> Option<SdsId> {
        Some(self.0)
    }
}

impl Volume {
    pub(super) async fn read_replicas(
        &self,
        parts: Vec<Part>,
        server: SdsId,
        allowed: Duration,
    ) -> Result<Payload, IoError> {
        try_join_all(parts.into_iter().map(|part| self.read_replica(part, server, allowed))).await.map(Payload::of)
    }

    async fn read_replica(&self, part: Part, server: SdsId, allowed: Duration) -> Result<Piece, IoError> {
        let reply = self.attempt(part, allowed, &mut ReplicaAttempts(server)).await?;
        let DeviceReply::ReplicaRead(ReplicaReadReply { checksum, sealed }, data) = reply else {
            return Err(IoError::Failed("unexpected reply to a read".to_owned()));
        };
        let length = part.length as usize;
        if !(data.is_empty() || data.len() == length) || crc32c::crc32c(&data) != checksum {
            return Err(IoError::Failed("the data of a replica was corrupted in transit".to_owned()));
        }
        if sealed.written == [0; 4] {
            return Ok(if data.is_empty() { Piece::Hole(length) } else { Piece::Data(data) });
        }
        let mut merged = data.to_vec();
        merged.resize(length, 0);
        if let Piece::Data(decoded) = self.read_part(part, allowed).await? {
            let end = part.offset + part.length;
            let is_sealed = |block: &u32| sealed.written[*block as usize / 64] & (1 << (block % 64)) != 0;
            for block in (part.offset / BLOCK_SIZE..end.div_ceil(BLOCK_SIZE)).filter(is_sealed) {
                let from = (block * BLOCK_SIZE).saturating_sub(part.offset) as usize;
                let to = (end.min((block + 1) * BLOCK_SIZE) - part.offset) as usize;
                merged[from..to].copy_from_slice(&decoded[from..to]);
            }
        }
        Ok(Piece::Data(merged.into()))
    }
}
