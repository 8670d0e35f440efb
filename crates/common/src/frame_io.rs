//! Frame IO on a socket: a reader that splits frames out of large reads without copying, and a writer that batches
//! frames into one system call.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{self, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use pflex_proto::{
    auth::io_token::SessionKey,
    codec::Wire,
    frame::{FrameError, FrameHeader, FrameKind, HEADER_SIZE, TraceBytes, encode_traced_frame, mac_header},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::poll_read_buf;

use crate::{
    socket_io::{Output, rewind},
    telemetry::trace::Context,
};

/// Bytes requested by one socket read: many small frames, or a good part of a large one.
const READ_SIZE: usize = 128 << 10;
/// The buffer grows when less than this is free, since a smaller read wastes a system call. A new buffer for each read
/// would be worse, because frames still in use keep the previous one alive.
const MIN_READ_SIZE: usize = 16 << 10;
/// A payload that spans several reads is aligned to this, so that it can be written to disk without a copy.
const PAGE_SIZE: usize = 4096;

/// Why reading a data-protocol frame from a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum FramesError {
    /// The socket failed while a frame was being read.
    #[error("connection lost")]
    Io(#[from] io::Error),
    /// The stream violates the framing protocol.
    #[error("bad frame")]
    Frame(#[from] FrameError),
    /// The peer closed the connection in the middle of a frame.
    #[error("connection closed inside a frame (the message is incomplete)")]
    Truncated,
}

/// One received frame of the data protocol. Body and payload share the reader's buffer.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The frame's header, validated.
    pub header: FrameHeader,
    /// The header bytes as received, which the frame's MAC covers.
    raw_header: [u8; HEADER_SIZE],
    /// The distributed-tracing context that the frame's sender attached, if any.
    pub trace: Option<Context>,
    /// The frame's encoded message, with its checksum verified.
    pub body: Bytes,
    /// The raw bytes after the frame's body, such as block data.
    pub payload: Bytes,
}

impl Frame {
    /// Decodes the body.
    ///
    /// # Errors
    /// [`FrameError::BadBody`].
    pub fn message<T: Wire>(&self) -> Result<T, FrameError> {
        T::from_bytes(&self.body).map_err(|source| FrameError::BadBody { kind: self.header.kind, source })
    }

    /// Returns whether the MAC at the end of the body verifies under the session key.
    pub fn has_valid_mac(&self, key: &SessionKey) -> bool {
        key.verify_mac(&mac_header(&self.raw_header), &self.body)
    }
}

/// Reads frames from a byte stream.
#[derive(Debug)]
pub struct FrameReader<R> {
    stream: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a frame reader; `stream` must be at a frame boundary.
    pub fn new(stream: R) -> Self {
        Self { stream, buffer: BytesMut::with_capacity(READ_SIZE) }
    }

    /// Creates a frame reader that starts with the already read bytes in `buffered`.
    pub const fn with_buffered(stream: R, buffered: BytesMut) -> Self {
        Self { stream, buffer: buffered }
    }

    /// Returns the stream that frames are read from, for writing to it.
    pub const fn stream_mut(&mut self) -> &mut R {
        &mut self.stream
    }

    /// Dissolves the frame reader into its stream and any buffered, unconsumed bytes.
    pub fn into_parts(self) -> (R, BytesMut) {
        (self.stream, self.buffer)
    }

    /// The next frame; none when the peer closed between frames. Cancel-safe: what was read stays in the buffer.
    ///
    /// # Errors
    /// See [`FramesError`]; the connection cannot go on.
    pub async fn next(&mut self) -> Result<Option<Frame>, FramesError> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(Some(frame));
            }
            if !poll_fn(|context| self.poll_fill(context)).await? {
                return Ok(None);
            }
        }
    }

    /// Reads once, after [`Self::buffered`] or [`Self::header`] has returned `None`. Returns `false` if the peer
    /// closed between frames.
    ///
    /// # Errors
    /// See [`FramesError`]; the connection cannot go on.
    pub fn poll_fill(&mut self, context: &mut task::Context<'_>) -> Poll<Result<bool, FramesError>> {
        let read = ready!(poll_read_buf(Pin::new(&mut self.stream), context, &mut self.buffer))?;
        Poll::Ready(if read == 0 && !self.buffer.is_empty() { Err(FramesError::Truncated) } else { Ok(read > 0) })
    }

    /// Returns the receive buffer, for [`SpareBuffers`](crate::socket_io::SpareBuffers).
    pub const fn buffer_mut(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Returns the next frame's header if it is buffered. Allocates nothing for the payload, so that the caller can
    /// first wait for memory.
    ///
    /// # Errors
    /// [`FramesError::Frame`].
    pub fn header(&mut self) -> Result<Option<FrameHeader>, FramesError> {
        let header = self.buffer.first_chunk().map(FrameHeader::parse).transpose()?;
        let is_large = |header: &FrameHeader| header.payload_len as usize > READ_SIZE;
        // Before a large frame this lets go of the previous one's buffer, which a waiting caller would keep alive.
        if header.as_ref().is_none_or(is_large) && self.buffer.len() < MIN_READ_SIZE {
            self.reserve(0);
        }
        Ok(header)
    }

    /// Returns the next buffered frame without reading, so that a caller can process one read as a batch.
    ///
    /// # Errors
    /// [`FramesError::Frame`].
    pub fn buffered(&mut self) -> Result<Option<Frame>, FramesError> {
        let Some(raw_header) = self.buffer.first_chunk::<HEADER_SIZE>().copied() else {
            self.reserve(0);
            return Ok(None);
        };
        let header = FrameHeader::parse(&raw_header)?;
        let total = HEADER_SIZE + header.rest_len();
        if self.buffer.len() < total {
            if header.payload_len as usize > READ_SIZE {
                self.reserve_aligned(HEADER_SIZE + header.body_len as usize, total);
            } else {
                self.reserve(total - self.buffer.len());
            }
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(total).freeze();
        frame.advance(HEADER_SIZE);
        let mut body = frame.split_to(header.body_len as usize);
        header.check_body(&body)?;
        let trace = header.trace(&body).and_then(|bytes| {
            body.advance(bytes.len());
            Context::from_bytes(&bytes)
        });
        Ok(Some(Frame { header, raw_header, trace, body, payload: frame }))
    }

    /// Reserves buffer space for the next read, and for at least `missing` bytes.
    fn reserve(&mut self, missing: usize) {
        rewind(&mut self.buffer, READ_SIZE);
        if self.buffer.capacity() - self.buffer.len() < missing.max(MIN_READ_SIZE) {
            self.buffer.reserve(missing.max(READ_SIZE));
        }
    }

    /// Reserves space for the whole current frame, with its payload page-aligned.
    fn reserve_aligned(&mut self, payload_at: usize, total: usize) {
        let padding = |buffer: &BytesMut| buffer.as_ptr().wrapping_add(payload_at).align_offset(PAGE_SIZE);
        if self.buffer.capacity() >= total && padding(&self.buffer) == 0 {
            return;
        }
        let mut fresh = BytesMut::with_capacity(total + PAGE_SIZE);
        fresh.resize(padding(&fresh), 0);
        fresh.advance(fresh.len());
        fresh.extend_from_slice(&self.buffer);
        self.buffer = fresh;
    }
}

/// Frames waiting to be sent.
#[derive(Debug, Default)]
pub struct FrameQueue {
    output: Output,
    /// The header and body of the frame that is being encoded.
    head: Vec<u8>,
}

impl FrameQueue {
    /// Queues a frame for sending, without a message authentication code (MAC).
    pub fn push(&mut self, kind: FrameKind, request_id: u64, message: &impl Wire, payload: Bytes) {
        self.push_traced(kind, request_id, None, message, payload);
    }

    /// Like [`Self::push`], with a trace context. The peer's protocol version must be at least `frame::TRACES_SINCE`.
    pub fn push_traced(
        &mut self,
        kind: FrameKind,
        request_id: u64,
        trace: Option<TraceBytes>,
        message: &impl Wire,
        payload: Bytes,
    ) {
        self.push_with(payload, |payload_len, heads| {
            encode_traced_frame(kind, request_id, trace, payload_len, heads, |_, body| message.encode(body));
        });
    }

    /// Adds a frame that `encode` appends to the buffer it is given, knowing the payload's length.
    pub fn push_with(&mut self, payload: Bytes, encode: impl FnOnce(u32, &mut Vec<u8>)) {
        self.head.clear();
        encode(u32::try_from(payload.len()).expect("a payload is one chunk at most"), &mut self.head);
        self.output.put(&self.head);
        self.output.put_bytes(payload);
    }

    /// Returns the bytes of queued frames that are not yet sent, which the caller must bound.
    pub const fn waiting_bytes(&self) -> usize {
        self.output.len()
    }

    /// Whether no frames are waiting to be sent.
    pub const fn is_empty(&self) -> bool {
        self.output.is_empty()
    }

    /// Sends until the queue is empty or the socket would block.
    ///
    /// # Errors
    /// Any socket error.
    pub fn poll_send<W: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut W,
        context: &mut task::Context<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.output.poll_send(Pin::new(stream), context))?;
        // TLS buffers whatever the socket did not accept.
        Pin::new(stream).poll_flush(context)
    }

    /// Sends everything. Cancel-safe: nothing is lost between calls.
    ///
    /// # Errors
    /// Any socket error.
    pub async fn send_all<W: AsyncWrite + Unpin>(&mut self, stream: &mut W) -> io::Result<()> {
        poll_fn(|context| self.poll_send(stream, context)).await
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::auth::io_token;

    use super::*;

    #[tokio::test]
    async fn frames_arrive_as_sent_whatever_the_socket_splits() {
        let (mut near, far) = tokio::io::duplex(100);
        let sender = tokio::spawn(async move {
            let mut queue = FrameQueue::default();
            for i in 0..50_u64 {
                queue.push(FrameKind::Read, i, &i, Bytes::from(vec![i as u8; (i * 37) as usize]));
            }
            queue.send_all(&mut near).await.unwrap();
            assert_eq!(queue.waiting_bytes(), 0);
        });
        let mut reader = FrameReader::new(far);
        for i in 0..50_u64 {
            let frame = reader.next().await.unwrap().unwrap();
            assert_eq!((frame.header.request_id, frame.message::<u64>().unwrap()), (i, i));
            assert_eq!(frame.payload, vec![i as u8; (i * 37) as usize]);
        }
        assert!(reader.next().await.unwrap().is_none());
        sender.await.unwrap();
    }

    #[tokio::test]
    async fn large_payloads_begin_at_a_page_whatever_came_before() {
        let payloads: Vec<Bytes> = [1 << 20, 77, 256 << 10, 1 << 20, 4096, (1 << 20) - 3]
            .map(|length| (0..length).map(|at: usize| (at % 251) as u8).collect())
            .into();
        let mut queue = FrameQueue::default();
        payloads.iter().for_each(|payload| queue.push(FrameKind::Write, 1, &7_u64, payload.clone()));
        let (mut near, far) = tokio::io::duplex(50_001);
        tokio::spawn(async move { queue.send_all(&mut near).await });
        let mut reader = FrameReader::new(far);
        for payload in payloads {
            let frame = reader.next().await.unwrap().unwrap();
            assert!(frame.payload == payload && frame.message::<u64>().unwrap() == 7);
            assert!(payload.len() <= READ_SIZE || frame.payload.as_ptr().addr().is_multiple_of(PAGE_SIZE));
        }
    }

    #[tokio::test]
    async fn a_stream_truncated_inside_a_frame_is_an_error() {
        let mut queue = FrameQueue::default();
        queue.push(FrameKind::Read, 1, &1_u64, Bytes::new());
        let mut bytes = Vec::new();
        queue.send_all(&mut bytes).await.unwrap();
        let mut reader = FrameReader::new(&bytes[..bytes.len() - 1]);
        assert!(matches!(reader.next().await, Err(FramesError::Truncated)));
    }

    #[tokio::test]
    async fn a_frame_verifies_with_its_session_key_and_carries_its_trace_context() {
        let trace = Context::root();
        let key =
            io_token::TokenKey::from_bytes([3; 32]).session_key(&[0; 16], &Default::default(), Default::default());
        let mut queue = FrameQueue::default();
        queue.push_with(Bytes::from_static(b"xyz"), |payload_len, out| {
            encode_traced_frame(FrameKind::Write, 9, Some(trace.to_bytes()), payload_len, out, |header, body| {
                key.append_with_mac(header, &77_u64, body);
            });
        });
        let mut bytes = Vec::new();
        queue.send_all(&mut bytes).await.unwrap();
        let frame = FrameReader::new(&bytes[..]).next().await.unwrap().unwrap();
        assert!(frame.has_valid_mac(&key));
        assert_eq!((io_token::decode_unverified::<u64>(&frame.body), frame.trace), (Ok(77), Some(trace)));
    }
}
