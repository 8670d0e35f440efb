//! Accepts connections, enforcing a connection limit and a handshake timeout.
//!
//! A connection beyond the limit evicts an unauthenticated one ([`ConnectionSlots`]). If there is none it is closed at
//! once, so that the client tries another member instead of waiting in the accept queue. A connection that does not
//! send the HTTP/2 preface and settings in time is closed, because keepalive pings cannot detect a dead peer before
//! then.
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
    net::TcpStream,
    task::JoinSet,
    time::{Sleep, timeout_at},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tonic::{codegen::tokio_stream, transport::server::Connected};

use super::{
    connection_slots::{ConnectionSlot, ConnectionSlots},
    listen::Listener,
    peer_address_and_uid::Peer,
    plaintext_shutoff::{Registration, Traffic},
    tls_context::TlsContext,
};
use crate::{links::LARGE_HEADER, telemetry::http_pages::Pages};

/// The first byte of a TLS connection: a record of the handshake.
pub(super) const TLS_HANDSHAKE: u8 = 0x16;
/// Start of the HTTP/2 connection preface; no HTTP/1 request begins this way.
const HTTP2_PREFIX: &[u8] = b"PRI";
/// Bytes of HTTP/2's connection preface with the empty settings frame that must follow it.
const PREFACE_BYTES: usize = 24 + 9;
/// Default handshake timeout, long enough for a distant client on a poor link.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Back-off after a failed `accept`, most likely for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Minimum interval between warnings that a listener has reached its connection limit.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// A listening port's limits on concurrent connections and handshake time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of concurrent connections to the listening port.
    pub connections: usize,
    /// How long a listener waits for the first bytes of an accepted connection.
    pub handshake_timeout: Duration,
}

impl ConnectionLimits {
    /// Returns limits for `connections` connections, with the default handshake timeout.
    pub const fn new(connections: usize) -> Self {
        Self { connections, handshake_timeout: HANDSHAKE_TIMEOUT }
    }
}

/// The connections that a listener accepts within its limits, as a stream for tonic's gRPC server.
#[derive(Debug)]
pub struct Incoming {
    listener: Listener,
    tls: TlsContext,
    limits: ConnectionLimits,
    slots: ConnectionSlots,
    backoff: Option<Pin<Box<Sleep>>>,
    warned_at: Option<Instant>,
    pages: Option<Pages>,
    cluster_only: bool,
    is_secured: Option<IsSecured>,
    on_handshake_failure: Option<HandshakeFailureHook>,
    /// The TLS settings for browsers; set only on a web server's port.
    https: Option<Https>,
    /// Connections awaiting protocol detection or being served an HTTP page. Each counts towards the connection limit.
    handshakes: JoinSet<Option<AcceptedConnection>>,
}

/// TLS for browsers and other HTTP/1 clients.
#[derive(Clone, Debug)]
pub struct Https {
    /// The HTTPS port's TLS versions, client authentication and certificate.
    pub config: Arc<ServerConfig>,
    /// Whether HTTPS presents the cluster-issued certificate, if there is one, instead of the one in `config`.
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
struct HandshakeFailureHook(Arc<HandshakeFailureFn>);

type HandshakeFailureFn = dyn Fn(&Peer, &str) + Send + Sync;

impl std::fmt::Debug for HandshakeFailureHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Refused(..)")
    }
}

impl Incoming {
    pub(super) fn new(listener: Listener, limits: ConnectionLimits, tls: &TlsContext) -> Self {
        let handshakes = JoinSet::new();
        Self {
            listener,
            tls: tls.clone(),
            limits,
            slots: ConnectionSlots::new(limits.connections),
            backoff: None,
            warned_at: None,
            pages: None,
            cluster_only: false,
            is_secured: None,
            on_handshake_failure: None,
            https: None,
            handshakes,
        }
    }

    /// Accepts only cluster processes. Enforced once TLS is required, since remote peers cannot be identified before.
    #[must_use]
    pub fn cluster_peers_only(self) -> Self {
        Self { cluster_only: true, ..self }
    }

    /// Refuses other users of this host while `is_secured` holds. A secured cluster on one host has no TLS to keep them
    /// out.
    #[must_use]
    pub fn refusing_other_users_while(self, is_secured: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_secured: Some(IsSecured(Box::new(is_secured))), ..self }
    }

    /// Reports failed handshakes to `refused`. Plaintext peers are then admitted even when TLS is required,
    /// [flagged](Peer::is_forbidden_plaintext) so that the server can explain its refusal.
    #[must_use]
    pub fn reporting_handshake_failures(self, refused: impl Fn(&Peer, &str) + Send + Sync + 'static) -> Self {
        Self { on_handshake_failure: Some(HandshakeFailureHook(Arc::new(refused))), ..self }
    }

    /// Also serves the `/health` and `/metrics` pages on this gRPC port, to clients that do not use HTTP/2.
    #[must_use]
    pub fn with_pages(self, pages: Pages) -> Self {
        Self { pages: Some(pages), ..self }
    }

    /// Sets the HTTPS settings for a web server's listener, which speaks HTTP/1 only.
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

    fn admit(&mut self, stream: TcpStream, peer: SocketAddr) -> Option<AcceptedConnection> {
        if self.slots.is_full() && self.warned_at.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(%peer, "this port is at its connection limit; unauthenticated connections are closed first, then new ones");
        }
        let slot = self.slots.acquire(peer.ip().to_canonical())?;
        // A failure to set `TCP_NODELAY` only costs latency.
        drop(stream.set_nodelay(true));
        let due = Box::pin(tokio::time::sleep(self.limits.handshake_timeout));
        let registration = self.tls.register_plaintext(Some(peer), Traffic::Requests);
        let peer = self.tls.peer(peer, stream.local_addr().ok()).with_slot(slot.handle());
        let stream = Stream::Plain(stream);
        let preface = Some((due, PREFACE_BYTES));
        Some(AcceptedConnection { stream, registration, peer, preface, unread: Vec::new(), slot })
    }

    fn is_refused_local_user(&self, peer: &Peer) -> bool {
        // Where TLS is required, another user may still show a certificate; `detect_protocol` checks that.
        self.is_secured.as_ref().is_some_and(|IsSecured(is_secured)| {
            let is_local = peer.address().is_some_and(|address| address.is_loopback());
            is_local && !self.tls.is_required() && !peer.is_local_owner() && is_secured()
        })
    }
}

impl tokio_stream::Stream for Incoming {
    type Item = io::Result<AcceptedConnection>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Poll::Ready(Some(decided)) = self.handshakes.poll_join_next(context) {
                match decided {
                    Ok(Some(connection)) => return Poll::Ready(Some(Ok(connection))),
                    Ok(None) | Err(_) => continue,
                }
            }
            if let Some(pause) = &mut self.backoff {
                ready!(pause.as_mut().poll(context));
                self.backoff = None;
            }
            match ready!(self.listener.poll_accept(context)) {
                Ok((stream, peer)) => {
                    let Some(connection) = self.admit(stream, peer) else { continue };
                    if self.is_refused_local_user(&connection.peer) {
                        // A probe has closed its socket by now, and is not worth a warning.
                        if let Some(uid) = connection.peer.local_user() {
                            tracing::warn!(%peer, uid, "connection refused: the peer is another user of this host");
                        }
                        continue;
                    }
                    // Cluster-only ports do not authenticate single requests, so a trusted local user's connection
                    // counts as authenticated.
                    if self.cluster_only && connection.peer.is_trusted_local_user() {
                        connection.peer.mark_authenticated();
                    }
                    let acceptor = self.acceptor();
                    let pages = self.pages.clone();
                    let evicted = connection.slot.ended();
                    if let Some(Https { config, .. }) = self.https.clone().filter(|_| acceptor.is_none()) {
                        let secured = connection.accept_optional_tls(config, self.tls.clone());
                        let secured = tokio::time::timeout(self.limits.handshake_timeout, secured);
                        self.handshakes.spawn(unless_evicted(evicted, async { secured.await.ok()? }));
                        continue;
                    }
                    if acceptor.is_none() && pages.is_none() {
                        return Poll::Ready(Some(Ok(connection)));
                    }
                    let tls = self.tls.clone();
                    let refused = self.on_handshake_failure.clone();
                    let decided = detect_protocol(
                        connection,
                        tls,
                        acceptor,
                        self.limits.handshake_timeout,
                        self.cluster_only,
                        refused,
                        pages,
                    );
                    self.handshakes.spawn(unless_evicted(evicted, decided));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    self.backoff = Some(Box::pin(tokio::time::sleep(ACCEPT_BACKOFF)));
                }
            }
        }
    }
}

/// Drops the connection if it is evicted during a handshake, which reads the socket directly.
async fn unless_evicted(
    evicted: impl Future<Output = ()>,
    decided: impl Future<Output = Option<AcceptedConnection>>,
) -> Option<AcceptedConnection> {
    tokio::select! {
        () = evicted => None,
        guarded = decided => guarded,
    }
}

/// Detects the protocol and returns a connection meant for the server, with no bytes consumed. Other connections are
/// served here or closed.
async fn detect_protocol(
    connection: AcceptedConnection,
    tls: TlsContext,
    acceptor: Option<TlsAcceptor>,
    greeting: Duration,
    cluster_only: bool,
    refused: Option<HandshakeFailureHook>,
    pages: Option<Pages>,
) -> Option<AcceptedConnection> {
    let connection = match acceptor {
        Some(acceptor) => {
            let peer = connection.peer.clone();
            let secured = connection.accept_tls(&tls, &acceptor, greeting, refused.as_ref()).await?;
            if cluster_only && tls.is_required() && !secured.peer.is_cluster_process() {
                tracing::warn!(peer = ?peer.address(), "connection refused: the peer presented no cluster certificate");
                return None;
            }
            secured
        }
        None => connection,
    };
    match pages {
        Some(pages) => serve_page_unless_http2(connection, pages).await,
        None => Some(connection),
    }
}

/// Returns the connection if it is HTTP/2; on any other, serves an HTTP/1 page such as `/metrics`.
async fn serve_page_unless_http2(mut connection: AcceptedConnection, pages: Pages) -> Option<AcceptedConnection> {
    let mut prefix = Vec::with_capacity(PREFACE_BYTES);
    while HTTP2_PREFIX.starts_with(&prefix) && prefix.len() < HTTP2_PREFIX.len() {
        if connection.read_buf(&mut prefix).await.ok()? == 0 {
            return None;
        }
    }
    if prefix.starts_with(HTTP2_PREFIX) {
        connection.unread = prefix;
        return Some(connection);
    }
    if connection.peer.is_forbidden_plaintext() {
        return None;
    }
    connection.preface = None;
    pages.serve(connection, prefix).await;
    None
}

/// An accepted connection, which counts towards its listener's connection limit.
#[derive(Debug)]
pub struct AcceptedConnection {
    stream: Stream,
    /// Closes a remote plaintext connection once TLS is required; `None` if exempt or already TLS.
    registration: Option<Registration>,
    peer: Peer,
    /// Deadline and remaining byte count of the HTTP/2 preface; `None` once it has arrived.
    preface: Option<(Pin<Box<Sleep>>, usize)>,
    /// Bytes read during protocol detection, to be replayed to the server.
    unread: Vec<u8>,
    slot: ConnectionSlot,
}

#[derive(Debug)]
enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Evaluates `$code` on an accepted connection's stream, whether that is plaintext or TLS.
macro_rules! either {
    ($stream:expr, $inner:ident => $code:expr) => {
        match $stream {
            Stream::Plain($inner) => $code,
            Stream::Tls($inner) => $code,
        }
    };
}

impl AcceptedConnection {
    /// Returns what is known about the remote end of this accepted connection.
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
    async fn accept_optional_tls(self, config: Arc<ServerConfig>, tls: TlsContext) -> Option<Self> {
        let mut first = [0];
        if let Stream::Plain(stream) = &self.stream {
            stream.peek(&mut first).await.ok()?;
        }
        if first[0] == TLS_HANDSHAKE {
            self.accept_tls(&tls, &config.into(), HANDSHAKE_TIMEOUT, None).await
        } else {
            Some(self)
        }
    }

    /// Makes the TLS handshake if the client begins one. Plain text from other hosts is refused once TLS is required.
    async fn accept_tls(
        self,
        tls: &TlsContext,
        acceptor: &TlsAcceptor,
        within: Duration,
        refused: Option<&HandshakeFailureHook>,
    ) -> Option<Self> {
        let Stream::Plain(stream) = self.stream else { return Some(self) };
        let mut first = [0; LARGE_HEADER.len()];
        let deadline = tokio::time::Instant::now() + within;
        // A probe is no failed handshake.
        if timeout_at(deadline, stream.peek(&mut first)).await.ok()?.ok()? == 0 || first == LARGE_HEADER {
            return None;
        }
        if first[0] != TLS_HANDSHAKE {
            // Even without loopback trust, so that local health probes work. Such a peer is then not authenticated.
            if tls.is_required() && !self.peer.is_local_owner() {
                if refused.is_some() {
                    // Keep the forbidden plaintext connection open, so that the client is told that TLS is required.
                    let stream = Stream::Plain(stream);
                    let peer = self.peer.with_forbidden_plaintext();
                    return Some(Self { stream, registration: None, peer, ..self });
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
                let peer = self.peer.with_certificate(shown);
                if shown.is_some() {
                    peer.mark_authenticated();
                }
                Some(Self { stream: Stream::Tls(Box::new(stream)), registration: None, peer, ..self })
            }
            Err(error) => {
                match refused {
                    Some(HandshakeFailureHook(refused)) => {
                        refused(&self.peer, &format!("its TLS handshake failed: {error}"))
                    }
                    None => tracing::warn!(peer = ?self.peer.address(), %error, "TLS handshake failed"),
                }
                None
            }
        }
    }
}

impl Connected for AcceptedConnection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for AcceptedConnection {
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
        if let Some((due, _)) = &mut self.preface
            && due.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the client's first bytes",
            )));
        }
        if let Some(term) = &self.registration {
            term.check(context)?;
        }
        let before = buffer.filled().len();
        ready!(either!(&mut self.stream, stream => Pin::new(stream).poll_read(context, buffer)))?;
        let read = buffer.filled().len() - before;
        self.preface = match self.preface.take() {
            Some((due, missing)) if missing > read => Some((due, missing - read)),
            Some(_) | None => None,
        };
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AcceptedConnection {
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
    use tokio::net::TcpListener;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::{tokio_stream::Stream as _, *};

    async fn incoming(connections: usize, handshake_timeout: Duration) -> (Incoming, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (
            Incoming::new(
                listener.into(),
                ConnectionLimits { connections, handshake_timeout },
                &TlsContext::plaintext(),
            ),
            address,
        )
    }

    async fn next(incoming: &mut Incoming) -> AcceptedConnection {
        poll_fn(|context| Pin::new(&mut *incoming).poll_next(context)).await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn connections_over_the_limit_are_closed_and_a_freed_slot_is_reused() {
        let (mut incoming, address) = incoming(1, HANDSHAKE_TIMEOUT).await;
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        let first = next(&mut incoming).await;
        first.peer().mark_authenticated();
        let serving = tokio::spawn(async move { next(&mut incoming).await });
        for mut refused in clients.drain(1..) {
            assert!(matches!(refused.read(&mut [0; 1]).await, Ok(0) | Err(_)), "closed without any data");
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
    async fn a_new_connection_evicts_an_idle_unauthenticated_one() {
        let (mut incoming, address) = incoming(1, HANDSHAKE_TIMEOUT).await;
        let mut idle = TcpStream::connect(address).await.unwrap();
        idle.write_all(&[b'P'; PREFACE_BYTES]).await.unwrap();
        let mut held = next(&mut incoming).await;
        held.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        let waiting = tokio::spawn(async move { held.read_u8().await });
        let newcomer = TcpStream::connect(address).await.unwrap();
        let taken = next(&mut incoming).await;
        assert_eq!(taken.peer().socket_addresses().map(|(remote, _)| remote), newcomer.local_addr().ok());
        assert_eq!(waiting.await.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn the_handshake_timeout_applies_only_until_the_preface_arrives() {
        let (mut incoming, address) = incoming(4, Duration::from_secs(60)).await;
        let mut slow = TcpStream::connect(address).await.unwrap();
        slow.write_all(&[b'P'; PREFACE_BYTES - 1]).await.unwrap();
        let mut held = next(&mut incoming).await;
        held.read_exact(&mut [0; PREFACE_BYTES - 1]).await.unwrap();
        tokio::time::pause();
        let ended = held.read_to_end(&mut Vec::new()).await.unwrap_err();
        tokio::time::resume();
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);

        let mut prompt = TcpStream::connect(address).await.unwrap();
        prompt.write_all(&[b'P'; PREFACE_BYTES]).await.unwrap();
        let mut served = next(&mut incoming).await;
        served.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        tokio::time::pause();
        let silent = tokio::time::timeout(Duration::from_secs(180), served.read(&mut [0; 1])).await;
        assert!(silent.is_err(), "a connection may be idle after its preface");
    }
}
