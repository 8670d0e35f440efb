//! The socket of one connection, which the event loop reads and writes without blocking. It looks into a frame only to
//! take and return its [credit](super::credits).

use std::{
    collections::VecDeque,
    mem,
    task::{Context, Poll, Waker, ready},
};

use bytes::{Bytes, BytesMut};
use pflex_common::{
    fast_map::FastMap,
    frame_io::{Frame, FrameQueue, FrameReader, FramesError},
    net::data_connection::DataStream,
    socket_io::SpareBuffers,
};
use pflex_proto::{
    codec::{Reader, Wire},
    data::{IoHeader, WriteKind, WriteRequest},
    frame::{FrameKind, MAX_PAYLOAD, TraceBytes},
};

use super::credits::{Credit, Credits, Traffic};
use crate::io_authorization::ConnectionId;

/// Limit of unsent bytes on a connection. Beyond it a client's requests are not read until it catches up.
pub(crate) const MAX_UNSENT_BYTES: usize = 32 << 20;

/// A connection frees its send queue after this many ticks (1 s) without traffic. Most of a large cluster's are idle.
const IDLE_TICKS: u8 = 20;
/// A send queue that has held more than this is freed at a tick, because links between servers are never idle.
const BURST_BYTES: usize = 256 << 10;

/// Payloads up to this size are copied out of the receive buffer, because a 4 KiB slice would pin all 128 KiB of it.
const COPY_LIMIT: usize = 32 << 10;

/// Returns a payload that can be kept for a long time without pinning a much larger buffer.
pub(crate) fn copied_if_small(payload: &Bytes) -> Bytes {
    if payload.len() <= COPY_LIMIT { Bytes::copy_from_slice(payload) } else { payload.clone() }
}

/// Returns the header of a client request about a single chunk, without authenticating it.
pub(crate) fn io_header(frame: &Frame) -> Option<IoHeader> {
    peek(frame)
}

fn peek<T: Wire>(frame: &Frame) -> Option<T> {
    use FrameKind as K;
    let mut body = Reader::new(&frame.body);
    let kind = frame.header.kind;
    if matches!(
        kind,
        K::ReadWithToken | K::WriteWithToken | K::AllocationWithToken | K::ChangesWithToken | K::ReplicaReadWithToken
    ) {
        let token_bytes = body.get::<u32>().ok()?;
        body.take(token_bytes as usize).ok()?;
    } else if !matches!(kind, K::Read | K::Write | K::Allocation | K::Changes | K::ReplicaRead) {
        return None;
    }
    body.get().ok()
}

/// Returns the data that a request moves although its frame has none.
fn implied_traffic(frame: &Frame) -> Option<(Traffic, u32)> {
    match frame.header.kind {
        FrameKind::Read | FrameKind::ReadWithToken => Some((Traffic::Read, io_header(frame)?.length)),
        FrameKind::Write | FrameKind::WriteWithToken if frame.payload.is_empty() => {
            let write: WriteRequest = peek(frame)?;
            (write.kind == WriteKind::ZeroNoHole).then_some((Traffic::Write, write.io.length))
        }
        _ => None,
    }
}

/// What the event loop receives from a connection.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// A protocol frame was received on this connection.
    Frame(ConnectionId, Frame),
    /// The connection ended, with the error if there was one.
    Closed(ConnectionId, Option<FramesError>),
}

/// What a socket needs next in order to deliver a frame.
#[derive(Debug)]
enum Input {
    Header,
    /// The credit for the payload of this request.
    PayloadCredit(u64),
    Body,
    /// The credit for the data that this frame moves without having it.
    ImpliedCredit(Frame),
    /// Nothing: the frame has got its credit.
    Ready(Frame),
    Ended,
}

/// A connection's socket, with its buffers and the credit of its unfinished frames.
#[derive(Debug)]
pub(crate) struct Socket {
    id: ConnectionId,
    reader: FrameReader<DataStream>,
    input: Input,
    queue: FrameQueue,
    /// The last flush left bytes in the queue, or in the buffer of TLS.
    is_sending: bool,
    /// A send has failed. The connection ends after the frames that have arrived.
    is_broken: bool,
    /// Has the event loop look at this socket again.
    waker: Waker,
    /// The credit that the data of its frames needs.
    payloads: Traffic,
    /// Bytes written to the socket so far.
    sent: usize,
    /// The credit of unfinished frames, by request id.
    taken: FastMap<u64, Credit>,
    /// The reads whose replies are queued, each with the value of `sent` at which it has left.
    replies: VecDeque<(usize, u64)>,
    has_received: bool,
    idle_ticks: u8,
    had_burst: bool,
}

impl Socket {
    pub(super) fn new(
        id: ConnectionId,
        (stream, leftover): (DataStream, BytesMut),
        payloads: Traffic,
        waker: Waker,
    ) -> Self {
        Self {
            id,
            reader: FrameReader::with_buffered(stream, leftover),
            input: Input::Header,
            queue: FrameQueue::default(),
            is_sending: false,
            is_broken: false,
            waker,
            payloads,
            sent: 0,
            taken: FastMap::default(),
            replies: VecDeque::new(),
            has_received: false,
            idle_ticks: 0,
            had_burst: false,
        }
    }

    /// Returns the next frame, or once the end of the connection. After `None` the socket's waker is woken, or it gets
    /// [credit](Self::grant).
    pub(super) fn receive(&mut self, credits: &mut Credits, spare: &mut SpareBuffers) -> Option<Incoming> {
        spare.lend(self.reader.buffer_mut());
        let polled = self.poll_frame(credits);
        spare.take_back(self.reader.buffer_mut());
        let error = match polled {
            Poll::Pending if self.is_broken && !matches!(self.input, Input::Ended) => None,
            Poll::Pending => return None,
            Poll::Ready(Ok(Some(frame))) => {
                if self.payloads == Traffic::Replica {
                    self.spend(credits, frame.header.request_id);
                }
                return Some(Incoming::Frame(self.id, frame));
            }
            Poll::Ready(ended) => ended.err(),
        };
        self.input = Input::Ended;
        Some(Incoming::Closed(self.id, error))
    }

    /// Returns `None` if the connection was closed between frames.
    fn poll_frame(&mut self, credits: &mut Credits) -> Poll<Result<Option<Frame>, FramesError>> {
        loop {
            match self.input {
                Input::Header if self.is_congested() => return Poll::Pending,
                Input::Header => {
                    if let Some(header) = self.reader.header()? {
                        let is_covered = header.payload_len == 0
                            || self.take_credit(credits, header.request_id, self.payloads, header.payload_len);
                        self.input = if is_covered { Input::Body } else { Input::PayloadCredit(header.request_id) };
                        continue;
                    }
                }
                Input::Body => {
                    if let Some(frame) = self.reader.buffered()? {
                        if let Some((traffic, bytes)) = implied_traffic(&frame)
                            && !self.take_credit(credits, frame.header.request_id, traffic, bytes.min(MAX_PAYLOAD))
                        {
                            self.input = Input::ImpliedCredit(frame);
                            return Poll::Pending;
                        }
                        self.input = Input::Header;
                        return Poll::Ready(Ok(Some(frame)));
                    }
                }
                Input::Ready(_) => {
                    let Input::Ready(frame) = mem::replace(&mut self.input, Input::Header) else { continue };
                    return Poll::Ready(Ok(Some(frame)));
                }
                Input::PayloadCredit(_) | Input::ImpliedCredit(_) | Input::Ended => return Poll::Pending,
            }
            if !ready!(self.reader.poll_fill(&mut Context::from_waker(&self.waker)))? {
                return Poll::Ready(Ok(None));
            }
            self.has_received = true;
            self.idle_ticks = 0;
        }
    }

    /// Whether a client does not read its replies, so that its requests are not read either. A peer is always read: two
    /// that each waited for the other would deadlock.
    fn is_congested(&self) -> bool {
        self.payloads != Traffic::Replica && self.unsent_bytes() > MAX_UNSENT_BYTES
    }

    /// Returns `false` if the socket must wait for the credit.
    fn take_credit(&mut self, credits: &mut Credits, request_id: u64, traffic: Traffic, bytes: u32) -> bool {
        credits.take(self.id, traffic, bytes).map(|credit| self.taken.insert(request_id, credit)).is_some()
    }

    /// Passes the credit that the socket waits for.
    pub(super) fn grant(&mut self, credit: Credit) {
        let request_id;
        (request_id, self.input) = match mem::replace(&mut self.input, Input::Ended) {
            Input::PayloadCredit(request_id) => (request_id, Input::Body),
            Input::ImpliedCredit(frame) => (frame.header.request_id, Input::Ready(frame)),
            other => return self.input = other,
        };
        self.taken.insert(request_id, credit);
    }

    /// Gives up the credit of a frame.
    pub(super) fn spend(&mut self, credits: &mut Credits, request_id: u64) {
        if let Some(credit) = self.taken.remove(&request_id) {
            credits.spend(credit);
        }
    }

    /// Queues a frame for the next [`Self::flush`].
    pub(super) fn push(
        &mut self,
        credits: &mut Credits,
        (kind, request_id, trace): (FrameKind, u64, Option<TraceBytes>),
        message: &impl Wire,
        payload: Bytes,
    ) {
        self.queue.push_traced(kind, request_id, trace, message, payload);
        self.idle_ticks = 0;
        match kind {
            FrameKind::ReadReply => self.replies.push_back((self.sent + self.unsent_bytes(), request_id)),
            FrameKind::WriteReply | FrameKind::Refusal => self.spend(credits, request_id),
            _ => {}
        }
    }

    /// Writes as much as the socket takes. Its waker is woken when it takes more.
    pub(super) fn flush(&mut self) {
        if self.is_broken || matches!(self.input, Input::Ended) {
            return;
        }
        let unsent = self.unsent_bytes();
        let was_congested = self.is_congested();
        let outcome = self.queue.poll_send(self.reader.stream_mut(), &mut Context::from_waker(&self.waker));
        self.is_sending = outcome.is_pending();
        self.sent += unsent - self.unsent_bytes();
        while let Some((_, request_id)) = self.replies.pop_front_if(|(end, _)| *end <= self.sent) {
            self.taken.remove(&request_id);
        }
        self.is_broken = matches!(outcome, Poll::Ready(Err(_)));
        self.had_burst |= unsent > BURST_BYTES;
        if self.is_broken || (was_congested && !self.is_congested()) {
            self.waker.wake_by_ref();
        }
    }

    pub(super) const fn is_sending(&self) -> bool {
        self.is_sending
    }

    /// Returns the number of queued bytes not yet written to the socket.
    pub(crate) const fn unsent_bytes(&self) -> usize {
        self.queue.waiting_bytes()
    }

    /// Returns whether any bytes have arrived since the last call.
    pub(crate) fn take_received(&mut self) -> bool {
        mem::take(&mut self.has_received)
    }

    /// Returns whether the connection is not being read for lack of credit.
    pub(crate) const fn is_throttled(&self) -> bool {
        matches!(self.input, Input::PayloadCredit(_) | Input::ImpliedCredit(_) | Input::Ready(_))
    }

    /// Lets the credit of stalled frames lapse, and frees an idle send queue.
    pub(super) fn tick(&mut self) {
        self.taken.retain(|_, credit| credit.tick());
        self.idle_ticks = self.idle_ticks.saturating_add(1);
        if (self.idle_ticks == IDLE_TICKS || self.had_burst) && self.queue.is_empty() {
            (self.queue, self.had_burst) = Default::default();
        }
    }
}
