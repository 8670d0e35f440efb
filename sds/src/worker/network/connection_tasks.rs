//! One connection of a data thread: a task that reads frames and a task that sends them. Neither interprets a frame.

use std::{cell::RefCell, rc::Rc};

use bytes::{Bytes, BytesMut};
use pflex_common::{
    frame_io::{Frame, FrameQueue, FrameReader, FramesError},
    net::data_connection::{self, DataReader, DataStream},
};
use pflex_proto::{
    codec::Wire,
    frame::{FrameKind, TraceBytes},
};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{Notify, mpsc},
};
use tokio_util::sync::CancellationToken;

use crate::io_authorization::ConnectionId;

/// Limit of unsent bytes on a connection. Beyond it a peer is disconnected, and a client's requests are not read until
/// it catches up.
pub(crate) const MAX_UNSENT_BYTES: usize = 32 << 20;

/// Payloads up to this size are copied out of the receive buffer, because a 4 KiB slice would pin all 128 KiB of it.
const COPY_LIMIT: usize = 32 << 10;

/// Returns a payload that can be kept for a long time without pinning a much larger buffer.
pub(crate) fn copied_if_small(payload: &Bytes) -> Bytes {
    if payload.len() <= COPY_LIMIT { Bytes::copy_from_slice(payload) } else { payload.clone() }
}

/// A message from a connection's reader task to the event loop.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// A protocol frame was received on this connection.
    Frame(ConnectionId, Frame),
    /// The connection ended, with the error if there was one.
    Closed(ConnectionId, Option<FramesError>),
}

/// The event loop's handle to the sending side of a connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outgoing {
    shared: Rc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    queue: RefCell<FrameQueue>,
    /// Bytes that the sender task has taken from the queue but not yet written to the socket.
    sending: RefCell<usize>,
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
    }

    /// Wakes the connection's sender task, which writes the queued frames to the socket.
    pub(crate) fn flush(&self) {
        self.shared.frames_queued.notify_one();
    }

    /// Returns the number of queued bytes not yet written to the socket.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.shared.queue.borrow().waiting_bytes() + *self.shared.sending.borrow()
    }

    /// Ends the connection's reader and sender tasks.
    pub(crate) fn close(&self) {
        self.shared.closed.cancel();
    }
}

/// Starts a connection's reader and sender tasks on the current thread, whose runtime must support local tasks.
pub(crate) fn start(
    id: ConnectionId,
    stream: DataStream,
    leftover: BytesMut,
    inbox: mpsc::Sender<Incoming>,
) -> Outgoing {
    let outgoing = Outgoing::default();
    let (read, mut write) = data_connection::split(stream);
    let reader = FrameReader::with_buffered(read, leftover);
    tokio::task::spawn_local(receive(id, reader, outgoing.clone(), inbox));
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
                while !queue.is_empty() {
                    *shared.sending.borrow_mut() = queue.waiting_bytes();
                    if queue.send_some(&mut write).await.is_err() {
                        // The connection's reader task sees the same socket failure and reports it.
                        return;
                    }
                }
                // TLS buffers whatever the socket did not accept.
                if write.flush().await.is_err() {
                    return;
                }
                *shared.sending.borrow_mut() = 0;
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
) {
    let shared = &outgoing.shared;
    let receive = async {
        loop {
            match reader.next().await {
                Ok(Some(frame)) => {
                    if inbox.send(Incoming::Frame(id, frame)).await.is_err() {
                        return None;
                    }
                }
                Ok(None) => return None,
                Err(error) => return Some(error),
            }
            // Backpressure: stop reading requests from a client that does not read its replies.
            while outgoing.unsent_bytes() > MAX_UNSENT_BYTES {
                shared.drained.notified().await;
            }
        }
    };
    let error = tokio::select! {
        () = shared.closed.cancelled() => None,
        error = receive => error,
    };
    shared.closed.cancel();
    // The send fails only if the event loop has ended.
    drop(inbox.send(Incoming::Closed(id, error)).await);
}
