//! Tracks plaintext connections with other hosts and closes them once TLS is required.
//!
//! Both ends then reconnect with TLS and retry unanswered requests, so a TLS migration needs no restart. Connections
//! within a host are unaffected.
//!
//! The registry is locked only when a connection opens or closes and when the TLS mode changes. A read only checks
//! a flag.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The kind of traffic on a connection. Block data may stay plaintext where control requests may not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Traffic {
    Requests,
    Blocks,
}

#[derive(Debug)]
struct CloseSignal {
    traffic: Traffic,
    is_raised: AtomicBool,
    reader: AtomicWaker,
}

impl CloseSignal {
    fn raise_if(&self, is_forbidden: impl Fn(Traffic) -> bool) {
        if is_forbidden(self.traffic) {
            self.is_raised.store(true, Ordering::Release);
            self.reader.wake();
        }
    }
}

/// The open plaintext connections with other hosts. Clones share them.
#[derive(Clone, Default, Debug)]
pub(super) struct Registry(Arc<Mutex<Connections>>);

#[derive(Default, Debug)]
struct Connections {
    open: BTreeMap<u64, Arc<CloseSignal>>,
    next_number: u64,
}

impl Registry {
    /// Registers a plaintext connection, to close it once TLS is required. `None` for a loopback peer, which is exempt.
    pub(super) fn register(
        &self,
        remote: Option<SocketAddr>,
        traffic: Traffic,
        is_forbidden: impl Fn(Traffic) -> bool,
    ) -> Option<Registration> {
        // The kernel delivers nothing from another host with a loopback address.
        remote.filter(|remote| !remote.ip().to_canonical().is_loopback())?;
        let signal = Arc::new(CloseSignal { traffic, is_raised: AtomicBool::new(false), reader: AtomicWaker::new() });
        let mut connections = self.lock();
        let number = connections.next_number;
        connections.next_number += 1;
        connections.open.insert(number, Arc::clone(&signal));
        drop(connections);
        // Check whether plaintext is forbidden after registering, so that a concurrent TLS migration is never missed.
        signal.raise_if(is_forbidden);
        Some(Registration { registry: self.clone(), number, signal })
    }

    /// Closes the connections whose kind of traffic must no longer be plaintext.
    pub(super) fn close(&self, is_forbidden: impl Fn(Traffic) -> bool) {
        self.lock().open.values().for_each(|signal| signal.raise_if(&is_forbidden));
    }

    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A plaintext connection's entry in the list of those to close once TLS is required; removed on drop.
#[derive(Debug)]
pub(super) struct Registration {
    registry: Registry,
    number: u64,
    signal: Arc<CloseSignal>,
}

impl Registration {
    /// Fails if this plaintext connection must close because TLS is now required; otherwise registers the reader to be
    /// woken then.
    pub(super) fn check(&self, context: &Context<'_>) -> io::Result<()> {
        self.signal.reader.register(context.waker());
        self.check_open()
    }

    fn check_open(&self) -> io::Result<()> {
        if self.signal.is_raised.load(Ordering::Acquire) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "plaintext connection closed: TLS is now required between hosts",
            ));
        }
        Ok(())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.registry.lock().open.remove(&self.number);
    }
}

/// A plaintext connection; one with another host is closed once TLS is required.
#[derive(Debug)]
pub struct PlaintextStream<S> {
    stream: S,
    registration: Option<Registration>,
}

impl<S> PlaintextStream<S> {
    pub(super) const fn new(stream: S, registration: Option<Registration>) -> Self {
        Self { stream, registration }
    }

    pub(super) fn get_ref(&self) -> &S {
        &self.stream
    }

    pub(super) fn into_parts(self) -> (S, Option<Registration>) {
        (self.stream, self.registration)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PlaintextStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(registration) = &self.registration {
            registration.check_open()?;
        }
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if let (Poll::Pending, Some(registration)) = (&read, &self.registration) {
            registration.check(context)?;
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PlaintextStream<S> {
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
