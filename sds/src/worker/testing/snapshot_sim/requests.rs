//! Passes a simulated client's request to a node.

use bytes::Bytes;
use pflex_common::clock::MonotonicTime;
use pflex_proto::{
    auth::io_token::Token,
    data::IoHeader,
    ids::{ByteOffset, ChunkId, LogTime, OperationId, SdcId, SessionId, VolumeId},
    sizes_and_chunk_to_pg::locate,
};
use rand::{Rng, RngExt};

use super::{
    clients::SIZE,
    nodes::{NODES, Nodes},
};
use crate::{
    checksummed_payload::Payload,
    io_authorization::{Authorization, ConnectionId, IoIntent, test_authorization},
    replication::{ClientKey, ClientWrite, Extent, Head, WriteKind},
    worker::{
        event_loop::Worker,
        io::{
            gate::AdmittedRequest,
            pending_requests::{PendingRequest, RequestKind},
            trace_spans::RequestSpan,
        },
    },
};

/// A request within one chunk.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) volume: VolumeId,
    pub(super) offset: u64,
    pub(super) length: u32,
    pub(super) action: Action,
}

pub(super) enum Action {
    Read,
    Trim,
    Write(Bytes),
}

/// The client, its operation, and its oldest open operation.
pub(super) type Origin = (SdcId, OperationId, OperationId);

impl std::fmt::Debug for Action {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Read => "read",
            Self::Trim => "trim",
            Self::Write(_) => "write",
        })
    }
}

impl Nodes {
    /// Routes a request by a cluster map that may be stale. Returns the node that has accepted it.
    pub(super) fn send(&mut self, random: &mut impl Rng, origin: Origin, request: &Request) -> Option<usize> {
        let map = &self.all[random.random_range(0..NODES)].worker.env.map;
        let volume = map.volumes.get(&request.volume)?;
        let (index, offset) = locate(ByteOffset(request.offset));
        let config = &map.pgs[&map.pg_of(volume, index).unwrap()];
        let io = IoHeader {
            session: SessionId(1),
            session_sequence: 1,
            volume: volume.id,
            pg: config.pg,
            epoch: config.epoch,
            chunk: ChunkId { vtree: volume.vtree, layer: volume.layer, index },
            offset,
            length: request.length,
        };
        let node = Some(config.primary.unwrap().0 as usize - 1).filter(|node| self.is_present(*node))?;
        admit(&mut self.all[node].worker, io, origin, &request.action).map(|()| node)
    }
}

/// Returns the connection of a client. The lowest ids are those of the nodes.
pub(super) const fn connection_of(sdc: SdcId) -> ConnectionId {
    ConnectionId(u64::MAX - sdc.0 as u64)
}

/// Does what `ClientIo::on_frame` does, without a session. Returns `None` if the request is refused.
fn admit(worker: &mut Worker, io: IoHeader, (sdc, id, low_water): Origin, action: &Action) -> Option<()> {
    let expires = LogTime(u64::MAX);
    let token = Token { sdc, volume: io.volume, expires, to: ByteOffset(SIZE), ..test_authorization().token().clone() };
    let cluster = token.cluster;
    let process = token.process;
    let now = worker.env.auth_context();
    let authorization = Authorization::new(token, cluster, sdc, process, io.volume, now).ok()?;
    let content = match action {
        Action::Read => None,
        Action::Trim => Some(WriteKind::Zeroes),
        Action::Write(data) => Some(WriteKind::Data(Payload::new(worker.env.checksum_kind(), data.clone()))),
    };
    let (intent, kind) =
        if content.is_some() { (IoIntent::Write, RequestKind::Write) } else { (IoIntent::Read, RequestKind::Read) };
    authorization.check_io(&io, intent, now).ok()?;
    let extent = Extent { offset: io.offset, length: io.length };
    let request = worker.requests.add(PendingRequest {
        connection: connection_of(sdc),
        frame_request_id: id.0,
        sdc,
        volume: io.volume,
        pg: io.pg,
        extent,
        kind,
        admitted_at: MonotonicTime::now(),
        reserved_chunk: None,
        authorization: Some(authorization),
        recalled: false,
        written_bytes: 0,
        span: RequestSpan::default(),
    });
    let write = content.map(|kind| ClientWrite {
        request,
        epoch: io.epoch,
        client: ClientKey { sdc, volume: io.volume },
        operation: id,
        low_water,
        chunk: io.chunk,
        head: Head::default(),
        extent,
        kind,
        merge: extent != extent.whole_blocks(),
        creates_chunk: false,
        spare: false,
        fua: false,
        trace: None,
    });
    let (_, requests, mut cx) = worker.client_io();
    requests.submit(&mut cx, request, AdmittedRequest { io, write });
    worker.settle();
    Some(())
}
