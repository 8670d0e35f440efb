//! A TCP connection that fails when it must leave its path.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::task::AtomicWaker;
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::Networks;
use crate::net::Endpoint;

/// A TCP connection. One that [`Networks::connect`] made fails when it must leave its path, so that its owner
/// reconnects. The error is not that of a closed connection, which would be evidence of the peer's death (S8).
#[derive(Debug)]
pub struct Socket {
    /// Dropped first, because its entry has the stream's descriptor.
    ticket: Option<Box<Ticket>>,
    stream: TcpStream,
}

/// A connection's entry in [`Networks`]; removed on drop.
#[derive(Debug)]
pub(super) struct Ticket {
    pub(super) networks: Networks,
    pub(super) peer: Endpoint,
    pub(super) number: u64,
    pub(super) signal: Arc<Signal>,
}

#[derive(Debug, Default)]
pub(super) struct Signal {
    is_raised: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Signal {
    pub(super) fn raise(&self) {
        self.is_raised.store(true, Ordering::Release);
        self.reader.wake();
        self.writer.wake();
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.networks.forget(&self.peer, self.number);
    }
}

impl From<TcpStream> for Socket {
    fn from(stream: TcpStream) -> Self {
        Self { stream, ticket: None }
    }
}

impl Socket {
    pub(super) fn dialed(stream: TcpStream, ticket: Ticket) -> Self {
        Self { stream, ticket: Some(Box::new(ticket)) }
    }

    /// Returns the stream, for its addresses and options.
    pub const fn tcp(&self) -> &TcpStream {
        &self.stream
    }

    /// Returns the stream, which then stays on its path.
    pub(crate) fn into_tcp(self) -> TcpStream {
        self.stream
    }

    /// Only an operation that has to wait looks at the signal, so IO that flows pays nothing.
    fn unless_moved<T>(
        &self,
        polled: Poll<io::Result<T>>,
        context: &Context<'_>,
        waker: impl FnOnce(&Signal) -> &AtomicWaker,
    ) -> Poll<io::Result<T>> {
        let Some(ticket) = self.ticket.as_ref().filter(|_| polled.is_pending()) else { return polled };
        waker(&ticket.signal).register(context.waker());
        if !ticket.signal.is_raised.load(Ordering::Acquire) {
            return polled;
        }
        // A reset discards the unsent data, which would otherwise arrive when the path is repaired.
        drop(SockRef::from(&self.stream).set_linger(Some(Duration::ZERO)));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection moves to another network")))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.unless_moved(read, context, |signal| &signal.reader)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.unless_moved(written, context, |signal| &signal.writer)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, bytes);
        self.unless_moved(written, context, |signal| &signal.writer)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
