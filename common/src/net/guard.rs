//! Accepts connections, enforcing a connection limit and a handshake timeout.
//!
//! A connection beyond the limit evicts an unauthenticated one ([`Slots`]). If there is none it is closed at once, so
//! that the client tries another member instead of waiting in the accept queue. A connection that does not send the
//! HTTP/2 preface and settings in time is closed, because keepalive pings cannot detect a dead peer before then.
//!
//! The first byte identifies TLS, which every port accepts once its [`TlsContext`] has a certificate. The first three
//! bytes identify HTTP/1 clients, to which a listener may serve [`Pages`].

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use rustls::ServerConfig;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Sleep, timeout_at},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tonic::{codegen::tokio_stream, transport::server::Connected};

use super::{
    identity::TlsContext,
    peer::Peer,
    plain::{Carries, Term},
    slots::{Slot, Slots},
};
use crate::telemetry::pages::Pages;

/// The first byte of a TLS connection: a record of the handshake.
pub(super) const TLS_HANDSHAKE: u8 = 0x16;
/// Start of the HTTP/2 connection preface; no HTTP/1 request begins this way.
const HTTP2: &[u8] = b"PRI";
/// Bytes of HTTP/2's connection preface with the empty settings frame that must follow it.
const GREETING_BYTES: usize = 24 + 9;
/// Default handshake timeout, long enough for a distant client on a poor link.
const GREETING_TIME: Duration = Duration::from_secs(5);
/// Back-off after a failed `accept`, most likely for lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(50);
/// Minimum interval between connection-limit warnings.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// The limits of a listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of concurrent connections.
    pub connections: usize,
    /// Timeout for a connection's first bytes.
    pub greeting: Duration,
}

impl ConnectionLimits {
    /// Returns limits for `connections` connections, with the default handshake timeout.
    pub const fn of(connections: usize) -> Self {
        Self { connections, greeting: GREETING_TIME }
    }
}

/// A stream of connections within limits, as tonic's server takes it.
#[derive(Debug)]
pub struct Incoming {
    listener: TcpListener,
    tls: TlsContext,
    limits: ConnectionLimits,
    slots: Slots,
    pause: Option<Pin<Box<Sleep>>>,
    said: Option<Instant>,
    pages: Option<Pages>,
    cluster_only: bool,
    is_secured: Option<IsSecured>,
    refused: Option<Refused>,
    /// Set for a web server.
    https: Option<Https>,
    /// Connections awaiting protocol detection or being served a page. Each holds a slot.
    undecided: JoinSet<Option<Guarded>>,
}

/// TLS for browsers and other HTTP/1 clients.
#[derive(Clone, Debug)]
pub struct Https {
    /// Protocol versions, client authentication and the certificate.
    pub config: Arc<ServerConfig>,
    /// Replace the certificate in `config` by the cluster's whenever the process has one.
    pub prefer_cluster_certificate: bool,
}

/// Says whether the cluster requires authentication at this moment.
struct IsSecured(Box<dyn Fn() -> bool + Send + Sync>);

impl std::fmt::Debug for IsSecured {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("IsSecured(..)")
    }
}

/// Callback for failed TLS handshakes.
#[derive(Clone)]
struct Refused(Arc<Tell>);

type Tell = dyn Fn(&Peer, &str) + Send + Sync;

impl std::fmt::Debug for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Refused(..)")
    }
}

impl Incoming {
    pub(super) fn new(listener: TcpListener, limits: ConnectionLimits, tls: &TlsContext) -> Self {
        let undecided = JoinSet::new();
        Self {
            listener,
            tls: tls.clone(),
            limits,
            slots: Slots::new(limits.connections),
            pause: None,
            said: None,
            pages: None,
            cluster_only: false,
            is_secured: None,
            refused: None,
            https: None,
            undecided,
        }
    }

    /// Accepts only cluster processes. Enforced once TLS is required, since remote peers cannot be identified before.
    #[must_use]
    pub fn of_the_cluster_only(self) -> Self {
        Self { cluster_only: true, ..self }
    }

    /// Refuses other users of this host while `is_secured` holds. A secured cluster on one host has no TLS to keep them
    /// out.
    #[must_use]
    pub fn refusing_other_users_while(self, is_secured: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_secured: Some(IsSecured(Box::new(is_secured))), ..self }
    }

    /// Reports failed handshakes to `refused`. Plaintext peers are then admitted even when TLS is required,
    /// [flagged](Peer::is_in_the_open) so that the server can explain its refusal.
    #[must_use]
    pub fn telling(self, refused: impl Fn(&Peer, &str) + Send + Sync + 'static) -> Self {
        Self { refused: Some(Refused(Arc::new(refused))), ..self }
    }

    /// Serves `pages` to clients that do not use HTTP/2.
    #[must_use]
    pub fn with_pages(self, pages: Pages) -> Self {
        Self { pages: Some(pages), ..self }
    }

    /// For a web server, which speaks HTTP/1 only.
    #[must_use]
    pub fn with_https(self, https: Https) -> Self {
        Self { https: Some(https), ..self }
    }

    /// The context's TLS acceptor. A web server takes at most its certificate: the cluster's configuration would refuse
    /// TLS 1.2, make browsers prompt for a client certificate, and offer HTTP/2.
    fn acceptor(&self) -> Option<TlsAcceptor> {
        let cluster = self.tls.acceptor()?;
        let Some(https) = &self.https else { return Some(cluster) };
        let mut config = ServerConfig::clone(&https.config);
        if https.prefer_cluster_certificate {
            config.cert_resolver = Arc::clone(&cluster.config().cert_resolver);
        }
        Some(Arc::new(config).into())
    }

    fn admit(&mut self, stream: TcpStream, peer: SocketAddr) -> Option<Guarded> {
        if self.slots.is_full() && self.said.is_none_or(|at| at.elapsed() > SAY_EVERY) {
            self.said = Some(Instant::now());
            tracing::warn!(%peer, "this port is at its connection limit; unauthenticated connections are closed first, then new ones");
        }
        let slot = self.slots.take(peer.ip().to_canonical())?;
        // Only latency suffers without it.
        drop(stream.set_nodelay(true));
        let due = Box::pin(tokio::time::sleep(self.limits.greeting));
        let term = self.tls.register_plaintext(Some(peer), Carries::Requests);
        let peer = self.tls.peer(peer, stream.local_addr().ok()).with_ticket(slot.ticket());
        let (stream, greeting) = (Stream::Plain(stream), Some((due, GREETING_BYTES)));
        Some(Guarded { stream, term, peer, greeting, unread: Vec::new(), slot })
    }

    fn is_refused_local_user(&self, peer: &Peer) -> bool {
        // Where TLS is required, another user may still show a certificate; `decide` checks that.
        self.is_secured.as_ref().is_some_and(|IsSecured(is_secured)| {
            let is_local = peer.address().is_some_and(|address| address.is_loopback());
            is_local && !self.tls.is_required() && !peer.is_local_owner() && is_secured()
        })
    }
}

impl tokio_stream::Stream for Incoming {
    type Item = io::Result<Guarded>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Poll::Ready(Some(decided)) = self.undecided.poll_join_next(context) {
                match decided {
                    Ok(Some(guarded)) => return Poll::Ready(Some(Ok(guarded))),
                    Ok(None) | Err(_) => continue,
                }
            }
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }
            match ready!(self.listener.poll_accept(context)) {
                Ok((stream, peer)) => {
                    let Some(guarded) = self.admit(stream, peer) else { continue };
                    if self.is_refused_local_user(&guarded.peer) {
                        tracing::warn!(%peer, "connection refused: the peer is another user of this host");
                        continue;
                    }
                    // These servers do not authenticate single requests, so the connection itself counts.
                    if self.cluster_only && guarded.peer.is_our_own() {
                        guarded.peer.mark_authenticated();
                    }
                    let (acceptor, pages, evicted) = (self.acceptor(), self.pages.clone(), guarded.slot.ended());
                    if let Some(Https { config, .. }) = self.https.clone().filter(|_| acceptor.is_none()) {
                        let secured = guarded.secured_if_asked(config, self.tls.clone());
                        let secured = tokio::time::timeout(self.limits.greeting, secured);
                        self.undecided.spawn(unless(evicted, async { secured.await.ok()? }));
                        continue;
                    }
                    if acceptor.is_none() && pages.is_none() {
                        return Poll::Ready(Some(Ok(guarded)));
                    }
                    let (tls, refused) = (self.tls.clone(), self.refused.clone());
                    let decided =
                        decide(guarded, tls, acceptor, self.limits.greeting, self.cluster_only, refused, pages);
                    self.undecided.spawn(unless(evicted, decided));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    self.pause = Some(Box::pin(tokio::time::sleep(PAUSE)));
                }
            }
        }
    }
}

/// Drops the connection if it is evicted during a handshake, which reads the socket directly.
async fn unless(evicted: impl Future<Output = ()>, decided: impl Future<Output = Option<Guarded>>) -> Option<Guarded> {
    tokio::select! {
        () = evicted => None,
        guarded = decided => guarded,
    }
}

/// Detects the protocol and returns a connection meant for the server, with no bytes consumed. Other connections are
/// served here or closed.
async fn decide(
    guarded: Guarded,
    tls: TlsContext,
    acceptor: Option<TlsAcceptor>,
    greeting: Duration,
    cluster_only: bool,
    refused: Option<Refused>,
    pages: Option<Pages>,
) -> Option<Guarded> {
    let guarded = match acceptor {
        Some(acceptor) => {
            let peer = guarded.peer.clone();
            let secured = guarded.secured(&tls, &acceptor, greeting, refused.as_ref()).await?;
            if cluster_only && tls.is_required() && !secured.peer.is_of_the_cluster() {
                tracing::warn!(peer = ?peer.address(), "connection refused: the peer presented no cluster certificate");
                return None;
            }
            secured
        }
        None => guarded,
    };
    match pages {
        Some(pages) => shown(guarded, pages).await,
        None => Some(guarded),
    }
}

/// Returns an HTTP/2 connection; serves a page on any other.
async fn shown(mut guarded: Guarded, pages: Pages) -> Option<Guarded> {
    let mut begun = Vec::with_capacity(GREETING_BYTES);
    while HTTP2.starts_with(&begun) && begun.len() < HTTP2.len() {
        if guarded.read_buf(&mut begun).await.ok()? == 0 {
            return None;
        }
    }
    if begun.starts_with(HTTP2) {
        guarded.unread = begun;
        return Some(guarded);
    }
    if guarded.peer.is_in_the_open() {
        return None;
    }
    guarded.greeting = None;
    pages.serve(guarded, begun).await;
    None
}

/// An accepted connection, which holds a listener slot.
#[derive(Debug)]
pub struct Guarded {
    stream: Stream,
    /// Closes a remote plaintext connection once TLS is required; `None` if exempt or already TLS.
    term: Option<Term>,
    peer: Peer,
    /// Deadline and remaining byte count of the HTTP/2 preface; `None` once it has arrived.
    greeting: Option<(Pin<Box<Sleep>>, usize)>,
    /// Bytes read during protocol detection, to be replayed to the server.
    unread: Vec<u8>,
    slot: Slot,
}

/// A plaintext or TLS stream.
#[derive(Debug)]
enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Evaluates `$code` on either variant of a stream.
macro_rules! either {
    ($stream:expr, $inner:ident => $code:expr) => {
        match $stream {
            Stream::Plain($inner) => $code,
            Stream::Tls($inner) => $code,
        }
    };
}

impl Guarded {
    /// Returns the connection's peer.
    pub const fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns whether the connection uses TLS.
    pub const fn is_encrypted(&self) -> bool {
        matches!(self.stream, Stream::Tls(_))
    }

    fn check_eviction(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.slot.poll_evicted(context) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "unauthenticated connection evicted: the port is at its connection limit",
            ));
        }
        Ok(())
    }

    /// Makes the TLS handshake if the client begins one, and leaves any other connection as it is.
    async fn secured_if_asked(self, config: Arc<ServerConfig>, tls: TlsContext) -> Option<Self> {
        let mut first = [0];
        if let Stream::Plain(stream) = &self.stream {
            stream.peek(&mut first).await.ok()?;
        }
        if first[0] == TLS_HANDSHAKE {
            self.secured(&tls, &config.into(), GREETING_TIME, None).await
        } else {
            Some(self)
        }
    }

    /// Makes the TLS handshake if the client begins one. Plain text from other hosts is refused once TLS is required.
    async fn secured(
        self,
        tls: &TlsContext,
        acceptor: &TlsAcceptor,
        within: Duration,
        refused: Option<&Refused>,
    ) -> Option<Self> {
        let Stream::Plain(stream) = self.stream else { return Some(self) };
        let (mut first, deadline) = ([0], tokio::time::Instant::now() + within);
        if timeout_at(deadline, stream.peek(&mut first)).await.ok()?.ok()? == 0 {
            return None;
        }
        if first[0] != TLS_HANDSHAKE {
            // Even without loopback trust, so that local health probes work. Such a peer is then not authenticated.
            if tls.is_required() && !self.peer.is_local_owner() {
                if refused.is_some() {
                    // Keep the connection open so that the client receives the refusal.
                    let (stream, peer) = (Stream::Plain(stream), self.peer.in_the_open());
                    return Some(Self { stream, term: None, peer, ..self });
                }
                tracing::warn!(peer = ?self.peer.address(), "plaintext connection refused: TLS is required");
                return None;
            }
            return Some(Self { stream: Stream::Plain(stream), ..self });
        }
        let stalled = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "timed out"));
        match timeout_at(deadline, acceptor.accept(stream)).await.unwrap_or_else(stalled) {
            Ok(stream) => {
                let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
                let peer = self.peer.certified(shown);
                if shown.is_some() {
                    peer.mark_authenticated();
                }
                Some(Self { stream: Stream::Tls(Box::new(stream)), term: None, peer, ..self })
            }
            Err(error) => {
                match refused {
                    Some(Refused(refused)) => refused(&self.peer, &format!("its TLS handshake failed: {error}")),
                    None => tracing::warn!(peer = ?self.peer.address(), %error, "TLS handshake failed"),
                }
                None
            }
        }
    }
}

impl Connected for Guarded {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Guarded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_eviction(context)?;
        if !self.unread.is_empty() {
            let now = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..now]);
            self.unread.drain(..now);
            return Poll::Ready(Ok(()));
        }
        if let Some((due, _)) = &mut self.greeting
            && due.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the client's first bytes",
            )));
        }
        if let Some(term) = &self.term {
            term.check(context)?;
        }
        let before = buffer.filled().len();
        ready!(either!(&mut self.stream, stream => Pin::new(stream).poll_read(context, buffer)))?;
        let read = buffer.filled().len() - before;
        self.greeting = match self.greeting.take() {
            Some((due, missing)) if missing > read => Some((due, missing - read)),
            Some(_) | None => None,
        };
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_eviction(context)?;
        either!(&mut self.stream, stream => Pin::new(stream).poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_eviction(context)?;
        either!(&mut self.stream, stream => Pin::new(stream).poll_write_vectored(context, bytes))
    }

    fn is_write_vectored(&self) -> bool {
        either!(&self.stream, stream => stream.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_eviction(context)?;
        either!(&mut self.stream, stream => Pin::new(stream).poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_eviction(context)?;
        either!(&mut self.stream, stream => Pin::new(stream).poll_shutdown(context))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::{tokio_stream::Stream as _, *};

    async fn incoming(connections: usize, greeting: Duration) -> (Incoming, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (Incoming::new(listener, ConnectionLimits { connections, greeting }, &TlsContext::plaintext()), address)
    }

    async fn next(incoming: &mut Incoming) -> Guarded {
        poll_fn(|context| Pin::new(&mut *incoming).poll_next(context)).await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn who_is_too_many_is_closed_and_a_freed_place_is_taken_again() {
        let (mut incoming, address) = incoming(1, GREETING_TIME).await;
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        let first = next(&mut incoming).await;
        first.peer().mark_authenticated();
        let serving = tokio::spawn(async move { next(&mut incoming).await });
        for mut refused in clients.drain(1..) {
            assert!(matches!(refused.read(&mut [0; 1]).await, Ok(0) | Err(_)), "closed without a word");
        }
        drop(first);
        let mut late = TcpStream::connect(address).await.unwrap();
        late.write_all(b"x").await.unwrap();
        let mut taken = serving.await.unwrap();
        let mut byte = [0; 1];
        taken.read_exact(&mut byte).await.unwrap();
        assert_eq!(&byte, b"x");
    }

    #[tokio::test]
    async fn an_idle_unauthenticated_connection_gives_way_to_a_new_one() {
        let (mut incoming, address) = incoming(1, GREETING_TIME).await;
        let mut idle = TcpStream::connect(address).await.unwrap();
        idle.write_all(&[b'P'; GREETING_BYTES]).await.unwrap();
        let mut held = next(&mut incoming).await;
        held.read_exact(&mut [0; GREETING_BYTES]).await.unwrap();
        let waiting = tokio::spawn(async move { held.read_u8().await });
        let newcomer = TcpStream::connect(address).await.unwrap();
        let taken = next(&mut incoming).await;
        assert_eq!(taken.peer().ends().map(|(remote, _)| remote), newcomer.local_addr().ok());
        assert_eq!(waiting.await.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn who_does_not_greet_in_time_is_ended_and_who_does_is_not() {
        let (mut incoming, address) = incoming(4, Duration::from_secs(60)).await;
        let mut slow = TcpStream::connect(address).await.unwrap();
        slow.write_all(&[b'P'; GREETING_BYTES - 1]).await.unwrap();
        let mut held = next(&mut incoming).await;
        held.read_exact(&mut [0; GREETING_BYTES - 1]).await.unwrap();
        tokio::time::pause();
        let ended = held.read_to_end(&mut Vec::new()).await.unwrap_err();
        tokio::time::resume();
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);

        let mut prompt = TcpStream::connect(address).await.unwrap();
        prompt.write_all(&[b'P'; GREETING_BYTES]).await.unwrap();
        let mut served = next(&mut incoming).await;
        served.read_exact(&mut [0; GREETING_BYTES]).await.unwrap();
        tokio::time::pause();
        let silent = tokio::time::timeout(Duration::from_secs(180), served.read(&mut [0; 1])).await;
        assert!(silent.is_err(), "a connection that greeted may be silent");
    }
}
