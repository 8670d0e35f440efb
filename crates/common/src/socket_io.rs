//! Both directions of a socket: [`Output`] gathers what is to be sent, [`poll_fill`] reads.
//!
//! All pending output is sent in one `writev`: small pieces are copied together, large ones are referenced. Copying a
//! few KiB is cheaper than another iovec and its reference count; copying a chunk is not. Input is read into one
//! buffer, from which messages and payloads are split without copying.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_util::io::poll_read_buf;

/// Buffers up to this size are copied together before sending; larger ones are sent by reference.
const COPY_LIMIT: usize = 16 << 10;
/// Maximum buffers in one vectored socket write; more than a few dozen gain nothing.
const MAX_SLICES: usize = 32;

/// Buffer space per socket read: more than 32 writes of 4 KiB.
pub const READ_SIZE: usize = 256 << 10;
/// The buffer grows when less than this is free, since a smaller read wastes a system call.
const MIN_READ_SIZE: usize = 32 << 10;
/// How far to read ahead before a large message: enough for its header and a few small messages.
const LOOKAHEAD: usize = 16 << 10;

/// Maximum spare receive buffers. More than one are spare after several connections have had unparsed bytes.
const MAX_SPARE_BUFFERS: usize = 8;

/// The send buffer to request for a unix socket. The kernel doubles it, after capping it at `net.core.wmem_max`.
const UNIX_SEND_BUFFER: usize = 1 << 20;

/// Lets a unix socket take a reply of 1 MiB at once. Unlike TCP's, its buffer does not grow by itself, and the default
/// of 208 KiB makes sender and receiver wake each other five times for each MiB.
pub fn enlarge_send_buffer(stream: &UnixStream) {
    // A failure costs only speed.
    let _ = socket2::SockRef::from(stream).set_send_buffer_size(UNIX_SEND_BUFFER);
}

/// Reads once, after reserving space for a message of `needed` bytes. Returns the bytes read; 0 means end of stream.
pub fn poll_fill<R: AsyncRead>(
    io: Pin<&mut R>,
    context: &mut Context<'_>,
    input: &mut BytesMut,
    needed: usize,
) -> Poll<io::Result<usize>> {
    rewind(input, READ_SIZE);
    let missing = needed.saturating_sub(input.len());
    let spare = input.capacity() - input.len();
    // Growing copies the input, so a large message is completed in its buffer, however little of it is missing.
    let wanted = if missing > 0 && input.len() > MIN_READ_SIZE { missing } else { missing.max(MIN_READ_SIZE) };
    if spare < wanted {
        input.reserve(missing.max(READ_SIZE));
    }
    poll_read_buf(io, context, input)
}

/// Returns an empty buffer of `size` to its start, which is in the processor's cache, unless a message still uses it.
pub(crate) fn rewind(input: &mut BytesMut, size: usize) {
    if input.is_empty() {
        let _is_reused = input.try_reclaim(size);
    }
}

/// Like [`poll_fill`], for a caller that knows that a large message is coming. Reads little beyond `needed`, because
/// that message's first bytes must be copied to a buffer of its size.
pub fn poll_fill_before_large<R: AsyncRead>(
    io: Pin<&mut R>,
    context: &mut Context<'_>,
    input: &mut BytesMut,
    needed: usize,
) -> Poll<io::Result<usize>> {
    let limit = needed.saturating_sub(input.len()) + LOOKAHEAD;
    if input.capacity() < needed.max(input.len() + 1) {
        input.reserve(limit);
    }
    poll_read_buf(io, context, &mut input.limit(limit))
}

/// Receive buffers that many connections share. A connection keeps one only while it has unparsed bytes, so that the
/// memory of a process does not grow with its connections, and each read goes to memory in the processor's cache.
#[derive(Debug, Default)]
pub struct SpareBuffers(Vec<BytesMut>);

impl SpareBuffers {
    /// Gives a connection without a buffer a spare one, if there is any.
    #[inline]
    pub fn lend(&mut self, input: &mut BytesMut) {
        if input.capacity() == 0
            && let Some(spare) = self.0.pop()
        {
            *input = spare;
        }
    }

    /// Takes a connection's buffer if it is empty.
    #[inline]
    pub fn take_back(&mut self, input: &mut BytesMut) {
        if input.is_empty() {
            let spare = std::mem::take(input);
            // The small rest of a large message's buffer would keep all of it allocated.
            if spare.capacity() >= LOOKAHEAD && self.0.len() < MAX_SPARE_BUFFERS {
                self.0.push(spare);
            }
        }
    }
}

/// The bytes queued for sending on a socket, in order.
#[derive(Debug, Default)]
pub struct Output {
    /// Buffers that are written to the socket before `tail`, in order.
    pieces: VecDeque<Bytes>,
    /// The buffer that small outgoing pieces are copied into; written to the socket last.
    tail: BytesMut,
    queued: usize,
}

impl Output {
    /// Returns the bytes that are not sent yet.
    pub const fn len(&self) -> usize {
        self.queued
    }

    /// Whether everything is sent.
    pub const fn is_empty(&self) -> bool {
        self.queued == 0
    }

    /// Queues a copy of `bytes` for sending on the socket.
    #[inline]
    pub fn put(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        self.queued += bytes.len();
    }

    /// Queues `bytes` for sending on the socket, without a copy unless they are few.
    pub fn put_bytes(&mut self, bytes: Bytes) {
        if bytes.len() <= COPY_LIMIT {
            return self.put(&bytes);
        }
        self.queued += bytes.len();
        if !self.tail.is_empty() {
            self.pieces.push_back(self.tail.split().freeze());
        }
        self.pieces.push_back(bytes);
    }

    /// Sends until the queue is empty or the socket would block. Cancel-safe: sent bytes are dequeued at once.
    ///
    /// # Errors
    /// Any socket error.
    pub fn poll_send<W: AsyncWrite>(&mut self, mut io: Pin<&mut W>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.queued > 0 {
            let sent = if self.pieces.is_empty() {
                ready!(io.as_mut().poll_write(context, &self.tail))?
            } else {
                let mut slices = [IoSlice::new(&[]); MAX_SLICES];
                let waiting = self.pieces.iter().map(|piece| &piece[..]).chain(std::iter::once(&self.tail[..]));
                let count = slices.iter_mut().zip(waiting).map(|(slice, piece)| *slice = IoSlice::new(piece)).count();
                ready!(io.as_mut().poll_write_vectored(context, &slices[..count]))?
            };
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.consume(sent);
        }
        Poll::Ready(Ok(()))
    }

    fn consume(&mut self, mut sent: usize) {
        self.queued -= sent;
        while let Some(piece) = self.pieces.front_mut() {
            if piece.len() > sent {
                return piece.advance(sent);
            }
            sent -= piece.len();
            self.pieces.pop_front();
        }
        // Unlike advancing, clearing reuses the memory that is still in the processor's cache.
        if self.queued == 0 { self.tail.clear() } else { self.tail.advance(sent) }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    const LARGE: usize = 1 << 20;

    #[test]
    fn the_last_bytes_of_a_large_message_do_not_grow_its_buffer() {
        let context = &mut Context::from_waker(Waker::noop());
        let mut input = BytesMut::new();
        let capacities = [LARGE - 100, 100].map(|length| {
            assert!(poll_fill(Pin::new(&mut &vec![1; length][..]), context, &mut input, LARGE).is_ready());
            input.capacity()
        });
        assert_eq!((input.len(), capacities), (LARGE, [LARGE; 2]));
    }

    #[test]
    fn little_of_an_expected_large_message_is_read_before_its_size_is_known() {
        let context = &mut Context::from_waker(Waker::noop());
        let mut input = BytesMut::with_capacity(READ_SIZE);
        let mut stream = &vec![1; 3 * LARGE][..];
        for needed in [8, LARGE] {
            assert!(poll_fill_before_large(Pin::new(&mut stream), context, &mut input, needed).is_ready());
            assert_eq!(input.len(), needed + LOOKAHEAD);
        }
    }
}
