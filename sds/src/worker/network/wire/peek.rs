//! Reads the chunk that a replication message is about without decoding the message, for prefetching its row.

use pflex_proto::{
    codec::{CodecError, Reader},
    ids::{ChunkId, Epoch, Member, PgId, Sequence, Version},
    layer_tree::Tree,
};

use super::{LAYERED, compat::WITH_STRIPES};

/// Returns the chunk whose row the receiver of this message body needs; `None` if it needs none or is malformed.
pub(in crate::worker) fn peek_chunk(body: &[u8]) -> Option<ChunkId> {
    peek(&mut Reader::new(body)).ok().flatten()
}

fn peek(body: &mut Reader<'_>) -> Result<Option<ChunkId>, CodecError> {
    let _: (Member, Member, PgId, Epoch) = (body.get()?, body.get()?, body.get()?, body.get()?);
    let mut tag: u8 = body.get()?;
    if tag == LAYERED || tag == WITH_STRIPES {
        // Only a change of tree is decoded twice. A write never carries one.
        if body.get::<u8>()? == 1 {
            body.get::<Tree>()?;
        }
        tag = body.get()?;
    }
    let _round: u64 = body.get()?;
    match tag {
        // `Write`
        1 => _ = (body.get::<Sequence>()?, body.get::<Sequence>()?, body.get::<Version>()?),
        // `DigestsRequest`, `Digests`, their forms of protocol 7, `Fix`, `SyncChunk`, `FetchBlocks` and `Blocks`
        44 | 45 | 9 | 10 | 11 | 15 | 25 | 26 => {}
        // `Verify`
        46 | 28 => _ = body.get::<u64>()?,
        _ => return Ok(None),
    }
    body.get().map(Some)
}
