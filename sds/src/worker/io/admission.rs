//! Client (SDC) connections: opens sessions, decodes and admits requests, and passes them to
//! [`super::requests`].

use std::sync::atomic::Ordering::{Relaxed, Release};

use bytes::Bytes;
use pflex_checksum::ChecksumKind;
use pflex_common::{clock::MonotonicTime, frame_io::Frame, map::ClusterMap};
use pflex_proto::{
    auth::io_token,
    codec::Wire,
    data::{
        AllocationReply, AllocationRequest, CandidatesRequest, ChangesRequest, Checksums, FlushReply, FlushRequest,
        IoHeader, MAX_SMALL_WRITE_BYTES, OpenSession, ReadRequest, RefusalCode, SessionOpened, WithToken, WriteKind,
        WriteRequest, ZerosRequest,
    },
    frame::{FrameKind, TraceBytes},
    ids::{ClusterId, LogTime, Member, OperationId, ProcessId, SdcId, VolumeId},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use super::{
    candidate_query::find_candidates,
    gate::AdmittedRequest,
    heads::HeadLayers,
    pending_requests::{PendingRequest, RequestKind},
    replica_reads::ReplicaRead,
    requests::{RequestContext, Requests},
    trace_spans::RequestSpan,
    zero_chunk_query::find_zeros,
};
use crate::{
    checksummed_payload::Payload,
    io_authorization::{
        AdmissionError, Authorization, ConnectionId, IoIntent, LeaderTime, Sessions, Source, TokenFault,
    },
    replication::{self, ClientFlush, ClientKey, ClientWrite, Event, Extent, Head, RequestId},
    worker::{
        context::{commands::Report, env::Env},
        network::{connection_table::Connections, socket::copied_if_small},
    },
};

/// The reply to an `OpenSession` that retires older sessions. Their requests must be ordered or discarded before it is
/// sent (safety rule S9).
#[must_use]
pub(crate) struct DeferredOpen {
    connection: ConnectionId,
    request_id: u64,
    reply: SessionOpened,
}

impl DeferredOpen {
    pub(crate) fn send(self, connections: &mut Connections) {
        connections.push(self.connection, FrameKind::SessionOpened, self.request_id, &self.reply, Bytes::new());
    }
}

/// The sessions of this device's clients.
pub(crate) struct ClientIo {
    sessions: Sessions,
}

impl ClientIo {
    pub(crate) fn new(cluster: ClusterId, own: Member) -> Self {
        Self { sessions: Sessions::new(cluster, own) }
    }

    /// Installs the secrets that clients' IO tokens are verified with.
    pub(crate) fn set_secrets(&mut self, env: &Env, secrets: Vec<io_token::Secret>) {
        let newest = secrets.iter().map(|secret| secret.id().get()).max().unwrap_or(0);
        self.sessions.set_secrets(secrets);
        env.counters.newest_key.store(newest, Release);
    }

    pub(crate) const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Ends the sessions of a closed connection.
    pub(crate) fn on_closed(&mut self, id: ConnectionId) {
        self.sessions.close(id);
    }

    /// Drops the session state of deleted volumes.
    pub(crate) fn forget_volumes(&mut self, map: &ClusterMap) {
        self.sessions.forget_volumes(&|volume| map.is_deleted(volume));
    }

    /// Handles a client's frame. If a reply is returned, the caller must run the PG state machines and then send it.
    pub(crate) fn on_frame(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        (sdc, process): (SdcId, ProcessId),
        frame: Frame,
    ) -> Option<DeferredOpen> {
        let request_id = frame.header.request_id;
        let outcome = match frame.header.kind {
            FrameKind::OpenSession => match self.on_open(requests, cx, id, (sdc, process), &frame) {
                Ok(deferred) => return deferred,
                Err(refused) => Err(refused),
            },
            FrameKind::Read | FrameKind::ReadWithToken => self.on_read(requests, cx, id, &frame),
            FrameKind::Allocation | FrameKind::AllocationWithToken => self.on_allocation(requests, cx, id, &frame),
            FrameKind::Write | FrameKind::WriteWithToken => self.on_write(requests, cx, id, frame),
            FrameKind::Changes | FrameKind::ChangesWithToken => self.on_changes(requests, cx, id, &frame),
            FrameKind::Flush => self.on_flush(requests, cx, id, &frame),
            FrameKind::ReplicaRead | FrameKind::ReplicaReadWithToken => self.on_replica_read(requests, cx, id, &frame),
            FrameKind::Zeros => self.on_zeros(requests, cx, id, &frame),
            FrameKind::Candidates | FrameKind::CandidatesWithToken => self.on_candidates(requests, cx, id, &frame),
            FrameKind::Hello
            | FrameKind::HelloReply
            | FrameKind::SessionOpened
            | FrameKind::ReadReply
            | FrameKind::AllocationReply
            | FrameKind::WriteReply
            | FrameKind::FlushReply
            | FrameKind::ZerosReply
            | FrameKind::CandidatesReply
            | FrameKind::ReplicaReadReply
            | FrameKind::Refusal
            | FrameKind::Copy
            | FrameKind::Pause
            | FrameKind::Progress
            | FrameKind::Replication
            | FrameKind::Lease => {
                tracing::warn!(%sdc, kind = ?frame.header.kind, "closing a client connection: unexpected frame kind");
                if cx.connections.close(id).is_some() {
                    self.on_closed(id);
                }
                return None;
            }
        };
        if let Err(AdmissionError { code, why, fault }) = outcome {
            if let Some(fault) = fault {
                let address = cx.connections.get(id).and_then(|connection| connection.address);
                requests.token_usage().record_bad_token(address.map(|address| Source { sdc, address }), fault);
                cx.env.counters.bad_tokens.fetch_add(1, Relaxed);
            }
            cx.connections.refuse(id, request_id, code, why);
        }
        None
    }

    fn on_open(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        (sdc, process): (SdcId, ProcessId),
        frame: &Frame,
    ) -> Result<Option<DeferredOpen>, AdmissionError> {
        let request: OpenSession = frame.message().map_err(malformed)?;
        let nonce: [u8; 16] = rand::random();
        let now = cx.env.auth_context();
        let opened = self.sessions.open(id, (sdc, process), &request, &nonce, now).inspect_err(|refused| {
            let AdmissionError { code, why, .. } = refused;
            tracing::debug!(%sdc, volume = %request.volume, ?code, why, "refused to open an IO session for a client");
            request_keys(cx.env, refused);
        })?;
        let reply = SessionOpened {
            session: opened.session,
            nonce,
            log_time: now.leader_time.map_or(LogTime(0), LeaderTime::now),
        };
        let reply = DeferredOpen { connection: id, request_id: frame.header.request_id, reply };
        let Some((sdc, volume)) = opened.supersedes else {
            reply.send(cx.connections);
            return Ok(None);
        };
        let older = requests.pending().matching(|pending| (pending.sdc, pending.volume) == (sdc, volume));
        requests.cancel(cx, older);
        Ok(Some(reply))
    }

    fn on_read(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: &Frame,
    ) -> Result<(), AdmissionError> {
        let (ReadRequest { io }, token) = decode_request(frame)?;
        self.begin_read(requests, cx, id, frame, (&io, token), RequestKind::Read)
    }

    fn on_replica_read(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: &Frame,
    ) -> Result<(), AdmissionError> {
        let (ReadRequest { io }, token) = decode_request(frame)?;
        let attached_token = token.as_deref().map(|token| (token, OperationId(0)));
        let (_, authorization) = self.admit(cx.env, id, &io, IoIntent::Read, attached_token, frame)?;
        let token = authorization.token().id;
        let sealed = AllocationReply { written: [0; 4] };
        let read = ReplicaRead { connection: id, request_id: frame.header.request_id, io, authorization, sealed };
        requests.replica_reads.start(cx, read)?;
        requests.token_usage().record_use(cx.env, token, false, io.length.into());
        Ok(())
    }

    fn on_allocation(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: &Frame,
    ) -> Result<(), AdmissionError> {
        let (AllocationRequest { io }, token) = decode_request(frame)?;
        self.begin_read(requests, cx, id, frame, (&io, token), RequestKind::Allocation)
    }

    fn on_changes(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: &Frame,
    ) -> Result<(), AdmissionError> {
        let (ChangesRequest { io, since }, token) = decode_request(frame)?;
        self.begin_read(requests, cx, id, frame, (&io, token), RequestKind::Changes(since))
    }

    fn begin_read(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: &Frame,
        (io, token): (&IoHeader, Option<Vec<u8>>),
        kind: RequestKind,
    ) -> Result<(), AdmissionError> {
        let attached_token = token.as_deref().map(|token| (token, OperationId(0)));
        let admitted = self.admit(cx.env, id, io, IoIntent::Read, attached_token, frame)?;
        if let RequestKind::Changes(since) = kind {
            check_comparable(cx.env, cx.heads, io, since)?;
        }
        let request = register_request(requests, id, admitted, io, kind, frame).0;
        requests.submit(cx, request, AdmittedRequest { io: *io, write: None });
        Ok(())
    }

    fn on_write(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: Frame,
    ) -> Result<(), AdmissionError> {
        let (write, token): (WriteRequest, _) = decode_request(&frame)?;
        let io = write.io;
        let attached_token = token.as_deref().map(|token| (token, write.operation));
        let (sdc, authorization) = self.admit(cx.env, id, &io, IoIntent::Write, attached_token, &frame)?;
        let whole_blocks = io.offset.is_multiple_of(BLOCK_SIZE) && io.length.is_multiple_of(BLOCK_SIZE);
        let kind = match write.kind {
            WriteKind::Data | WriteKind::BulkData => {
                if frame.payload.len() != io.length as usize {
                    return Err((
                        RefusalCode::BadRequest,
                        "the write's payload length does not match its byte range".into(),
                    )
                        .into());
                }
                let data = copied_if_small(&frame.payload);
                let Some(payload) = verified(cx.env.checksum_kind(), io.offset, data, write.checksums) else {
                    let why = "checksum mismatch: the data was corrupted in transit";
                    return Err((RefusalCode::BadChecksum, why.into()).into());
                };
                replication::WriteKind::Data(payload)
            }
            WriteKind::Trim if !whole_blocks => {
                return Err((RefusalCode::BadRange, "a trim must cover whole 4 KiB blocks".into()).into());
            }
            WriteKind::Trim | WriteKind::Zero if whole_blocks => replication::WriteKind::Zeroes,
            // Zeros that must not leave a hole are written as data, so that their space stays allocated.
            WriteKind::ZeroNoHole if whole_blocks => {
                let zeros = Bytes::from(vec![0; io.length as usize]);
                let sums = vec![cx.env.checksum_kind().of_zeros(); (io.length / BLOCK_SIZE) as usize];
                replication::WriteKind::Data(Payload::verified(zeros, sums))
            }
            // Unaligned ranges share a block with other data, so they take the read-modify-write path (safety rule
            // S15).
            WriteKind::Trim | WriteKind::Zero | WriteKind::ZeroNoHole => {
                replication::WriteKind::Data(Payload::verified(Bytes::from(vec![0; io.length as usize]), []))
            }
        };
        let needs_space = matches!(kind, replication::WriteKind::Data(_));
        let (request, trace) = register_request(requests, id, (sdc, authorization), &io, RequestKind::Write, &frame);
        // The layer to write and the space reservation are decided later, once no snapshot holds the write back.
        let write = ClientWrite {
            request,
            epoch: io.epoch,
            client: ClientKey { sdc, volume: io.volume },
            operation: write.operation,
            low_water: write.low_water,
            chunk: io.chunk,
            head: Head::default(),
            extent: extent(&io),
            merge: needs_space && !whole_blocks,
            kind,
            creates_chunk: false,
            spare: io.length <= MAX_SMALL_WRITE_BYTES && write.kind != WriteKind::BulkData,
            fua: write.fua,
            trace,
        };
        requests.submit(cx, request, AdmittedRequest { io, write: Some(write) });
        Ok(())
    }

    /// Handles FLUSH. A `sync` pool replies at once, whatever the volatility id: its acknowledged writes are already
    /// durable (safety rule S14).
    fn on_flush(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: &Frame,
    ) -> Result<(), AdmissionError> {
        let request: FlushRequest = io_token::decode_unverified(&frame.body).map_err(malformed)?;
        let io = &request.io;
        let admitted = self.admit(cx.env, id, io, IoIntent::Flush, None, frame)?;
        if cx.env.map.pools.get(&io.pg.pool).is_none_or(|pool| pool.writeback) {
            let pending_id = register_request(requests, id, admitted, io, RequestKind::Flush, frame).0;
            let flush = ClientFlush { request: pending_id, epoch: io.epoch, volatility: request.volatility };
            requests.dispatch(cx, io.pg, pending_id, Event::Flush(flush));
            return Ok(());
        }
        let reply = FlushReply { volatility: request.volatility };
        cx.connections.push(id, FrameKind::FlushReply, frame.header.request_id, &reply, Bytes::new());
        Ok(())
    }

    fn on_zeros(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: &Frame,
    ) -> Result<(), AdmissionError> {
        let ZerosRequest { io, chunks } = io_token::decode_unverified(&frame.body).map_err(malformed)?;
        let (_, authorization) = self.admit(cx.env, id, &io, IoIntent::Write, None, frame)?;
        let reply = find_zeros(cx.env, cx.store, cx.pgs, cx.heads, &io, chunks, &authorization)?;
        cx.env.counters.reads.fetch_add(1, Relaxed);
        cx.env.counters.completed.fetch_add(1, Relaxed);
        requests.token_usage().record_use(cx.env, authorization.token().id, false, 0);
        cx.connections.push(id, FrameKind::ZerosReply, frame.header.request_id, &reply, Bytes::new());
        Ok(())
    }

    fn on_candidates(
        &mut self,
        requests: &mut Requests,
        cx: &mut RequestContext<'_>,
        id: ConnectionId,
        frame: &Frame,
    ) -> Result<(), AdmissionError> {
        let (request, token): (CandidatesRequest, _) = decode_request(frame)?;
        let attached_token = token.as_deref().map(|token| (token, OperationId(0)));
        let (_, authorization) = self.admit(cx.env, id, &request.io, IoIntent::Read, attached_token, frame)?;
        if let Some(since) = request.since {
            check_comparable(cx.env, cx.heads, &request.io, since)?;
        }
        let reply = find_candidates(cx.env, cx.store, cx.pgs, cx.heads, &request, &authorization)?;
        cx.env.counters.reads.fetch_add(1, Relaxed);
        cx.env.counters.completed.fetch_add(1, Relaxed);
        requests.token_usage().record_use(cx.env, authorization.token().id, false, 0);
        cx.connections.push(id, FrameKind::CandidatesReply, frame.header.request_id, &reply, Bytes::new());
        Ok(())
    }

    fn admit(
        &mut self,
        env: &Env,
        id: ConnectionId,
        io: &IoHeader,
        intent: IoIntent,
        attached_token: Option<(&[u8], OperationId)>,
        frame: &Frame,
    ) -> Result<(SdcId, Authorization), AdmissionError> {
        let now = env.auth_context();
        let admitted = self.sessions.admit(id, io, intent, attached_token, |key| frame.has_valid_mac(key), now);
        admitted.inspect_err(|refused| request_keys(env, refused))
    }
}

/// Checks that `since` is a frozen snapshot in the volume's tree; a volume can be compared only with those.
pub(crate) fn check_comparable(
    env: &Env,
    heads: &HeadLayers,
    io: &IoHeader,
    since: VolumeId,
) -> Result<(), AdmissionError> {
    let fits =
        |map: &ClusterMap| map.volumes.get(&since).map(|base| base.layers.frozen && base.vtree == io.chunk.vtree);
    if fits(&env.map) == Some(false) || env.map.is_deleted(since) {
        return Err((
            RefusalCode::BadRequest,
            format!(
                "cannot list changed blocks: volume {since} is not a snapshot in the same tree (of snapshots and \
                 clones) as this volume"
            ),
        )
            .into());
    }
    if fits(heads.map()) != Some(true) {
        return Err((RefusalCode::NotReady, format!("snapshot {since} is not in this server's cluster map yet")).into());
    }
    Ok(())
}

/// Asks the daemon to fetch the signing keys if an IO token names a key newer than those known here (safety rule S21).
fn request_keys(env: &Env, refused: &AdmissionError) {
    if refused.fault == Some(TokenFault::UnknownKey) {
        // If the queue is full, other requests have already reported the unknown signing key.
        drop(env.reports.try_send(Report::UnknownKey));
    }
}

/// Checks the data of a write. If it is whole blocks, they get checksums of `kind`, whatever the client has sent.
fn verified(kind: ChecksumKind, offset: u32, data: Bytes, checksums: Checksums) -> Option<Payload> {
    let is_aligned = offset.is_multiple_of(BLOCK_SIZE);
    match checksums {
        Checksums::Blocks(mut checksums) => {
            (is_aligned && kind.convert_blocks(&mut checksums, &data)).then_some(Payload { data, checksums })
        }
        Checksums::Bytes(_) => {
            let payload = if is_aligned { Payload::new(kind, data) } else { Payload::verified(data, []) };
            checksums.verify(offset, &payload.data).then_some(payload)
        }
    }
}

/// Registers a pending request. Returns its id and the trace context to forward to the other replicas.
fn register_request(
    requests: &mut Requests,
    connection: ConnectionId,
    (sdc, authorization): (SdcId, Authorization),
    io: &IoHeader,
    kind: RequestKind,
    frame: &Frame,
) -> (RequestId, Option<TraceBytes>) {
    let span = RequestSpan::from_frame(frame);
    let trace = span.context_to_forward();
    let request = requests.add(PendingRequest {
        connection,
        frame_request_id: frame.header.request_id,
        sdc,
        volume: io.volume,
        pg: io.pg,
        extent: extent(io),
        kind,
        admitted_at: MonotonicTime::now(),
        reserved_chunk: None,
        recalled: false,
        written_bytes: 0,
        authorization: Some(authorization),
        span,
    });
    (request, trace)
}

const fn extent(io: &IoHeader) -> Extent {
    Extent { offset: io.offset, length: io.length }
}

/// Decodes a client request and, if each IO carries its own token (per-io mode), that IO token.
fn decode_request<T: Wire>(frame: &Frame) -> Result<(T, Option<Vec<u8>>), AdmissionError> {
    let has_token = matches!(
        frame.header.kind,
        FrameKind::ReadWithToken
            | FrameKind::WriteWithToken
            | FrameKind::AllocationWithToken
            | FrameKind::ChangesWithToken
            | FrameKind::CandidatesWithToken
            | FrameKind::ReplicaReadWithToken
    );
    if !has_token {
        return Ok((io_token::decode_unverified(&frame.body).map_err(malformed)?, None));
    }
    let WithToken { token, request } = io_token::decode_unverified(&frame.body).map_err(malformed)?;
    Ok((request, Some(token)))
}

fn malformed(error: impl std::fmt::Display) -> AdmissionError {
    (RefusalCode::BadRequest, error.to_string()).into()
}
