//! Admitted requests, from their submission to a replication core until the reply: those of clients, and the writes of
//! incoming volume moves.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::atomic::Ordering::Relaxed,
};

use bytes::Bytes;
use pflex_checksum::ChecksumKind;
use pflex_common::{clock::MonotonicTime, display::size::format_size, map::ClusterMap};
use pflex_proto::{
    codec::Wire as _,
    data::{
        AllocationReply, Checksums, CopyRequest, FlushReply, IoHeader, ReadReply, Refusal, RefusalCode, WriteReply,
        XXH3_SINCE,
    },
    frame::FrameKind,
    ids::{ChunkId, LayerId, PgId, Revision, Version, VolatilityId, VolumeId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE},
};

use super::{
    gate::{AdmittedRequest, BarrierGate},
    heads::HeadLayers,
    pending_requests::{PendingRequest, PendingRequests, RequestKind},
    replica_reads::ReplicaReads,
    space::{PoolSpace, Verdict},
    stalled_pgs::StalledPgs,
    token_usage::TokenUsage,
};
use crate::{
    checksummed_payload::{Payload, is_zero_block},
    io_authorization::{AdmissionError, IoIntent},
    replication::{self, ClientRead, ClientWrite, Event, Extent, Head, Outcome, RequestId, WriteKind},
    store::{BlockRange, views::Reservations},
    worker::{
        context::env::Env, network::connection_table::Connections, pacing::resync_throttle::ResyncThrottle,
        pg::table::PgTable,
    },
};

/// What volume moves decide about writes.
pub(crate) trait MoveAdmission {
    /// Returns whether a client write may proceed; `false` if it is throttled to let a move catch up.
    fn admits_write(&mut self, io: &IoHeader) -> bool;

    /// Returns the layer that a move's copied blocks go to, or why they are refused.
    fn head_of_copy(&self, env: &Env, pgs: &PgTable, copy: &CopyRequest) -> Result<Head, (RefusalCode, &'static str)>;
}

/// The components that a client request uses on its way to its PG's state machine and back.
pub(crate) struct RequestContext<'a> {
    pub(crate) env: &'a Env,
    /// Knows how much spare space the pool withholds from client writes.
    pub(crate) resync: &'a ResyncThrottle,
    pub(crate) store: &'a mut Reservations,
    pub(crate) pgs: &'a mut PgTable,
    pub(crate) connections: &'a mut Connections,
    pub(crate) heads: &'a mut HeadLayers,
    /// Throttles the writes to a volume that is being moved.
    pub(crate) moves: &'a mut dyn MoveAdmission,
    /// Admits the writes of a coded pool.
    pub(crate) space: &'a mut PoolSpace,
}

/// The requests that were admitted and not yet answered, and the IO token usage of those that were.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pending: PendingRequests,
    gate: BarrierGate,
    token_usage: TokenUsage,
    pub(crate) stalled: StalledPgs,
    pub(crate) replica_reads: ReplicaReads,
    /// Injected bug for the simulator: writes that are not yet ordered are not recalled when a snapshot is taken.
    #[cfg(test)]
    pub(crate) skips_recall: bool,
}

impl Requests {
    pub(crate) const fn pending(&self) -> &PendingRequests {
        &self.pending
    }

    pub(crate) const fn gate(&self) -> &BarrierGate {
        &self.gate
    }

    pub(crate) const fn token_usage(&mut self) -> &mut TokenUsage {
        &mut self.token_usage
    }

    pub(crate) fn add(&mut self, request: PendingRequest) -> RequestId {
        self.pending.add(request)
    }

    /// Allocates an id for an internal operation, without registering a pending client request.
    pub(crate) const fn next_id(&mut self) -> RequestId {
        self.pending.next_id()
    }

    /// Removes a request that is about to be answered; `None` if the id is not that of a pending request.
    pub(crate) fn remove(&mut self, request: RequestId) -> Option<PendingRequest> {
        self.pending.remove(request)
    }

    /// Returns the newest cluster map revision for which all requests with revoked access have been answered.
    pub(crate) fn confirmed_revision(&mut self) -> Revision {
        self.pending.confirmed()
    }

    /// Removes all requests held for a snapshot or volume move. The caller passes each to [`Self::resubmit`].
    pub(crate) fn take_held(&mut self) -> BTreeMap<RequestId, AdmittedRequest> {
        self.gate.take_all()
    }

    /// Passes a pending request to its PG's state machine, or holds it during a snapshot or volume move.
    pub(crate) fn submit(&mut self, cx: &mut RequestContext<'_>, request: RequestId, admitted: AdmittedRequest) {
        let io = admitted.io;
        let writes = admitted.write.is_some();
        let Some(head) = cx.heads.head_for(&cx.env.map, &io, writes).filter(|_| !writes || cx.moves.admits_write(&io))
        else {
            return self.hold(cx, request, admitted);
        };
        // Replication identifies a chunk by its layer 0 id, whatever snapshot layer the request names (layer rule L8).
        let chunk = ChunkId { layer: LayerId(0), ..io.chunk };
        match admitted.write {
            Some(write) => {
                if let Some(write) = self.submit_write(cx, io.pg, ClientWrite { chunk, head, ..write }) {
                    self.hold(cx, request, AdmittedRequest { io, write: Some(write) });
                }
            }
            None => {
                let extent = Extent { offset: io.offset, length: io.length };
                let read = ClientRead { request, epoch: io.epoch, chunk, head, extent };
                self.dispatch(cx, io.pg, request, Event::Read(read));
            }
        }
    }

    fn hold(&mut self, cx: &mut RequestContext<'_>, request: RequestId, admitted: AdmittedRequest) {
        if !self.gate.hold(request, admitted) {
            self.reject(
                cx,
                request,
                RefusalCode::Busy,
                "too many requests are waiting for a snapshot, a volume move or space".into(),
            );
        } else if let Some(held) = self.pending.get(request) {
            // The gate has its own bound. Other volumes need the credit, and so does the move that it waits for.
            cx.connections.spend_credit(held.connection, held.frame_request_id);
        }
    }

    /// Reserves space for a write whose head layer is decided, and passes the write to its replication core. Returns
    /// the write if it must wait for space in a coded pool.
    #[must_use]
    pub(crate) fn submit_write(
        &mut self,
        cx: &mut RequestContext<'_>,
        pg: PgId,
        mut write: ClientWrite<Payload>,
    ) -> Option<ClientWrite<Payload>> {
        let request = write.request;
        let stack = write.chunk;
        let layer = write.head.layer;
        let serves = cx.pgs.get(&pg).is_some_and(|replica| replica.core.is_serving());
        let range = BlockRange::covering(write.extent.offset, write.extent.length).unwrap_or(BlockRange::WHOLE);
        let needs_space = serves && matches!(write.kind, WriteKind::Data(_));
        write.creates_chunk = needs_space && !cx.store.is_allocated(ChunkId { layer, ..stack }, range);
        if write.creates_chunk && cx.space.is_coded() {
            match cx.space.admit(cx.env, cx.store, (pg, self.pending.added_blocks(pg)), &write, range) {
                Verdict::Admit(added) => self.pending.set_added_blocks(request, added),
                Verdict::Wait => return Some(write),
                Verdict::Full(device) => {
                    self.refuse_for_core(cx, request, replication::PgRejection::NoSpace { device });
                    return None;
                }
            }
        }
        if needs_space && !self.pending.admit_write(request, pg, write.extent.length) {
            self.refuse_for_core(cx, request, replication::PgRejection::Busy);
            return None;
        }
        write.spare = write.spare && write.creates_chunk && cx.store.has_chunk_of(stack.vtree);
        // S4: reserve a local unit before the core orders the write. The core itself reserves on the other replicas
        // and, for blocks of layers above 0, on all replicas (layer rule L14).
        if write.creates_chunk && layer == LayerId(0) {
            if !cx.store.reserve(pg, stack, cx.resync.units_withheld_from_clients(cx.store, write.spare)) {
                let spare = format_size(cx.resync.device_spare_units(cx.store) as u64 * u64::from(CHUNK_SIZE));
                let why = format!(
                    "device {} has no space for another chunk; {spare} are kept spare for rebuilds",
                    cx.env.own.device
                );
                let code =
                    if cx.space.defers_refusal(cx.env.time(), pg) { RefusalCode::Busy } else { RefusalCode::NoSpace };
                self.reject(cx, request, code, why);
                return None;
            }
            self.pending.set_reserved_chunk(request, stack);
        }
        self.dispatch(cx, pg, request, Event::Write(write));
        None
    }

    /// Queues a request's event for its replication core, or refuses the request if the PG has no replica here.
    pub(crate) fn dispatch(
        &mut self,
        cx: &mut RequestContext<'_>,
        pg: PgId,
        request: RequestId,
        event: Event<Payload>,
    ) {
        if cx.pgs.contains(&pg) {
            cx.pgs.push(pg, event);
        } else {
            let epoch = cx.env.map.pgs.get(&pg).map(|config| config.epoch).unwrap_or_default();
            self.refuse_for_core(cx, request, replication::PgRejection::NotPrimary { epoch });
        }
    }

    /// Checks the IO token of a request that was held for a snapshot or volume move, and submits it again. Returns
    /// `false` if the request is no longer pending.
    pub(crate) fn resubmit(
        &mut self,
        cx: &mut RequestContext<'_>,
        request: RequestId,
        admitted: AdmittedRequest,
    ) -> bool {
        let intent = if admitted.write.is_some() { IoIntent::Write } else { IoIntent::Read };
        let Some(authorization) = self.pending.get(request).and_then(|pending| pending.authorization.as_ref()) else {
            return false;
        };
        match authorization.check_io(&admitted.io, intent, cx.env.auth_context()) {
            Ok(()) => self.submit(cx, request, admitted),
            Err(AdmissionError { code, why, .. }) => self.reject(cx, request, code, why),
        }
        true
    }

    /// Cancels the unordered writes of these volumes, because a snapshot or move has just closed their layer (layer
    /// rule L6). The clients resend them. Returns whether the caller must run the PG state machines.
    pub(crate) fn recall_writes(&mut self, pgs: &mut PgTable, volumes: &BTreeSet<VolumeId>) -> bool {
        #[cfg(test)]
        if self.skips_recall {
            return false;
        }
        if volumes.is_empty() {
            return false;
        }
        let writes =
            self.pending.matching(|pending| pending.kind == RequestKind::Write && volumes.contains(&pending.volume));
        for (request, pg) in writes.into_iter().filter(|(request, _)| !self.gate.holds(*request)) {
            self.pending.mark_recalled(request);
            pgs.push(pg, Event::Cancel { request });
        }
        true
    }

    /// Cancels these client requests, unless they already have a place in their PG's write order.
    pub(crate) fn cancel(&mut self, cx: &mut RequestContext<'_>, requests: Vec<(RequestId, PgId)>) {
        for (request, pg) in requests {
            if self.gate.remove(request) {
                self.refuse_for_core(cx, request, replication::PgRejection::Cancelled);
            } else {
                cx.pgs.push(pg, Event::Cancel { request });
            }
        }
    }

    /// Cancels writes that have no sequence number yet and whose IO token has expired (safety rule S20).
    pub(crate) fn cancel_expired(&mut self, cx: &mut RequestContext<'_>) {
        let now = cx.env.auth_context();
        let expired = |pending: &PendingRequest| {
            pending.kind == RequestKind::Write
                && pending.authorization.as_ref().is_some_and(|by| now.has_expired(by.token()))
        };
        let expired = self.pending.matching(expired);
        self.cancel(cx, expired);
    }

    /// Discards unordered requests whose IO tokens the new cluster map revokes (safety rule S20). The revocation is
    /// confirmed to the MDM once the ordered ones have been answered.
    pub(crate) fn revoke(&mut self, cx: &mut RequestContext<'_>, before: &ClusterMap) {
        let mut waiting = HashSet::new();
        let void = |id: &VolumeId| match (before.volumes.get(id), cx.env.map.volumes.get(id)) {
            (Some(old), Some(new)) => new.epoch > old.epoch,
            (Some(_), None) => true,
            (None, _) => false,
        };
        let changed: HashSet<VolumeId> =
            cx.env.map.volumes.changed_since(&before.volumes).into_iter().filter(void).collect();
        if !changed.is_empty() {
            let revoked = self.pending.matching(|request| changed.contains(&request.volume));
            waiting.extend(revoked.iter().map(|(request, _)| *request));
            self.cancel(cx, revoked);
        }
        self.pending.drain(cx.env.map.revision, waiting);
    }

    /// Refuses a client request that has not been passed to its PG's replication state machine.
    pub(crate) fn reject(&mut self, cx: &mut RequestContext<'_>, request: RequestId, code: RefusalCode, why: String) {
        let Some(pending) = self.pending.remove(request) else { return };
        pending.span.end(cx.env.own.device, &pending, || Some(why.clone()));
        cx.connections.refuse(pending.connection, pending.frame_request_id, code, why);
    }

    /// Refuses a request with an error of its PG's state machine, although it never reached that.
    fn refuse_for_core(&mut self, cx: &mut RequestContext<'_>, request: RequestId, refusal: replication::PgRejection) {
        if let Some(pending) = self.pending.remove(request) {
            self.reply(cx, &pending, Outcome::Refused(refusal));
        }
    }

    /// Sends the replication core's outcome to the client. The request has been removed from the table.
    pub(crate) fn reply(&mut self, cx: &mut RequestContext<'_>, pending: &PendingRequest, outcome: Outcome<Payload>) {
        let id = pending.connection;
        let request_id = pending.frame_request_id;
        if let Some(chunk) = pending.reserved_chunk.filter(|chunk| !self.pending.needs_reservation(pending.pg, *chunk))
        {
            // An ordered write has consumed the reservation; that of a refused write would leak unless released here.
            cx.store.release_reservation(pending.pg, chunk);
        }
        pending.span.end(cx.env.own.device, pending, || match &outcome {
            Outcome::Refused(refusal) => Some(refusal.to_string()),
            Outcome::Written { .. } | Outcome::Flushed { .. } | Outcome::Read { .. } => None,
        });
        match outcome {
            Outcome::Written { volatility, version } => {
                self.record_completion(cx.env, pending);
                let reply = WriteReply { volatility, version };
                cx.connections.push(id, FrameKind::WriteReply, request_id, &reply, Bytes::new());
            }
            Outcome::Flushed { volatility } => {
                cx.connections.push(id, FrameKind::FlushReply, request_id, &FlushReply { volatility }, Bytes::new());
            }
            Outcome::Read { data } => {
                // Check the IO token again: it may have expired or been revoked while the data was read (safety rule
                // S20).
                let in_force = pending
                    .authorization
                    .as_ref()
                    .map(|authorization| authorization.check_valid(cx.env.auth_context()));
                if let Some(Err(AdmissionError { code, why, .. })) = in_force {
                    return cx.connections.refuse(id, request_id, code, why);
                }
                self.record_completion(cx.env, pending);
                if pending.kind != RequestKind::Read {
                    return reply_allocation(cx.connections, pending, &data);
                }
                if is_zeros(&data) {
                    let hole = ReadReply { hole: true, checksums: Checksums::Bytes(0) };
                    return cx.connections.push(id, FrameKind::ReadReply, request_id, &hole, Bytes::new());
                }
                let checksums = if data.checksums.is_empty() {
                    Checksums::Bytes(crc32c::crc32c(&data.data))
                } else if cx.store.superblock().checksum == ChecksumKind::Xxh3
                    && cx.connections.get(id).is_some_and(|connection| connection.version < XXH3_SINCE)
                {
                    Checksums::Blocks(data.checksums).into_crc32c(&data.data)
                } else {
                    Checksums::Blocks(data.checksums)
                };
                let reply = ReadReply { hole: false, checksums };
                cx.connections.push(id, FrameKind::ReadReply, request_id, &reply, data.data);
            }
            Outcome::Refused(replication::PgRejection::Cancelled) if pending.recalled => {
                cx.connections.refuse(
                    id,
                    request_id,
                    RefusalCode::NotReady,
                    "the write was interrupted by a snapshot or a volume move and must be resent".into(),
                );
            }
            // L17: the client will never resend this operation, so the volume move need not record its id.
            Outcome::Refused(replication::PgRejection::OldOperation) if pending.authorization.is_none() => {
                let reply = WriteReply { volatility: VolatilityId::default(), version: Version::ZERO };
                cx.connections.push(id, FrameKind::WriteReply, request_id, &reply, Bytes::new());
            }
            Outcome::Refused(refusal) => {
                let code = refusal_code(refusal);
                let config = matches!(code, RefusalCode::WrongEpoch | RefusalCode::NotPrimary).then_some(pending.pg);
                let config = config.and_then(|pg| cx.pgs.newest_config(&cx.env.map, pg));
                let refusal =
                    Refusal { code, config: config.map(|config| config.as_ref().clone()), why: refusal.to_string() };
                cx.connections.push(id, FrameKind::Refusal, request_id, &refusal, Bytes::new());
            }
        }
    }

    fn record_completion(&mut self, env: &Env, pending: &PendingRequest) {
        let Some(authorization) = &pending.authorization else { return };
        let transfers_data = matches!(pending.kind, RequestKind::Read | RequestKind::Write);
        let bytes = if transfers_data { u64::from(pending.extent.length) } else { 0 };
        let counters = &env.counters;
        let (operations, moved, latency) = if pending.kind == RequestKind::Write {
            (&counters.writes, &counters.written_bytes, &counters.write_latency)
        } else {
            (&counters.reads, &counters.read_bytes, &counters.read_latency)
        };
        latency.record(MonotonicTime::now().since(pending.admitted_at));
        operations.fetch_add(1, Relaxed);
        moved.fetch_add(bytes, Relaxed);
        env.counters.completed.fetch_add(1, Relaxed);
        let token = authorization.token().id;
        self.token_usage.record_use(env, token, pending.kind == RequestKind::Write, bytes);
    }
}

fn reply_allocation(connections: &mut Connections, pending: &PendingRequest, data: &Payload) {
    let id = pending.connection;
    let request_id = pending.frame_request_id;
    match AllocationReply::from_bytes(&data.data) {
        Ok(reply) => connections.push(id, FrameKind::AllocationReply, request_id, &reply, Bytes::new()),
        // This device encoded the payload itself. Fail rather than let the client mistake data for a hole.
        Err(error) => connections.refuse(id, request_id, RefusalCode::Unreadable, error.to_string()),
    }
}

/// Returns whether `data` is whole blocks of zeros, which need not be sent.
pub(crate) fn is_zeros(data: &Payload) -> bool {
    !data.checksums.is_empty() && data.data.chunks(BLOCK_SIZE as usize).all(is_zero_block)
}

const fn refusal_code(refusal: replication::PgRejection) -> RefusalCode {
    use replication::PgRejection as R;
    match refusal {
        R::NotPrimary { .. } => RefusalCode::NotPrimary,
        R::WrongEpoch { .. } => RefusalCode::WrongEpoch,
        R::BelowMinInSync { .. } => RefusalCode::NotReady,
        R::Opening { .. } | R::NoLease { .. } | R::ReplicaFailed | R::Unrepaired => RefusalCode::NotReady,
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

    use pflex_proto::ids::{ChunkId, SdcId};

    use super::*;
    use crate::{
        io_authorization::ConnectionId,
        worker::{event_loop::Worker, io::trace_spans::RequestSpan, testing},
    };

    #[test]
    fn a_block_with_the_checksum_of_zeros_is_no_hole() {
        let zeros = vec![0; BLOCK_SIZE as usize];
        let is_hole = |last: &[u8]| is_zeros(&Payload::computed([&zeros, last].concat().into()));
        assert!(is_hole(&zeros) && !is_hole(&pflex_testing::blocks::with_checksum_of_zeros(1)));
    }

    #[test]
    fn a_refused_write_releases_its_reservation() {
        let (device, meta) = testing::disk();
        let (config, _reports) = testing::config(device, &meta);
        let (_commands, commands) = tokio::sync::mpsc::channel(1);
        let mut worker = Worker::new(config, Arc::default(), commands);
        let pg = PgId::default();
        let chunk = ChunkId::default();
        let requests = [(); 2].map(|()| {
            assert!(worker.store.reserve(pg, chunk, 0));
            worker.requests.add(PendingRequest {
                connection: ConnectionId(1),
                frame_request_id: 1,
                sdc: SdcId(1),
                volume: VolumeId(1),
                pg,
                extent: Extent::CHUNK,
                kind: RequestKind::Write,
                reserved_chunk: Some(chunk),
                admitted_at: MonotonicTime::now(),
                authorization: Some(crate::io_authorization::test_authorization()),
                recalled: false,
                written_bytes: 0,
                span: RequestSpan::default(),
            })
        });
        for (request, left) in requests.into_iter().zip([1, 0]) {
            worker.execute(
                pg,
                replication::Effect::Reply { request, outcome: Outcome::Refused(replication::PgRejection::Cancelled) },
            );
            assert_eq!(worker.store.stats().units_reserved, left);
        }
    }
}
