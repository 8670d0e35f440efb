//! Finds the chunk whose row a received frame will need, from the first fields of its body.
//!
//! The answer is only a hint for prefetching. The frame is authenticated, decoded and checked later, so a malformed one
//! simply needs no chunk.

use pflex_common::frame_io::Frame;
use pflex_proto::{
    codec::Reader,
    frame::FrameKind,
    ids::{ChunkId, Epoch, LayerId, PgId, SessionId},
};

use crate::worker::network::{connection_table::RemoteEnd, socket::io_header, wire};

/// Returns the chunk stack that handling `frame` will read or change. A client without an open session causes no read.
/// One with a session can cause one read of a row per frame before its token is checked.
pub(in crate::worker) fn needed_chunk(
    remote: RemoteEnd,
    frame: &Frame,
    has_session: impl FnOnce(SessionId) -> bool,
) -> Option<ChunkId> {
    let chunk = match remote {
        RemoteEnd::Sdc { .. } => io_header(frame).filter(|io| has_session(io.session))?.chunk,
        RemoteEnd::Replication(_) if frame.header.kind == FrameKind::Progress => return None,
        RemoteEnd::Replication(_) => wire::peek_chunk(&frame.body)?,
        RemoteEnd::MoveSource => copy_chunk(&frame.body)?,
        RemoteEnd::Lease(_) | RemoteEnd::MoveTarget(_) => return None,
    };
    // The store identifies a chunk stack by its layer 0 id (layer rule L8).
    Some(ChunkId { layer: LayerId(0), ..chunk })
}

/// Returns the chunk of a `CopyRequest`.
fn copy_chunk(body: &[u8]) -> Option<ChunkId> {
    let mut body = Reader::new(body);
    let _: (PgId, Epoch) = (body.get().ok()?, body.get().ok()?);
    body.get().ok()
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use pflex_common::frame_io::FrameReader;
    use pflex_proto::{
        codec::Wire,
        data::{AllocationRequest, ChangesRequest, CopyRequest, FlushRequest, IoHeader, ReadRequest, WithToken},
        frame::encode_frame,
        ids::{ChunkIndex, ProcessId, SdcId, VolatilityId, VolumeId, VtreeId},
    };

    use super::*;
    use crate::worker::testing::loopback::{PEER, write_request};

    const CLIENT: RemoteEnd = RemoteEnd::Sdc { sdc: SdcId(1), process: ProcessId::from_bytes([1; 16]) };
    const STACK: ChunkId = ChunkId { vtree: VtreeId(7), layer: LayerId(0), index: ChunkIndex(9) };

    fn frame(kind: FrameKind, message: &impl Wire) -> Frame {
        let mut bytes = Vec::new();
        encode_frame(kind, 1, message, 0, &mut bytes);
        FrameReader::with_buffered(tokio::io::empty(), BytesMut::from(&bytes[..])).buffered().unwrap().unwrap()
    }

    fn with_token<T: Wire>(kind: FrameKind, request: T) -> Frame {
        frame(kind, &WithToken { token: vec![5; 90], request })
    }

    #[test]
    fn requests_about_one_chunk_name_its_stack_if_their_session_is_open() {
        let session = SessionId(4);
        let volume = VolumeId(2);
        let pg = PgId::default();
        let epoch = Epoch(3);
        let chunk = ChunkId { layer: LayerId(5), ..STACK };
        let io = IoHeader { session, session_sequence: 1, volume, pg, epoch, chunk, offset: 0, length: 4096 };
        let changes = ChangesRequest { io, since: VolumeId(1) };
        let write = write_request(io, &[1; 4096]);
        for request in [
            frame(FrameKind::Read, &ReadRequest { io }),
            frame(FrameKind::Write, &write),
            frame(FrameKind::Allocation, &AllocationRequest { io }),
            frame(FrameKind::Changes, &changes),
            with_token(FrameKind::ReadWithToken, ReadRequest { io }),
            with_token(FrameKind::WriteWithToken, write.clone()),
            with_token(FrameKind::AllocationWithToken, AllocationRequest { io }),
            with_token(FrameKind::ChangesWithToken, changes.clone()),
        ] {
            assert_eq!(needed_chunk(CLIENT, &request, |id| id == session), Some(STACK), "{request:?}");
            assert_eq!(needed_chunk(CLIENT, &request, |_| false), None);
            assert_eq!(needed_chunk(RemoteEnd::Lease(PEER), &request, |_| true), None);
            let mut truncated = request.clone();
            truncated.body = Bytes::copy_from_slice(&request.body[..20]);
            assert_eq!(needed_chunk(CLIENT, &truncated, |_| true), None);
        }
        let flush = frame(FrameKind::Flush, &FlushRequest { io, volatility: VolatilityId(1) });
        assert_eq!(needed_chunk(CLIENT, &flush, |_| true), None);
        let copy = CopyRequest {
            pg,
            epoch,
            chunk,
            offset: 0,
            length: 4096,
            checksums: vec![Default::default()],
            executed: None,
        };
        assert_eq!(needed_chunk(RemoteEnd::MoveSource, &frame(FrameKind::Copy, &copy), |_| false), Some(STACK));
    }
}
