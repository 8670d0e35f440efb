//! Accepts connections on TCP and unix sockets, and spawns a task for each.

mod handshake_limit;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pflex_common::busy_poll::BUSY_POLL_US;
use pflex_common::net::Peer;
use pflex_common::socket_io::enlarge_send_buffer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info_span, warn};

use self::handshake_limit::Handshakes;
use super::{
    connection::{self, ConnectionError, Service},
    memory_budget::{Budget, STALL_TIMEOUT},
};
use crate::block::Exports;

/// The default limit on established connections: four for each of 1,000 volumes.
pub const DEFAULT_MAX_CONNECTIONS: usize = 4096;
/// Delay after a failed accept, which would fail again immediately while the process is out of file descriptors.
pub(crate) const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Idle time before TCP keepalive probes start, so that connections from dead hosts are closed.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The limits and timeouts of an NBD server.
#[derive(Clone, Copy, Debug)]
pub struct ServerLimits {
    /// Maximum established connections across all listeners. Further connections are closed immediately.
    pub max_connections: usize,
    /// Maximum concurrent NBD handshakes. A further connection evicts the oldest handshake.
    pub max_handshakes: usize,
    /// Buffer memory shared by all connections for requests and replies, in addition to 1 MiB per connection.
    pub max_bytes: usize,
    /// A client is disconnected if it makes too little progress for this long while others wait for its buffer memory.
    pub stall_timeout: Duration,
    /// How long to poll for the next request once all of a client's requests are answered. Zero disables busy polling.
    pub busy_poll: Duration,
    /// Time an NBD client has from connecting to the end of its handshake.
    pub handshake_timeout: Duration,
    /// Time that running NBD requests get to finish after the server's shutdown begins.
    pub drain_timeout: Duration,
    /// Accept TCP connections only from this process's user and root, because the host may have other users.
    pub own_user_only: bool,
    /// Whether a loopback connection identifies its user. If not, `own_user_only` admits nobody.
    pub trust_loopback: bool,
}

impl Default for ServerLimits {
    /// Each connection and handshake takes a file descriptor; the daemon raises its soft limit to the hard limit.
    /// 512 MiB holds sixteen maximum-size requests. The 15 s handshake timeout is too short for typing options into
    /// `nbdsh`. Busy polling for 100 us covers twice a client's gap between two requests in a virtual machine.
    fn default() -> Self {
        Self {
            max_connections: DEFAULT_MAX_CONNECTIONS,
            max_handshakes: 256,
            max_bytes: 512 << 20,
            stall_timeout: STALL_TIMEOUT,
            busy_poll: Duration::from_micros(BUSY_POLL_US),
            handshake_timeout: Duration::from_secs(15),
            drain_timeout: Duration::from_secs(5),
            own_user_only: false,
            trust_loopback: false,
        }
    }
}

/// An NBD server over some exports. Cheap to clone; clones share the limits.
pub struct NbdServer<E> {
    exports: Arc<E>,
    limits: ServerLimits,
    slots: Arc<Semaphore>,
    handshakes: Handshakes,
    budget: Budget,
    tls: Option<TlsAcceptor>,
}

impl<E> std::fmt::Debug for NbdServer<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NbdServer")
            .field("limits", &self.limits)
            .field("tls", &self.tls.is_some())
            .finish_non_exhaustive()
    }
}

impl<E> Clone for NbdServer<E> {
    fn clone(&self) -> Self {
        Self {
            exports: Arc::clone(&self.exports),
            limits: self.limits,
            slots: Arc::clone(&self.slots),
            handshakes: self.handshakes.clone(),
            budget: self.budget.clone(),
            tls: self.tls.clone(),
        }
    }
}

/// The common interface of TCP and unix listeners.
trait Accept: Send + Sync {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// The next connection and a name for its peer. Cancel-safe, as the listeners' own `accept` is.
    fn accept_one(&self) -> impl Future<Output = io::Result<(Self::Stream, String)>> + Send;
}

/// An NBD TCP listener that optionally accepts only connections from this process's user and root.
struct TcpPort {
    listener: TcpListener,
    own_user_only: bool,
    trust_loopback: bool,
}

impl Accept for TcpPort {
    type Stream = TcpStream;

    async fn accept_one(&self) -> io::Result<(TcpStream, String)> {
        let (stream, peer) = loop {
            let (stream, peer) = self.listener.accept().await?;
            if !self.own_user_only
                || Peer::new(Some(peer), stream.local_addr().ok())
                    .trusting_loopback(self.trust_loopback)
                    .is_trusted_local_user()
            {
                break (stream, peer);
            }
            warn!(%peer, "NBD connection refused: it comes from another user, and `nbd_own_user_only` is set");
        };
        // Setting socket options fails only on a closed connection, which the connection's task will notice.
        let _ = stream.set_nodelay(true);
        let probes = socket2::TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 3);
        let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&probes);
        Ok((stream, peer.to_string()))
    }
}

impl Accept for UnixListener {
    type Stream = UnixStream;

    async fn accept_one(&self) -> io::Result<(UnixStream, String)> {
        let (stream, _) = self.accept().await?;
        enlarge_send_buffer(&stream);
        Ok((stream, "unix".to_owned()))
    }
}

impl<E: Exports> NbdServer<E> {
    /// Creates an NBD server that offers `exports` within `limits`.
    pub fn new(exports: Arc<E>, limits: ServerLimits) -> Self {
        Self {
            exports,
            limits,
            slots: Arc::new(Semaphore::new(limits.max_connections)),
            handshakes: Handshakes::new(limits.max_handshakes),
            budget: Budget::new(limits.max_bytes, limits.stall_timeout),
            tls: None,
        }
    }

    /// Requires TLS on all TCP connections. Access to the unix socket is controlled by its file permissions.
    #[must_use]
    pub fn with_tls(self, config: Arc<ServerConfig>) -> Self {
        Self { tls: Some(config.into()), ..self }
    }

    /// Returns the number of open NBD connections, including those still in the handshake.
    pub fn connections(&self) -> usize {
        self.limits.max_connections - self.slots.available_permits() + self.handshakes.count()
    }

    /// Returns the server's limits.
    pub const fn limits(&self) -> ServerLimits {
        self.limits
    }

    /// Serves TCP connections until `shutdown`, then waits up to the drain timeout for running requests.
    pub async fn serve_tcp(self, listener: TcpListener, shutdown: CancellationToken) {
        let port =
            TcpPort { listener, own_user_only: self.limits.own_user_only, trust_loopback: self.limits.trust_loopback };
        self.serve(port, shutdown).await;
    }

    /// Serves NBD clients on a unix socket, without TLS, until `shutdown`.
    pub async fn serve_unix(self, listener: UnixListener, shutdown: CancellationToken) {
        Self { tls: None, ..self }.serve(listener, shutdown).await;
    }

    async fn serve(self, listener: impl Accept, shutdown: CancellationToken) {
        let mut connections = JoinSet::new();
        let closing = CancellationToken::new();
        loop {
            let accepted = tokio::select! {
                () = shutdown.cancelled() => break,
                Some(_ended) = connections.join_next() => continue,
                accepted = listener.accept_one() => accepted,
            };
            match accepted {
                Ok((stream, peer)) => self.admit(&mut connections, stream, peer, &closing),
                Err(error) => {
                    warn!(%error, "accepting an NBD connection failed");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
        // The port closes before any connection does, because QEMU reconnects at once. Linux can drop a connection
        // that arrives while its listener closes, without a reset; the client would wait forever for the greeting.
        drop(listener);
        closing.cancel();
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(self.limits.drain_timeout, drained).await.is_err() {
            warn!("NBD requests were still running when the shutdown timeout expired");
        }
    }

    fn admit<S>(&self, connections: &mut JoinSet<()>, stream: S, peer: String, shutdown: &CancellationToken)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        if self.slots.available_permits() == 0 {
            warn!(
                peer,
                limit = self.limits.max_connections,
                "NBD connection refused: `nbd_max_connections` is reached"
            );
            return;
        }
        let handshake = self.handshakes.enter();
        let slots = Arc::clone(&self.slots);
        let evicted = handshake.evicted();
        let admit = move || {
            let slot = Arc::clone(&slots).try_acquire_owned().ok()?;
            // From here on the NBD connection counts against `max_connections`, not against the handshake limit.
            handshake.leave();
            Some(slot)
        };
        let span = info_span!("nbd", peer);
        let service = Service {
            exports: Arc::clone(&self.exports),
            handshake_timeout: self.limits.handshake_timeout,
            budget: self.budget.clone(),
            busy_poll: self.limits.busy_poll,
            shutdown: shutdown.clone(),
            tls: self.tls.clone(),
            evicted,
            admit,
            span: span.clone(),
        };
        let serving = connection::serve(stream, service);
        connections.spawn(async move {
            let outcome = serving.await;
            let _entered = span.enter();
            match outcome {
                Ok(()) => debug!("NBD connection closed"),
                Err(ConnectionError::Socket(error)) => debug!(%error, "NBD connection lost"),
                // Debug level: under a connection flood, one warning each would flood the log as well.
                Err(error @ (ConnectionError::HandshakeTimeout(_) | ConnectionError::HandshakeEvicted)) => {
                    debug!(%error, "NBD connection closed");
                }
                Err(ConnectionError::Tls(error)) => warn!(%error, "TLS failed; NBD connection closed"),
                Err(error @ (ConnectionError::Protocol(_) | ConnectionError::TooSlow(_))) => {
                    warn!(%error, "NBD connection closed");
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_accepted_unix_socket_has_a_larger_send_buffer_than_the_default() {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("nbd")).unwrap();
        let client = UnixStream::connect(dir.path().join("nbd")).await.unwrap();
        let (accepted, _peer) = listener.accept_one().await.unwrap();
        let size = |stream: &UnixStream| socket2::SockRef::from(stream).send_buffer_size().unwrap();
        assert!(size(&accepted) > size(&client));
    }
}
