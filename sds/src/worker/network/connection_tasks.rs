//! One connection of a data thread: a task that reads frames and a task that sends them. They look into a frame only
//! to take and return its [credit](super::credits).

use std::{
    cell::{Cell, RefCell},
    collections::{HashMap, VecDeque},
    rc::Rc,
};

use bytes::{Bytes, BytesMut};
use pflex_common::{
    frame_io::{Frame, FrameQueue, FrameReader, FramesError},
    net::data_connection::{self, DataReader, DataStream},
};
use pflex_proto::{
    codec::{Reader, Wire},
    data::{IoHeader, WriteKind, WriteRequest},
    frame::{FrameKind, MAX_PAYLOAD, TraceBytes},
};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{Notify, mpsc},
};
use tokio_util::sync::CancellationToken;

use super::credits::{Credit, Credits, Traffic};
use crate::io_authorization::ConnectionId;

/// Limit of unsent bytes on a connection. Beyond it a client's requests are not read until it catches up.
pub(crate) const MAX_UNSENT_BYTES: usize = 32 << 20;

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
    if matches!(kind, K::ReadWithToken | K::WriteWithToken | K::AllocationWithToken | K::ChangesWithToken) {
        let token_bytes = body.get::<u32>().ok()?;
        body.take(token_bytes as usize).ok()?;
    } else if !matches!(kind, K::Read | K::Write | K::Allocation | K::Changes) {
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

/// A message from a connection's reader task to the event loop.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// A protocol frame was received on this connection.
    Frame(ConnectionId, Frame),
    /// The connection ended, with the error if there was one.
    Closed(ConnectionId, Option<FramesError>),
}

/// The event loop's handle to the tasks of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    shared: Rc<Shared>,
    credits: Rc<Credits>,
}

#[derive(Debug, Default)]
struct Shared {
    queue: RefCell<FrameQueue>,
    /// Bytes that the sender task has taken from the queue but not yet written to the socket.
    sending: Cell<usize>,
    /// Bytes written to the socket so far.
    sent: Cell<usize>,
    /// The credit of unfinished frames, by request id.
    taken: RefCell<HashMap<u64, Credit>>,
    /// The reads whose replies are queued, each with the value of `sent` at which it has left.
    replies: RefCell<VecDeque<(usize, u64)>>,
    has_received: Cell<bool>,
    /// The reader waits for this device, and not for the remote end.
    is_throttled: Cell<bool>,
    frames_queued: Notify,
    drained: Notify,
    closed: CancellationToken,
}

impl Outgoing {
    /// Queues a frame for sending on the connection; it goes out when the event loop calls [`Self::flush`].
    pub(crate) fn push(
        &self,
        (kind, request_id, trace): (FrameKind, u64, Option<TraceBytes>),
        message: &impl Wire,
        payload: Bytes,
    ) {
        self.shared.queue.borrow_mut().push_traced(kind, request_id, trace, message, payload);
        match kind {
            FrameKind::ReadReply => {
                self.shared.replies.borrow_mut().push_back((self.shared.sent.get() + self.unsent_bytes(), request_id));
            }
            FrameKind::WriteReply | FrameKind::Refusal => self.spend(request_id),
            _ => {}
        }
    }

    /// Returns whether any bytes have arrived since the last call.
    pub(crate) fn take_received(&self) -> bool {
        self.shared.has_received.take()
    }

    /// Returns whether the connection is not being read because this device is busy.
    pub(crate) fn is_throttled(&self) -> bool {
        self.shared.is_throttled.get()
    }

    /// Lets the credit of stalled frames lapse.
    pub(super) fn tick(&self) {
        self.shared.taken.borrow_mut().retain(|_, credit| credit.tick());
    }

    async fn take_credit(&self, request_id: u64, traffic: Traffic, bytes: u32) {
        let credit = self.credits.take(traffic, bytes).await;
        self.shared.taken.borrow_mut().insert(request_id, credit);
    }

    /// Gives up the credit of a frame.
    pub(crate) fn spend(&self, request_id: u64) {
        if let Some(credit) = self.shared.taken.borrow_mut().remove(&request_id) {
            self.credits.spend(credit);
        }
    }

    /// Wakes the connection's sender task, which writes the queued frames to the socket.
    pub(crate) fn flush(&self) {
        self.shared.frames_queued.notify_one();
    }

    /// Returns the number of queued bytes not yet written to the socket.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.shared.queue.borrow().waiting_bytes() + self.shared.sending.get()
    }

    /// Ends the connection's reader and sender tasks.
    pub(crate) fn close(&self) {
        self.shared.closed.cancel();
    }
}

impl Shared {
    /// Records a write to the socket that leaves `unsent` of the sender task's bytes.
    fn on_sent(&self, unsent: usize) {
        let sent = self.sent.get() + self.sending.replace(unsent) - unsent;
        self.sent.set(sent);
        while let Some((_, request_id)) = self.replies.borrow_mut().pop_front_if(|(end, _)| *end <= sent) {
            self.taken.borrow_mut().remove(&request_id);
        }
    }
}

/// Starts a connection's reader and sender tasks on the current thread, whose runtime must support local tasks.
/// `payloads` names the credit that the data of its frames needs.
pub(crate) fn start(
    id: ConnectionId,
    stream: DataStream,
    leftover: BytesMut,
    inbox: mpsc::Sender<Incoming>,
    (credits, payloads): (Rc<Credits>, Traffic),
) -> Outgoing {
    let outgoing = Outgoing { shared: Rc::default(), credits };
    let (read, mut write) = data_connection::split(stream);
    let reader = FrameReader::with_buffered(read, leftover);
    tokio::task::spawn_local(receive(id, reader, outgoing.clone(), inbox, payloads));
    let shared = Rc::clone(&outgoing.shared);
    tokio::task::spawn_local(async move {
        let send = async {
            loop {
                let mut queue = std::mem::take(&mut *shared.queue.borrow_mut());
                if queue.is_empty() {
                    shared.drained.notify_waiters();
                    shared.frames_queued.notified().await;
                    continue;
                }
                shared.sending.set(queue.waiting_bytes());
                while !queue.is_empty() {
                    if queue.send_some(&mut write).await.is_err() {
                        // The connection's reader task sees the same socket failure and reports it.
                        return;
                    }
                    shared.on_sent(queue.waiting_bytes());
                }
                // TLS buffers whatever the socket did not accept.
                if write.flush().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = shared.closed.cancelled() => {}
            () = send => {}
        }
        shared.closed.cancel();
    });
    outgoing
}

async fn receive(
    id: ConnectionId,
    mut reader: FrameReader<DataReader>,
    outgoing: Outgoing,
    inbox: mpsc::Sender<Incoming>,
    payloads: Traffic,
) {
    let shared = &outgoing.shared;
    let receive = async {
        while let Some(header) = read_until(&mut reader, shared, FrameReader::header).await? {
            if header.payload_len > 0 {
                outgoing.take_credit(header.request_id, payloads, header.payload_len).await;
            }
            let Some(frame) = read_until(&mut reader, shared, FrameReader::buffered).await? else { break };
            if let Some((traffic, bytes)) = implied_traffic(&frame) {
                outgoing.take_credit(header.request_id, traffic, bytes.min(MAX_PAYLOAD)).await;
            }
            if inbox.send(Incoming::Frame(id, frame)).await.is_err() {
                break;
            }
            if payloads == Traffic::Replica {
                // A peer is read even if it does not read: two that each waited for the other would deadlock.
                outgoing.spend(header.request_id);
                continue;
            }
            // Backpressure: stop reading requests from a client that does not read its replies.
            while outgoing.unsent_bytes() > MAX_UNSENT_BYTES {
                shared.drained.notified().await;
            }
        }
        Ok(())
    };
    let error = tokio::select! {
        () = shared.closed.cancelled() => None,
        ended = receive => ended.err(),
    };
    shared.closed.cancel();
    // The send fails only if the event loop has ended.
    drop(inbox.send(Incoming::Closed(id, error)).await);
}

/// Reads until `parse` finds what it needs. Returns `None` if the connection was closed between frames.
async fn read_until<T>(
    reader: &mut FrameReader<DataReader>,
    shared: &Shared,
    parse: impl Fn(&mut FrameReader<DataReader>) -> Result<Option<T>, FramesError>,
) -> Result<Option<T>, FramesError> {
    shared.is_throttled.set(false);
    loop {
        if let Some(parsed) = parse(reader)? {
            shared.is_throttled.set(true);
            return Ok(Some(parsed));
        }
        if !reader.fill().await? {
            return Ok(None);
        }
        shared.has_received.set(true);
    }
}
