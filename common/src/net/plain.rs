//! Tracks plaintext connections with other hosts and closes them once this process requires TLS.
//!
//! Both ends then reconnect with TLS and retry unanswered requests, so a TLS migration needs no restart. Connections
//! within a host are unaffected.
//!
//! A global registry is locked only when a connection opens or closes and when the TLS mode changes. A read only checks
//! a flag.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use super::{data, identity};

/// The kind of traffic on a connection. Block data may stay plaintext where control requests may not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Carries {
    Requests,
    Blocks,
}

impl Carries {
    /// Returns whether remote plaintext connections of this kind are forbidden.
    fn is_over(self) -> bool {
        identity::is_required() && (self == Self::Requests || data::is_secured())
    }
}

#[derive(Debug)]
struct Bell {
    carries: Carries,
    rung: AtomicBool,
    reader: AtomicWaker,
}

impl Bell {
    fn ring_if_over(&self) {
        if self.carries.is_over() {
            self.rung.store(true, Ordering::Release);
            self.reader.wake();
        }
    }
}

static OPEN: Mutex<BTreeMap<u64, Arc<Bell>>> = Mutex::new(BTreeMap::new());
static NEXT: AtomicU64 = AtomicU64::new(0);

fn open() -> MutexGuard<'static, BTreeMap<u64, Arc<Bell>>> {
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Closes the plaintext connections that the current TLS mode forbids. Install the new identity first.
pub(super) fn end_what_is_over() {
    open().values().for_each(|bell| bell.ring_if_over());
}

/// A plaintext connection's entry in the registry, removed on drop.
#[derive(Debug)]
pub(super) struct Term {
    number: u64,
    bell: Arc<Bell>,
}

impl Term {
    /// Registers a connection. Returns `None` for a loopback peer, which needs no TLS.
    pub(super) fn of(remote: Option<SocketAddr>, carries: Carries) -> Option<Self> {
        // The kernel delivers nothing from another host with a loopback address.
        remote.filter(|remote| !remote.ip().to_canonical().is_loopback())?;
        let bell = Arc::new(Bell { carries, rung: AtomicBool::new(false), reader: AtomicWaker::new() });
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        open().insert(number, Arc::clone(&bell));
        // Check after registering, so that a concurrent switch to TLS is never missed.
        bell.ring_if_over();
        Some(Self { number, bell })
    }

    /// Fails if the connection must close; otherwise registers the reader to be woken when it must.
    pub(super) fn check(&self, context: &Context<'_>) -> io::Result<()> {
        self.bell.reader.register(context.waker());
        self.is_running()
    }

    fn is_running(&self) -> io::Result<()> {
        if self.bell.rung.load(Ordering::Acquire) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "other hosts are spoken to with TLS from now on",
            ));
        }
        Ok(())
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        open().remove(&self.number);
    }
}

/// A plaintext connection, or its read half.
#[derive(Debug)]
pub struct Plain<S> {
    stream: S,
    term: Option<Term>,
}

impl Plain<TcpStream> {
    pub(super) fn new(stream: TcpStream, carries: Carries) -> Self {
        let remote = stream.peer_addr().ok();
        Self::with(stream, remote, carries)
    }

    pub(super) fn with(stream: TcpStream, remote: Option<SocketAddr>, carries: Carries) -> Self {
        Self { stream, term: Term::of(remote, carries) }
    }

    pub(super) fn get_ref(&self) -> &TcpStream {
        &self.stream
    }

    pub(super) fn into_inner(self) -> TcpStream {
        self.stream
    }

    /// Splits the connection. Only the read half detects a forced closure; its owner must close the write half.
    pub(super) fn into_split(self) -> (Plain<OwnedReadHalf>, OwnedWriteHalf) {
        let (reader, writer) = self.stream.into_split();
        (Plain { stream: reader, term: self.term }, writer)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Plain<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(term) = &self.term {
            term.is_running()?;
        }
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if let (Poll::Pending, Some(term)) = (&read, &self.term) {
            term.check(context)?;
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Plain<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, bytes)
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
