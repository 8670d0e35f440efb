//! The protocol state machine of one connection to a device: turns requests into frames and frames into outcomes. It
//! does no I/O, and time is an argument.
//!
//! Each volume in use has a session. A new session always has a higher generation than all earlier ones, so opening it
//! fences requests sent earlier on any connection (safety rule S9). A newer token renews the session under the same
//! generation. Requests use the old session meanwhile, and wait only if its token allows less or may have expired.
//! Frames are sent in sequence number order. If the device cannot accept the newer token yet (it has no time stamp from
//! the MDM leader that issued it), the existing session stays in use until the device reports that its token has
//! expired.

mod session;
mod timeouts;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pflex_common::fast_map::FastMap;
use pflex_common::socket_io::Output;
use pflex_common::telemetry::trace::Context;
use pflex_proto::auth::io_token::SessionKey;
use pflex_proto::codec::Wire;
use pflex_proto::data::{
    AllocationReply, AllocationRequest, BULK_DATA_SINCE, CANDIDATES_SINCE, CHANGES_SINCE, CandidatesRequest,
    ChangesRequest, FlushReply, FlushRequest, IoHeader, OpenSession, Pause, REPLICA_READS_SINCE, ReadReply,
    ReadRequest, Refusal, RefusalCode, SessionOpened, WithToken, WriteKind, WriteReply, WriteRequest, XXH3_SINCE,
    ZEROS_SINCE, ZerosReply, ZerosRequest,
};
use pflex_proto::frame::{
    FrameError, FrameHeader, FrameKind, HEADER_SIZE, TRACES_SINCE, TraceBytes, encode_frame, encode_traced_frame,
};
use pflex_proto::ids::{DeviceId, Generation, SessionId, VolumeId};
use tokio::time::Instant;
use tracing::debug;

use self::session::{ActiveSession, PendingOpen, Session};
use super::{AttemptError, CandidateQuery, DeviceReply, Operation, Submission, window::Window};
use crate::engine::{Generations, VolumeAuth, pg_routing_table::Routes};

/// Delay before offering a device a renewed IO token again after a temporary refusal. Devices reach a new MDM leader
/// within a few seconds, and the old token is valid for another 45 s.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(500);

/// An IO request that was sent to a device and awaits its reply.
#[derive(Debug)]
struct SentRequest {
    submission: Submission,
    session: SessionId,
    at: Instant,
}

/// Why the client must close its connection to a device.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionFault {
    /// A frame received from the device is corrupt.
    #[error("corrupt frame: {0}")]
    Frame(#[from] FrameError),
    /// A frame that an SDS never sends to a client.
    #[error("unexpected {0:?} frame")]
    Unexpected(FrameKind),
    /// The device did not open an IO session in time.
    #[error("the device did not open an IO session in time")]
    OpenTimeout,
}

/// The IO sessions and outstanding requests of one connection to a device.
#[derive(Debug)]
pub(super) struct LinkState {
    device: DeviceId,
    /// Whether the data protocol version negotiated with the device supports trace contexts.
    supports_traces: bool,
    /// Whether the data protocol version negotiated with the device supports queries for all-zero chunks.
    supports_zeros: bool,
    /// Whether the data protocol version negotiated with the device supports changed-block queries.
    supports_changes: bool,
    /// Whether the data protocol version negotiated with the device supports ranged queries.
    supports_candidates: bool,
    supports_replica_reads: bool,
    supports_bulk_data: bool,
    supports_xxh3: bool,
    generations: Arc<Generations>,
    request_timeout: Duration,
    next_request_id: u64,
    sent: FastMap<u64, SentRequest>,
    sessions: FastMap<VolumeId, Session>,
    window: Window,
    progress: timeouts::Progress,
    scratch: Vec<u8>,
    /// Encoded frames that have not been written to the socket yet.
    pub(super) output: Output,
}

impl LinkState {
    /// Creates the state of a new connection to a device that negotiated data protocol `version`.
    pub(super) fn new(
        device: DeviceId,
        version: u16,
        generations: Arc<Generations>,
        request_timeout: Duration,
    ) -> Self {
        Self {
            device,
            supports_traces: version >= TRACES_SINCE,
            supports_zeros: version >= ZEROS_SINCE,
            supports_changes: version >= CHANGES_SINCE,
            supports_candidates: version >= CANDIDATES_SINCE,
            supports_replica_reads: version >= REPLICA_READS_SINCE,
            supports_bulk_data: version >= BULK_DATA_SINCE,
            supports_xxh3: version >= XXH3_SINCE,
            generations,
            request_timeout,
            next_request_id: 1,
            sent: FastMap::default(),
            sessions: FastMap::default(),
            window: Window::default(),
            progress: timeouts::Progress::default(),
            scratch: Vec::with_capacity(512),
            output: Output::default(),
        }
    }

    /// Whether neither an IO request nor an `OpenSession` is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty() && self.sessions.values().all(|session| session.opening.is_none())
    }

    /// Whether a request waits for flow control.
    pub(super) fn has_queued(&self) -> bool {
        self.window.has_waiting()
    }

    /// Starts a request, or queues it for [`Self::start_queued`].
    pub(super) fn submit(&mut self, submission: Submission, now: Instant) {
        if let Some(submission) = self.window.admit(submission, now) {
            self.start(submission, now);
        }
    }

    /// Starts the queued requests that now fit the window. Any other call may have made room.
    pub(super) fn start_queued(&mut self, now: Instant) {
        while let Some(submission) = self.window.release(now) {
            self.start(submission, now);
        }
    }

    /// Sends a request, or queues it until its volume's session has been opened or renewed.
    fn start(&mut self, submission: Submission, now: Instant) {
        let volume = submission.request.auth.volume();
        let wants_fence = matches!(submission.request.operation, Operation::Fence);
        let newest = submission.request.auth.version();
        let session = self.sessions.entry(volume).or_default();
        if !wants_fence && session.opening.is_none() && session.is_ready(newest, now) {
            return self.send(submission, now);
        }
        let auth = Arc::clone(&submission.request.auth);
        let proceeds = !wants_fence && !submission.outcome.is_closed() && session.serves_during_renewal(&auth, now);
        match (&session.opening, &session.opened) {
            (Some(opening), _) if wants_fence && opening.renews => {
                session.waiting.push(submission);
                self.open(&auth, None, now);
            }
            (Some(_), _) if proceeds => self.send(submission, now),
            (Some(_), _) => session.waiting.push(submission),
            (None, Some(opened)) => {
                // The device closes a renewed session at the first request in its successor. If that gets none, only a
                // new generation closes both.
                let is_used = proceeds || opened.sequence > 0;
                let renews = (!wants_fence && is_used).then_some((opened.id, opened.generation));
                if proceeds {
                    self.send(submission, now);
                } else {
                    session.waiting.push(submission);
                }
                self.open(&auth, renews, now);
            }
            (None, None) => {
                session.waiting.push(submission);
                self.open(&auth, None, now);
                self.drop_unmapped_sessions();
            }
        }
    }

    /// Bounds the sessions of a long-lived connection: a replication uses new volumes every few seconds.
    fn drop_unmapped_sessions(&mut self) {
        self.sessions.retain(|volume, session| {
            session.auth.strong_count() > 0
                || session.opening.is_some()
                || self.sent.values().any(|sent| sent.submission.request.auth.volume() == *volume)
        });
    }

    /// Sends the frame that opens a volume's IO session at the device, or renews its IO token.
    fn open(&mut self, auth: &Arc<VolumeAuth>, renews: Option<(SessionId, Generation)>, now: Instant) {
        let volume = auth.volume();
        let session = self.sessions.get_mut(&volume).expect("the caller created the session");
        let Some(token) = auth.token() else {
            return self.abandon(volume, &AttemptError::NoToken);
        };
        session.auth = Arc::downgrade(auth);
        let request_id = self.next_request_id;
        self.next_request_id += 1;
        let generation = renews.map_or_else(|| self.generations.next(), |(_, generation)| generation);
        let message =
            OpenSession { volume, generation, token: token.signed.clone(), renews: renews.map(|(session, _)| session) };
        session.opening = Some(PendingOpen { request_id, at: now, generation, renews: renews.is_some(), token });
        self.scratch.clear();
        encode_frame(FrameKind::OpenSession, request_id, &message, 0, &mut self.scratch);
        self.output.put(&self.scratch);
    }

    /// Drops a volume's IO session and fails its queued requests with `error`. The next request opens a new session.
    fn abandon(&mut self, volume: VolumeId, error: &AttemptError) {
        if let Some(session) = self.sessions.remove(&volume) {
            session.waiting.into_iter().for_each(|submission| submission.complete(Err(error.clone())));
        }
    }

    /// Handles a refused `OpenSession`. After a temporary refusal of a renewal, queued requests are sent in the old
    /// session; otherwise they fail.
    fn opening_refused(&mut self, volume: VolumeId, refusal: Refusal, now: Instant) {
        let session = self.sessions.get_mut(&volume).expect("the caller found the session");
        let renews = session.opening.as_ref().is_some_and(|opening| opening.renews);
        let can_wait = matches!(refusal.code, RefusalCode::NotReady | RefusalCode::Busy);
        if !renews || !can_wait || session.opened.is_none() {
            return self.abandon(volume, &AttemptError::Refused(refusal));
        }
        debug!(%volume, why = refusal.why, "the device does not accept the renewed IO token yet");
        session.opening = None;
        session.renew_after = Some(now + RENEWAL_RETRY_DELAY);
        for submission in std::mem::take(&mut session.waiting) {
            self.send(submission, now);
        }
    }

    /// Sends an IO request to the device in the open IO session of the request's volume.
    fn send(&mut self, submission: Submission, now: Instant) {
        // The caller was cancelled. Its write must not be sent: the request that fences the abandoned write may be
        // queued right behind.
        if submission.outcome.is_closed() {
            return;
        }
        let request = &submission.request;
        let volume = request.auth.volume();
        let opened = self.sessions.get_mut(&volume).and_then(|session| session.opened.as_mut());
        let opened = opened.expect("the caller checked that the session is open");
        opened.sequence += 1;
        let part = request.part;
        let session = opened.id;
        let io = IoHeader {
            session,
            session_sequence: opened.sequence,
            volume,
            pg: part.pg,
            epoch: request.epoch,
            chunk: part.chunk,
            offset: part.offset,
            length: part.length,
        };
        let request_id = self.next_request_id;
        self.next_request_id += 1;
        self.scratch.clear();
        let key = &opened.key;
        let operation_token = &request.operation_token;
        let trace = submission.trace.filter(|_| self.supports_traces).map(Context::to_bytes);
        let from = (request_id, trace);
        match &request.operation {
            Operation::Read => {
                let kinds = (FrameKind::Read, FrameKind::ReadWithToken);
                encode_with_mac(&mut self.scratch, kinds, from, 0, key, ReadRequest { io }, operation_token);
                self.output.put(&self.scratch);
            }
            Operation::ReplicaRead if !self.supports_replica_reads => {
                let why = "the server runs a release that cannot read one replica; upgrade it".to_owned();
                let refusal = Refusal { code: RefusalCode::BadRequest, config: None, why };
                return submission.complete(Err(AttemptError::Refused(refusal)));
            }
            Operation::ReplicaRead => {
                let kinds = (FrameKind::ReplicaRead, FrameKind::ReplicaReadWithToken);
                encode_with_mac(&mut self.scratch, kinds, from, 0, key, ReadRequest { io }, operation_token);
                self.output.put(&self.scratch);
            }
            Operation::Allocation => {
                let kinds = (FrameKind::Allocation, FrameKind::AllocationWithToken);
                encode_with_mac(&mut self.scratch, kinds, from, 0, key, AllocationRequest { io }, operation_token);
                self.output.put(&self.scratch);
            }
            Operation::Changes(_) if !self.supports_changes => {
                let why = "the server runs a release without snapshots; upgrade it".to_owned();
                let refusal = Refusal { code: RefusalCode::BadRequest, config: None, why };
                return submission.complete(Err(AttemptError::Refused(refusal)));
            }
            Operation::Changes(since) => {
                let kinds = (FrameKind::Changes, FrameKind::ChangesWithToken);
                encode_with_mac(
                    &mut self.scratch,
                    kinds,
                    from,
                    0,
                    key,
                    ChangesRequest { io, since: *since },
                    operation_token,
                );
                self.output.put(&self.scratch);
            }
            Operation::Candidates(_) if !self.supports_candidates => {
                return submission.complete(Ok(DeviceReply::Candidates(Box::default())));
            }
            &Operation::Candidates(CandidateQuery { end, since, limit }) => {
                let kinds = (FrameKind::Candidates, FrameKind::CandidatesWithToken);
                let message = CandidatesRequest { io, end, since, limit };
                encode_with_mac(&mut self.scratch, kinds, from, 0, key, message, operation_token);
                self.output.put(&self.scratch);
            }
            Operation::Write(write) => {
                let message = WriteRequest {
                    io,
                    operation: write.operation,
                    low_water: write.low_water,
                    kind: if write.kind == WriteKind::BulkData && !self.supports_bulk_data {
                        WriteKind::Data
                    } else {
                        write.kind
                    },
                    fua: write.fua,
                    checksums: if self.supports_xxh3 {
                        write.checksums.clone()
                    } else {
                        write.checksums.clone().into_crc32c(&write.data)
                    },
                };
                let kinds = (FrameKind::Write, FrameKind::WriteWithToken);
                encode_with_mac(&mut self.scratch, kinds, from, write.data.len() as u32, key, message, operation_token);
                self.output.put(&self.scratch);
                self.output.put_bytes(write.data.clone());
            }
            Operation::Flush(volatility) => {
                let message = FlushRequest { io, volatility: *volatility };
                let seal = |header: &_, out: &mut Vec<u8>| key.append_with_mac(header, &message, out);
                encode_traced_frame(FrameKind::Flush, request_id, trace, 0, &mut self.scratch, seal);
                self.output.put(&self.scratch);
            }
            Operation::Zeros(_) if !self.supports_zeros => {
                return submission.complete(Ok(DeviceReply::Zeros(ZerosReply::default())));
            }
            Operation::Zeros(chunks) => {
                let message = ZerosRequest { io, chunks: *chunks };
                let seal = |header: &_, out: &mut Vec<u8>| key.append_with_mac(header, &message, out);
                encode_traced_frame(FrameKind::Zeros, request_id, trace, 0, &mut self.scratch, seal);
                self.output.put(&self.scratch);
            }
            Operation::Fence => return submission.complete(Ok(DeviceReply::Done)),
        }
        self.sent.insert(request_id, SentRequest { submission, session, at: now });
    }

    /// Processes all complete frames in `input`. Returns how many bytes `input` must hold for the next call to
    /// progress.
    ///
    /// # Errors
    /// If a frame is corrupt or unexpected; the connection must then be closed.
    pub(super) fn receive(&mut self, input: &mut BytesMut, now: Instant) -> Result<usize, ConnectionFault> {
        loop {
            let Some(header) = input.first_chunk::<HEADER_SIZE>() else { return Ok(HEADER_SIZE) };
            let header = FrameHeader::parse(header)?;
            let frame_len = HEADER_SIZE + header.rest_len();
            if input.len() < frame_len {
                return Ok(frame_len);
            }
            let frame = input.split_to(frame_len).freeze();
            let payload_at = HEADER_SIZE + header.body_len as usize;
            self.handle_frame(&header, &frame[HEADER_SIZE..payload_at], frame.slice(payload_at..), now)?;
        }
    }

    fn handle_frame(
        &mut self,
        header: &FrameHeader,
        body: &[u8],
        payload: Bytes,
        now: Instant,
    ) -> Result<(), ConnectionFault> {
        let outcome = match header.kind {
            FrameKind::SessionOpened => {
                self.session_opened(header.request_id, &header.decode(body)?, now);
                return Ok(());
            }
            FrameKind::Pause => {
                let Pause { milliseconds } = header.decode(body)?;
                self.window.pause_background(now + Duration::from_millis(milliseconds.into()));
                return Ok(());
            }
            FrameKind::Refusal => {
                let refusal: Refusal = header.decode(body)?;
                if let Some(volume) = self.opening_of(header.request_id) {
                    self.opening_refused(volume, refusal, now);
                    return Ok(());
                }
                Err(AttemptError::Refused(refusal))
            }
            FrameKind::ReadReply => {
                let ReadReply { hole, checksums } = header.decode(body)?;
                Ok(DeviceReply::Read((!hole).then_some((checksums, payload))))
            }
            FrameKind::ReplicaReadReply => Ok(DeviceReply::ReplicaRead(header.decode(body)?, payload)),
            FrameKind::AllocationReply => Ok(DeviceReply::Allocation(header.decode::<AllocationReply>(body)?)),
            FrameKind::ZerosReply => Ok(DeviceReply::Zeros(header.decode::<ZerosReply>(body)?)),
            FrameKind::CandidatesReply => Ok(DeviceReply::Candidates(Box::new(header.decode(body)?))),
            FrameKind::WriteReply => Ok(DeviceReply::Written(header.decode::<WriteReply>(body)?.volatility)),
            FrameKind::FlushReply => Ok(DeviceReply::Flushed(header.decode::<FlushReply>(body)?.volatility)),
            FrameKind::Hello
            | FrameKind::HelloReply
            | FrameKind::OpenSession
            | FrameKind::Read
            | FrameKind::Write
            | FrameKind::Flush
            | FrameKind::Allocation
            | FrameKind::ReadWithToken
            | FrameKind::WriteWithToken
            | FrameKind::AllocationWithToken
            | FrameKind::Zeros
            | FrameKind::Changes
            | FrameKind::ChangesWithToken
            | FrameKind::Candidates
            | FrameKind::CandidatesWithToken
            | FrameKind::ReplicaRead
            | FrameKind::ReplicaReadWithToken
            | FrameKind::Copy
            | FrameKind::Progress
            | FrameKind::Replication
            | FrameKind::Lease => return Err(ConnectionFault::Unexpected(header.kind)),
        };
        // A late reply to a request that was already given up is ignored: the retry gets its own reply.
        if let Some(SentRequest { submission, session, .. }) = self.sent.remove(&header.request_id) {
            if let Err(AttemptError::Refused(refusal)) = &outcome {
                self.after_refusal(submission.request.auth.volume(), session, refusal.code);
            }
            let fits = match (&submission.request.operation, &outcome) {
                (_, Err(_))
                | (Operation::Read, Ok(DeviceReply::Read(_)))
                | (Operation::ReplicaRead, Ok(DeviceReply::ReplicaRead(..)))
                | (Operation::Allocation | Operation::Changes(_), Ok(DeviceReply::Allocation(_)))
                | (Operation::Zeros(_), Ok(DeviceReply::Zeros(_)))
                | (Operation::Candidates(_), Ok(DeviceReply::Candidates(_)))
                | (Operation::Write(_), Ok(DeviceReply::Written(_)))
                | (Operation::Flush(_), Ok(DeviceReply::Flushed(_))) => true,
                (_, Ok(_)) => false,
            };
            submission.complete(if fits { outcome } else { Err(AttemptError::BadReply("wrong message type")) });
        } else {
            self.progress.on_late_reply(header.request_id, now);
        }
        Ok(())
    }

    /// Marks the IO session as closed if the device's refusal invalidates it, unless it was already replaced. The next
    /// request opens a new one.
    fn after_refusal(&mut self, volume: VolumeId, refused: SessionId, code: RefusalCode) {
        let invalidates_session = matches!(
            code,
            RefusalCode::NoSession
                | RefusalCode::NotAuthentic
                | RefusalCode::TokenExpired
                | RefusalCode::StaleGeneration
        );
        let Some(session) = self.sessions.get_mut(&volume) else { return };
        let Some(opened) = session.opened.as_mut().filter(|opened| opened.id == refused) else { return };
        opened.was_insufficient |= code == RefusalCode::NotAllowed;
        if invalidates_session {
            session.opened = None;
        }
    }

    fn opening_of(&self, request_id: u64) -> Option<VolumeId> {
        let is_opening =
            |session: &Session| session.opening.as_ref().is_some_and(|opening| opening.request_id == request_id);
        self.sessions.iter().find(|(_, session)| is_opening(session)).map(|(volume, _)| *volume)
    }

    fn session_opened(&mut self, request_id: u64, message: &SessionOpened, now: Instant) {
        // Ignore the reply to an abandoned `OpenSession`; the IO session that it opened stays unused.
        let Some(volume) = self.opening_of(request_id) else { return };
        let session = self.sessions.get_mut(&volume).expect("`opening_of` found this session");
        let opening = session.opening.take().expect("`opening_of` found this pending open");
        let sequence =
            session.opened.as_ref().filter(|opened| opened.id == message.session).map_or(0, |opened| opened.sequence);
        session.opened = Some(ActiveSession {
            id: message.session,
            generation: opening.generation,
            key: opening.token.key.session_key(&message.nonce, &opening.generation, self.device),
            sequence,
            token: opening.token,
            was_insufficient: false,
        });
        session.renew_after = None;
        let waiting = std::mem::take(&mut session.waiting);
        if !opening.renews {
            // On opening the new session, the device has ordered or discarded every earlier request. It may never
            // answer the discarded ones, so have them all retried.
            self.retire(volume);
        }
        for submission in waiting {
            self.send(submission, now);
        }
    }

    /// Fails all of a volume's sent requests with an unknown outcome. Callers retry them with the same operation id.
    fn retire(&mut self, volume: VolumeId) {
        let retired = self.sent.extract_if(|_, sent| sent.submission.request.auth.volume() == volume);
        for (_, SentRequest { submission, .. }) in retired {
            submission.complete(Err(AttemptError::Retired));
        }
    }

    /// Returns the device at the other end of the connection.
    pub(super) const fn device(&self) -> DeviceId {
        self.device
    }

    /// Fails all sent and queued requests for PGs whose primary has moved to another device.
    pub(super) fn routes_changed(&mut self, routes: &Routes) {
        let moved = |submission: &Submission| has_moved(submission, self.device, routes);
        let gone: Vec<_> =
            self.sent.extract_if(|_, sent| moved(&sent.submission)).map(|(_, sent)| sent.submission).collect();
        let waiting = self.sessions.values_mut().flat_map(|session| session.waiting.extract_if(.., |one| moved(one)));
        let gone: Vec<_> = waiting.chain(gone).chain(self.window.remove(moved)).collect();
        gone.into_iter().for_each(|submission| submission.complete(Err(AttemptError::PrimaryMoved)));
    }

    /// Fails all requests of a closed connection: sent ones as `ConnectionLost`, queued ones as `Unreachable`.
    pub(super) fn fail_all(mut self, why: &str) {
        for sent in self.sent.into_values() {
            sent.submission.complete(Err(AttemptError::ConnectionLost));
        }
        let waiting = self.sessions.into_values().flat_map(|session| session.waiting);
        for unsent in waiting.chain(self.window.remove(|_| true)) {
            unsent.complete(Err(AttemptError::Unreachable(why.to_owned())));
        }
    }
}

/// Appends a request's frame with its MAC. Uses the frame kind `with_token` if there is a per-io token.
fn encode_with_mac(
    out: &mut Vec<u8>,
    (bare, with_token): (FrameKind, FrameKind),
    (request_id, trace): (u64, Option<TraceBytes>),
    payload_len: u32,
    key: &SessionKey,
    request: impl Wire,
    operation_token: &Option<Vec<u8>>,
) {
    match operation_token {
        None => {
            let seal = |header: &_, out: &mut Vec<u8>| key.append_with_mac(header, &request, out);
            encode_traced_frame(bare, request_id, trace, payload_len, out, seal);
        }
        Some(token) => {
            let message = WithToken { token: token.clone(), request };
            let seal = |header: &_, out: &mut Vec<u8>| key.append_with_mac(header, &message, out);
            encode_traced_frame(with_token, request_id, trace, payload_len, out, seal);
        }
    }
}

/// Whether the request's PG is gone from the map or has a primary other than `device`.
///
/// Only a route with a newer epoch counts: the request may carry an epoch learned from this very device. A PG without a
/// primary has not moved, because the device may return as its primary.
pub(super) fn has_moved(submission: &Submission, device: DeviceId, routes: &Routes) -> bool {
    let route = routes.route(submission.request.part.pg);
    route.is_none_or(|route| {
        route.epoch > submission.request.epoch && route.primary.is_some_and(|primary| primary != device)
    })
}

#[cfg(test)]
mod tests;
