//! Client (SDC) connections: handshake, sessions, requests and replies.

use bytes::Bytes;
use pflex_common::{clock::MonotonicTime, frames::Frame, map::ClusterMap};
use pflex_proto::{
    codec::Wire,
    data::{
        AllocationReply, AllocationRequest, ChangesRequest, Checksums, FlushReply, FlushRequest, HelloReply, IoHeader,
        OLDEST_PROTOCOL_VERSION, OpenSession, PROTOCOL_VERSION, Peer, ReadReply, ReadRequest, Refusal, RefusalCode,
        SessionOpened, WithToken, WriteKind, WriteReply, WriteRequest, common_version,
    },
    frame::{FrameKind, TraceBytes},
    geometry::BLOCK_SIZE,
    ids::{LogTime, OperationId, PgId, ProcessId, SdcId, Version, VolatilityId, VolumeId},
    token,
};

use super::{
    command::{Accepted, Report},
    connections::Party,
    effects::copied_if_small,
    gate::Admitted,
    pending::{Asks, Pending},
    spans::RequestSpan,
    worker::Worker,
};
use crate::{
    admission::{Authority, ConnectionId, Flaw, Heard, Intent, Refused, Source, Surroundings},
    payload::Payload,
    replication::{self, ClientFlush, ClientKey, ClientWrite, Event, Extent, Head, Outcome, RequestId},
    store,
};

impl Worker {
    /// Answers a `Hello` and registers the connection, or refuses it if the cluster, protocol version or peer is wrong.
    pub(super) fn on_accepted(&mut self, accepted: Accepted) {
        let Accepted { stream, hello, request_id, leftover } = accepted;
        let stream = match stream.join() {
            Ok(stream) => stream,
            Err(error) => return tracing::warn!(%error, "a connection was lost on its way to the data thread"),
        };
        let version = common_version(hello.oldest, hello.newest);
        let wrong = if hello.cluster != self.cluster {
            Some((RefusalCode::WrongCluster, format!("this device belongs to cluster {}", self.cluster)))
        } else if version.is_none() {
            let known = format!("{OLDEST_PROTOCOL_VERSION} to {PROTOCOL_VERSION}");
            Some((RefusalCode::WrongVersion, format!("this server speaks versions {known} of the data protocol")))
        } else if let Peer::Replication(member) | Peer::Lease(member) | Peer::Move(member) = hello.peer {
            self.welcome(member).err().map(|why| (RefusalCode::NotReady, why))
        } else {
            None
        };
        let party = match hello.peer {
            Peer::Sdc { sdc, process } => Party::Sdc { sdc, process },
            Peer::Replication(member) => Party::Replication(member),
            Peer::Lease(member) => Party::Lease(member),
            Peer::Move(_) => Party::MoveSource,
        };
        let version = version.unwrap_or(OLDEST_PROTOCOL_VERSION);
        if let Some((code, why)) = wrong {
            // Register under a dummy identity, so that nothing on this connection counts as coming from the claimed
            // peer.
            let nobody = Party::Sdc { sdc: SdcId(0), process: ProcessId::default() };
            let id = self.register((nobody, version), stream, leftover, None);
            self.refuse(id, request_id, code, why, None);
            return;
        }
        let id = self.register((party, version), stream, leftover, None);
        let reply = HelloReply { version, incarnation: self.own.incarnation };
        self.connections.push(id, FrameKind::HelloReply, request_id, &reply, Bytes::new());
    }

    pub(super) fn on_client_frame(&mut self, id: ConnectionId, sdc: SdcId, process: ProcessId, frame: Frame) {
        let request_id = frame.header.request_id;
        let outcome = match frame.header.kind {
            FrameKind::OpenSession => self.on_open(id, sdc, process, &frame),
            FrameKind::Read | FrameKind::ReadWithToken => self.on_read(id, &frame),
            FrameKind::Allocation | FrameKind::AllocationWithToken => self.on_allocation(id, &frame),
            FrameKind::Write | FrameKind::WriteWithToken => self.on_write(id, frame),
            FrameKind::Changes | FrameKind::ChangesWithToken => self.on_changes(id, &frame),
            FrameKind::Flush => self.on_flush(id, &frame),
            FrameKind::Zeros => self.on_zeros(id, &frame),
            FrameKind::Hello
            | FrameKind::HelloReply
            | FrameKind::SessionOpened
            | FrameKind::ReadReply
            | FrameKind::AllocationReply
            | FrameKind::WriteReply
            | FrameKind::FlushReply
            | FrameKind::ZerosReply
            | FrameKind::Refusal
            | FrameKind::Copy
            | FrameKind::Replication
            | FrameKind::Lease => {
                tracing::warn!(%sdc, kind = ?frame.header.kind, "a client sent a frame that is not a client's; closing");
                return self.close(id);
            }
        };
        if let Err(Refused { code, why, flaw }) = outcome {
            if let Some(flaw) = flaw {
                let address = self.connections.get(id).and_then(|connection| connection.address);
                self.accounts.bad_tokens.note(address.map(|address| Source { sdc, address }), flaw);
                self.counters.bad_tokens.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            }
            self.refuse(id, request_id, code, why, None);
        }
    }

    fn on_open(&mut self, id: ConnectionId, sdc: SdcId, process: ProcessId, frame: &Frame) -> Result<(), Refused> {
        let request: OpenSession = frame.message().map_err(malformed)?;
        let nonce: [u8; 16] = rand::random();
        let heard = Heard::of(&self.log_time, MonotonicTime::now());
        let now = Surroundings { map: &self.map, heard };
        let opened = self.sessions.open(id, (sdc, process), &request, &nonce, now).inspect_err(|refused| {
            let Refused { code, why, .. } = refused;
            tracing::debug!(%sdc, volume = %request.volume, ?code, why, "session refused");
            self.ask_for_keys(refused);
        })?;
        if let Some((sdc, volume)) = opened.retires {
            // S9: requests of older session generations must be ordered or discarded before this reply is sent.
            let older = self.pending.matching(|pending| (pending.sdc, pending.volume) == (sdc, volume));
            self.cancel(older);
            self.decide();
        }
        let reply = SessionOpened { session: opened.session, nonce, log_time: heard.map_or(LogTime(0), Heard::now) };
        self.connections.push(id, FrameKind::SessionOpened, frame.header.request_id, &reply, Bytes::new());
        Ok(())
    }

    /// Discards requests that are not ordered yet.
    pub(super) fn cancel(&mut self, requests: Vec<(RequestId, PgId)>) {
        for (request, pg) in requests {
            if self.gate.take_out(request) {
                self.answer(request, Outcome::Refused(replication::Refusal::Cancelled));
            } else {
                self.events.push_back((pg, Event::Cancel { request }));
            }
        }
    }

    fn on_read(&mut self, id: ConnectionId, frame: &Frame) -> Result<(), Refused> {
        let (ReadRequest { io }, token) = unsealed(frame)?;
        self.begin_read(id, frame, (&io, token), Asks::Read)
    }

    fn on_allocation(&mut self, id: ConnectionId, frame: &Frame) -> Result<(), Refused> {
        let (AllocationRequest { io }, token) = unsealed(frame)?;
        self.begin_read(id, frame, (&io, token), Asks::Allocation)
    }

    fn on_changes(&mut self, id: ConnectionId, frame: &Frame) -> Result<(), Refused> {
        let (ChangesRequest { io, since }, token) = unsealed(frame)?;
        self.begin_read(id, frame, (&io, token), Asks::Changes(since))
    }

    /// Checks that `since` is a frozen snapshot in the volume's tree; a volume can be compared only with those.
    fn may_compare(&self, io: &IoHeader, since: VolumeId) -> Result<(), Refused> {
        let fits =
            |map: &ClusterMap| map.volumes.get(&since).map(|base| base.layers.frozen && base.vtree == io.chunk.vtree);
        if fits(&self.map) == Some(false) || self.map.is_deleted(since) {
            return Err((RefusalCode::BadRequest, format!("volume {since} is no snapshot of the same tree")).into());
        }
        if fits(self.heads.map()) != Some(true) {
            return Err((RefusalCode::NotReady, format!("this server has not heard of snapshot {since} yet")).into());
        }
        Ok(())
    }

    fn begin_read(
        &mut self,
        id: ConnectionId,
        frame: &Frame,
        (io, token): (&IoHeader, Option<Vec<u8>>),
        asks: Asks,
    ) -> Result<(), Refused> {
        let brings = token.as_deref().map(|token| (token, OperationId(0)));
        let admitted = self.admit(id, io, Intent::Read, brings, frame)?;
        if let Asks::Changes(since) = asks {
            self.may_compare(io, since)?;
        }
        let request = self.pend(id, admitted, io, asks, frame).0;
        self.submit(request, Admitted { io: *io, write: None });
        Ok(())
    }

    fn on_write(&mut self, id: ConnectionId, frame: Frame) -> Result<(), Refused> {
        let (write, token): (WriteRequest, _) = unsealed(&frame)?;
        let io = write.io;
        let brings = token.as_deref().map(|token| (token, write.operation));
        let (sdc, authority) = self.admit(id, &io, Intent::Write, brings, &frame)?;
        let whole_blocks = io.offset.is_multiple_of(BLOCK_SIZE) && io.length.is_multiple_of(BLOCK_SIZE);
        let kind = match write.kind {
            WriteKind::Data => {
                if frame.payload.len() != io.length as usize {
                    return Err((RefusalCode::BadRequest, "the payload is not as long as the range".into()).into());
                }
                if !write.checksums.verify(io.offset, &frame.payload) {
                    return Err((RefusalCode::BadChecksum, "the data was damaged on the way".into()).into());
                }
                let data = copied_if_small(&frame.payload);
                let blocks = match write.checksums {
                    Checksums::Blocks(blocks) => blocks,
                    Checksums::Bytes(_) if whole_blocks => Payload::computed(data.clone()).checksums.to_vec(),
                    Checksums::Bytes(_) => Vec::new(),
                };
                replication::WriteKind::Data(Payload::verified(data, blocks))
            }
            WriteKind::Trim if !whole_blocks => {
                return Err((RefusalCode::BadRange, "a trim is of whole 4 KiB blocks".into()).into());
            }
            WriteKind::Trim | WriteKind::Zero if whole_blocks => replication::WriteKind::Zeroes,
            // Written as ordinary data, so that the space is allocated for later writes.
            WriteKind::ZeroNoHole if whole_blocks => {
                let zeros = Bytes::from(vec![0; io.length as usize]);
                let sums = store::zero_checksums((io.length / BLOCK_SIZE) as usize);
                replication::WriteKind::Data(Payload::verified(zeros, sums))
            }
            // Unaligned ranges share a block with other data, so they take the read-modify-write path (S15).
            WriteKind::Trim | WriteKind::Zero | WriteKind::ZeroNoHole => {
                replication::WriteKind::Data(Payload::verified(Bytes::from(vec![0; io.length as usize]), []))
            }
        };
        let needs_space = matches!(kind, replication::WriteKind::Data(_));
        let (request, trace) = self.pend(id, (sdc, authority), &io, Asks::Write, &frame);
        // The target layer and the space reservation are decided after the write has passed the snapshot gate.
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
            spare: false,
            fua: write.fua,
            trace,
        };
        self.submit(request, Admitted { io, write: Some(write) });
        Ok(())
    }

    /// Handles FLUSH. A `sync` pool replies at once, whatever the volatility id: its acknowledged writes are already
    /// durable (S14).
    fn on_flush(&mut self, id: ConnectionId, frame: &Frame) -> Result<(), Refused> {
        let request: FlushRequest = token::unsealed(&frame.body).map_err(malformed)?;
        let io = &request.io;
        let admitted = self.admit(id, io, Intent::Flush, None, frame)?;
        if self.map.pools.get(&io.pg.pool).is_none_or(|pool| pool.writeback) {
            let pended = self.pend(id, admitted, io, Asks::Flush, frame).0;
            let flush = ClientFlush { request: pended, epoch: io.epoch, volatility: request.volatility };
            self.ask(io.pg, pended, Event::Flush(flush));
            return Ok(());
        }
        let reply = FlushReply { volatility: request.volatility };
        self.connections.push(id, FrameKind::FlushReply, frame.header.request_id, &reply, Bytes::new());
        Ok(())
    }

    pub(super) fn admit(
        &mut self,
        id: ConnectionId,
        io: &IoHeader,
        intent: Intent,
        brings: Option<(&[u8], OperationId)>,
        frame: &Frame,
    ) -> Result<(SdcId, Authority), Refused> {
        let now = Surroundings { map: &self.map, heard: Heard::of(&self.log_time, MonotonicTime::now()) };
        let admitted = self.sessions.admit(id, io, intent, brings, |key| frame.opens(key), now);
        admitted.inspect_err(|refused| self.ask_for_keys(refused))
    }

    /// Asks the daemon to fetch the signing keys if a token names a key that is newer than those known here (S21).
    fn ask_for_keys(&self, refused: &Refused) {
        if refused.flaw == Some(Flaw::UnknownKey) {
            // If the queue is full, other requests have already reported this.
            drop(self.reports.try_send(Report::UnknownKey));
        }
    }

    /// Registers a pending request. Returns its id and the trace context to forward to the other replicas.
    fn pend(
        &mut self,
        connection: ConnectionId,
        (sdc, authority): (SdcId, Authority),
        io: &IoHeader,
        asks: Asks,
        frame: &Frame,
    ) -> (RequestId, Option<TraceBytes>) {
        let span = RequestSpan::of(frame);
        let request = self.pending.add(Pending {
            connection,
            frame_request: frame.header.request_id,
            sdc,
            volume: io.volume,
            pg: io.pg,
            extent: extent(io),
            asks,
            since: MonotonicTime::now(),
            creates: None,
            called_back: false,
            authority: Some(authority),
            span,
        });
        (request, span.passed_on())
    }

    pub(super) fn ask(&mut self, pg: PgId, request: RequestId, event: Event<Payload>) {
        if self.slots.contains_key(&pg) {
            self.events.push_back((pg, event));
        } else {
            let epoch = self.map.pgs.get(&pg).map(|config| config.epoch).unwrap_or_default();
            self.answer(request, Outcome::Refused(replication::Refusal::NotPrimary { epoch }));
        }
    }

    /// Refuses a pending request that has not reached a replication core.
    pub(super) fn turn_away(&mut self, request: RequestId, code: RefusalCode, why: String) {
        let Some(pending) = self.pending.remove(request) else { return };
        pending.span.end(self.own.device, &pending, || Some(why.clone()));
        self.refuse(pending.connection, pending.frame_request, code, why, None);
    }

    /// Sends the replication core's outcome for a request to the client.
    pub(super) fn answer(&mut self, request: RequestId, outcome: Outcome<Payload>) {
        let Some(pending) = self.pending.remove(request) else { return self.on_piece_read(request, outcome) };
        let (id, request_id) = (pending.connection, pending.frame_request);
        if let Some(chunk) = pending.creates.filter(|chunk| !self.pending.creates(pending.pg, *chunk)) {
            // An ordered write has consumed the reservation; that of a refused write would leak unless released here.
            self.store.release_reservation(pending.pg, chunk);
        }
        pending.span.end(self.own.device, &pending, || match &outcome {
            Outcome::Refused(refusal) => Some(refusal.to_string()),
            Outcome::Written { .. } | Outcome::Flushed { .. } | Outcome::Read { .. } => None,
        });
        match outcome {
            Outcome::Written { volatility, version } => {
                self.count(&pending);
                let reply = WriteReply { volatility, version };
                self.connections.push(id, FrameKind::WriteReply, request_id, &reply, Bytes::new());
            }
            Outcome::Flushed { volatility } => {
                self.connections.push(id, FrameKind::FlushReply, request_id, &FlushReply { volatility }, Bytes::new());
            }
            Outcome::Read { data } => {
                // S20: check the token again after the data was fetched.
                let in_force = pending.authority.as_ref().map(|authority| authority.is_in_force(self.surroundings()));
                if let Some(Err(Refused { code, why, .. })) = in_force {
                    return self.refuse(id, request_id, code, why, None);
                }
                self.count(&pending);
                if pending.asks != Asks::Read {
                    return self.answer_allocation(&pending, &data);
                }
                if is_zeros(&data) {
                    let hole = ReadReply { hole: true, checksums: Checksums::Bytes(0) };
                    return self.connections.push(id, FrameKind::ReadReply, request_id, &hole, Bytes::new());
                }
                let checksums = if data.checksums.is_empty() {
                    Checksums::Bytes(crc32c::crc32c(&data.data))
                } else {
                    Checksums::Blocks(data.checksums.to_vec())
                };
                let reply = ReadReply { hole: false, checksums };
                self.connections.push(id, FrameKind::ReadReply, request_id, &reply, data.data);
            }
            Outcome::Refused(replication::Refusal::Cancelled) if pending.called_back => {
                self.refuse(id, request_id, RefusalCode::NotReady, "the volume has begun a new layer".into(), None);
            }
            // L17: the client will never resend this operation, so the volume move need not record its id.
            Outcome::Refused(replication::Refusal::OldOperation) if pending.authority.is_none() => {
                let reply = WriteReply { volatility: VolatilityId::default(), version: Version::ZERO };
                self.connections.push(id, FrameKind::WriteReply, request_id, &reply, Bytes::new());
            }
            Outcome::Refused(refusal) => {
                let code = code(refusal);
                let config = matches!(code, RefusalCode::WrongEpoch | RefusalCode::NotPrimary).then_some(pending.pg);
                self.refuse(id, request_id, code, refusal.to_string(), config);
            }
        }
    }

    fn answer_allocation(&mut self, pending: &Pending, data: &Payload) {
        let (id, request_id) = (pending.connection, pending.frame_request);
        match AllocationReply::from_bytes(&data.data) {
            Ok(reply) => self.connections.push(id, FrameKind::AllocationReply, request_id, &reply, Bytes::new()),
            // This device encoded the payload itself. Fail rather than let the client mistake data for a hole.
            Err(error) => self.refuse(id, request_id, RefusalCode::Unreadable, error.to_string(), None),
        }
    }

    pub(super) fn refuse(
        &mut self,
        id: ConnectionId,
        request_id: u64,
        code: RefusalCode,
        why: String,
        config_of: Option<PgId>,
    ) {
        let config = config_of.and_then(|pg| self.newest_config(pg)).map(|config| config.as_ref().clone());
        self.connections.push(id, FrameKind::Refusal, request_id, &Refusal { code, config, why }, Bytes::new());
    }

    fn count(&mut self, pending: &Pending) {
        use std::sync::atomic::Ordering::Relaxed;
        let Some(authority) = &pending.authority else { return };
        let moves = matches!(pending.asks, Asks::Read | Asks::Write);
        let bytes = if moves { u64::from(pending.extent.length) } else { 0 };
        let counters = &self.counters;
        let (operations, moved, latency) = if pending.asks == Asks::Write {
            (&counters.writes, &counters.written_bytes, &counters.write_latency)
        } else {
            (&counters.reads, &counters.read_bytes, &counters.read_latency)
        };
        latency.record(MonotonicTime::now().since(pending.since));
        operations.fetch_add(1, Relaxed);
        moved.fetch_add(bytes, Relaxed);
        self.counters.completed.fetch_add(1, Relaxed);
        let token = authority.token().id;
        self.note_use(token, pending.asks == Asks::Write, bytes);
    }
}

/// Returns whether `data` is whole blocks of zeros, which need not be sent. The checksums rule out most data cheaply.
pub(super) fn is_zeros(data: &Payload) -> bool {
    let zero = store::zero_checksums(1)[0];
    !data.checksums.is_empty()
        && data.checksums.iter().all(|checksum| *checksum == zero)
        && data.data.iter().all(|byte| *byte == 0)
}

const fn extent(io: &IoHeader) -> Extent {
    Extent { offset: io.offset, length: io.length }
}

/// Decodes a request and, in per-io mode, the token that accompanies it.
fn unsealed<T: Wire>(frame: &Frame) -> Result<(T, Option<Vec<u8>>), Refused> {
    let brings_token = matches!(
        frame.header.kind,
        FrameKind::ReadWithToken
            | FrameKind::WriteWithToken
            | FrameKind::AllocationWithToken
            | FrameKind::ChangesWithToken
    );
    if !brings_token {
        return Ok((token::unsealed(&frame.body).map_err(malformed)?, None));
    }
    let WithToken { token, request } = token::unsealed(&frame.body).map_err(malformed)?;
    Ok((request, Some(token)))
}

pub(super) fn malformed(error: impl std::fmt::Display) -> Refused {
    (RefusalCode::BadRequest, error.to_string()).into()
}

const fn code(refusal: replication::Refusal) -> RefusalCode {
    use replication::Refusal as R;
    match refusal {
        R::NotPrimary { .. } => RefusalCode::NotPrimary,
        R::WrongEpoch { .. } => RefusalCode::WrongEpoch,
        R::Opening { .. } | R::NoLease { .. } | R::CopyFailed | R::Unrepaired => RefusalCode::NotReady,
        R::Busy | R::OperationsFull => RefusalCode::Busy,
        R::NoSpace { .. } => RefusalCode::NoSpace,
        R::OldOperation => RefusalCode::BadRequest,
        R::OutcomeUnknown { .. } => RefusalCode::OutcomeUnknown,
        R::Unreadable => RefusalCode::Unreadable,
        R::LostMemory { .. } => RefusalCode::LostMemory,
        R::Cancelled => RefusalCode::StaleGeneration,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_proto::ids::ChunkId;

    use super::*;
    use crate::worker::testing;

    #[test]
    fn a_write_that_is_refused_keeps_no_space() {
        let (device, meta) = testing::disk();
        let (config, _reports) = testing::config(device, &meta);
        let (_commands, commands) = tokio::sync::mpsc::channel(1);
        let mut worker = Worker::new(config, Arc::default(), commands);
        let (pg, chunk) = (PgId::default(), ChunkId::default());
        let requests = [(); 2].map(|()| {
            assert!(worker.store.reserve(pg, chunk, 0));
            worker.pending.add(Pending {
                connection: ConnectionId(1),
                frame_request: 1,
                sdc: SdcId(1),
                volume: VolumeId(1),
                pg,
                extent: Extent::CHUNK,
                asks: Asks::Write,
                creates: Some(chunk),
                since: MonotonicTime::now(),
                authority: Some(crate::admission::test_authority()),
                called_back: false,
                span: RequestSpan::default(),
            })
        });
        for (request, left) in requests.into_iter().zip([1, 0]) {
            worker.answer(request, Outcome::Refused(replication::Refusal::Cancelled));
            assert_eq!(worker.store.stats().units_reserved, left);
        }
    }
}
