//! The receiving side of a volume move: blocks from a source primary are ordered and replicated like a client's write.
//!
//! These writes need no token. They come from a server, and are accepted only for a layer that a move is copying
//! according to the map in force, in a tree that no volume reads yet.

use std::sync::Arc;

use bytes::Bytes;
use pflex_checksum::ChecksumKind;
use pflex_common::{clock::MonotonicTime, frame_io::Frame};
use pflex_proto::{
    data::{CopyRequest, ExecutedWrite, IoHeader, RefusalCode},
    frame::FrameKind,
    ids::{ChunkId, LayerId, OperationId, PgId, VolumeId},
    sizes_and_chunk_to_pg::pg_of,
};

use crate::{
    checksummed_payload::Payload,
    io_authorization::ConnectionId,
    replication::{ClientKey, ClientWrite, Extent, Head, WriteKind},
    store::BlockRange,
    worker::{
        context::env::Env,
        io::{
            pending_requests::{PendingRequest, RequestKind},
            requests::{MoveAdmission, RequestContext, Requests},
            trace_spans::RequestSpan,
        },
        network::socket::copied_if_small,
        pg::table::PgTable,
        volume_move::VolumeMoves,
    },
};

/// Handles blocks of a volume move, sent by a primary of the source volume.
pub(in crate::worker) fn on_source_frame(
    requests: &mut Requests,
    cx: &mut RequestContext<'_>,
    id: ConnectionId,
    frame: &Frame,
) {
    match frame.message::<CopyRequest>() {
        Ok(copy) if frame.header.kind == FrameKind::Copy => {
            on_copy(requests, cx, id, frame.header.request_id, &copy, &frame.payload)
        }
        Ok(_) | Err(_) => {
            tracing::warn!(kind = ?frame.header.kind, "closing a volume move link: unexpected frame");
            cx.connections.close(id);
        }
    }
}

pub(in crate::worker) fn on_copy(
    requests: &mut Requests,
    cx: &mut RequestContext<'_>,
    connection: ConnectionId,
    frame_request_id: u64,
    copy: &CopyRequest,
    payload: &Bytes,
) {
    let (head, kind) = match cx
        .moves
        .head_of_copy(cx.env, cx.pgs, copy)
        .and_then(|head| Ok((head, verified_content(cx.env.checksum_kind(), copy, payload)?)))
    {
        Ok(checked) => checked,
        Err((code, why)) => return cx.connections.refuse(connection, frame_request_id, code, why.to_owned()),
    };
    // A volume move's writes use the target tree's id as a pseudo volume id; no real volume has that number.
    let sdc = ClientKey::MOVE;
    let volume = VolumeId(copy.chunk.vtree.0);
    let extent = Extent { offset: copy.offset, length: copy.length };
    let request = requests.add(PendingRequest {
        connection,
        frame_request_id,
        sdc,
        volume,
        pg: copy.pg,
        extent,
        kind: RequestKind::Write,
        admitted_at: MonotonicTime::now(),
        reserved_chunk: None,
        recalled: false,
        written_bytes: 0,
        authorization: None,
        span: RequestSpan::default(),
    });
    let of_move = ExecutedWrite { sdc, volume, operation: OperationId(0), low_water: OperationId(0) };
    let ExecutedWrite { sdc, volume, operation, low_water } = copy.executed.unwrap_or(of_move);
    let write = ClientWrite {
        request,
        epoch: copy.epoch,
        client: ClientKey { sdc, volume },
        operation,
        low_water,
        chunk: ChunkId { layer: LayerId(0), ..copy.chunk },
        head,
        extent,
        kind,
        merge: false,
        creates_chunk: false,
        spare: false,
        fua: true,
        trace: None,
    };
    if requests.submit_write(cx, copy.pg, write).is_some() {
        // The source repeats it.
        requests.reject(cx, request, RefusalCode::Busy, "the target pool is sealing data to free space".into());
    }
}

impl MoveAdmission for VolumeMoves {
    fn admits_write(&mut self, io: &IoHeader) -> bool {
        self.outgoing.get_mut(&io.chunk.vtree).is_none_or(|round| round.admits_write(io))
    }

    fn head_of_copy(
        &self,
        env: &Env,
        pgs: &PgTable,
        CopyRequest { chunk, pg, .. }: &CopyRequest,
    ) -> Result<Head, (RefusalCode, &'static str)> {
        let moving = self.incoming.get(&chunk.vtree).filter(|moving| moving.copying.contains(&chunk.layer));
        let Some((moving, tree)) = moving.zip(pgs.trees().get(&chunk.vtree)) else {
            return Err((
                RefusalCode::NotReady,
                "a server of the target pool does not have this round of the volume move in its cluster map",
            ));
        };
        let pool = env.map.pools.get(&moving.to_pool);
        if pool.map(|pool| PgId { pool: pool.id, index: pg_of(chunk.vtree, chunk.index, pool.pg_count) }) != Some(*pg) {
            return Err((RefusalCode::WrongEpoch, "the placement groups of the target pool were split"));
        }
        Ok(Head::layered(chunk.layer, Arc::new(tree.view(chunk.layer))))
    }
}

fn verified_content(
    kind: ChecksumKind,
    copy: &CopyRequest,
    payload: &Bytes,
) -> Result<WriteKind<Payload>, (RefusalCode, &'static str)> {
    if BlockRange::from_bytes(copy.offset, copy.length).is_none() {
        return Err((RefusalCode::BadRange, "a volume move must copy whole blocks of one chunk"));
    }
    if copy.checksums.is_empty() && payload.is_empty() {
        return Ok(WriteKind::Zeroes);
    }
    let mut data = Payload::verified(copied_if_small(payload), copy.checksums.as_slice());
    let is_intact = payload.len() == copy.length as usize && kind.convert_blocks(&mut data.checksums, &data.data);
    is_intact
        .then_some(WriteKind::Data(data))
        .ok_or((RefusalCode::BadChecksum, "checksum mismatch: the data was corrupted in transit"))
}
