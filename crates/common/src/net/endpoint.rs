//! TCP connections to network addresses.

mod resolver;

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
pub use pflex_base::endpoint::{Endpoint, ParseEndpointError};
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tonic::transport::{self, Channel};

use self::resolver::{Resolved, Resolver};
use super::{grpc_channel, tls_context::TlsContext, trust_store_and_verifiers::ExpectedPeer};
use crate::networks::{Networks, Socket};

/// A connect that takes longer has failed; loopback and LAN answer in a millisecond.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before also trying a name's next address (RFC 8305 recommends 250 ms).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// The error for a TCP connection to a peer that could not be established.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to {endpoint}")]
pub struct ConnectError {
    pub(super) endpoint: Endpoint,
    #[source]
    pub(super) source: io::Error,
}

impl ConnectError {
    /// Returns the reason, which may lie with this host, such as a lack of file descriptors.
    pub const fn cause(&self) -> &io::Error {
        &self.source
    }

    /// Returns whether the connection was refused. Unlike a timeout, that is evidence that the peer process has exited
    /// (safety rule S8).
    pub fn is_refused(&self) -> bool {
        self.source.kind() == io::ErrorKind::ConnectionRefused
    }
}

/// The ways to connect to an [`Endpoint`].
pub trait Dial {
    /// Opens a TCP connection to this address alone, where [`Networks::connect`] would try all of the peer's. The caller
    /// limits the time. If the host name does not resolve, its last known addresses are used. Fails with
    /// the resolver's error for a name that never resolved in this process.
    fn connect(&self) -> impl Future<Output = io::Result<TcpStream>> + Send;

    /// Resolves the host name now, so that a later [`connect`](Self::connect) does not depend on DNS. Cheap to repeat.
    fn prefetch(&self) -> impl Future<Output = ()> + Send;

    /// Converts to a tonic endpoint, unless a gRPC request cannot name the address.
    /// [`connect_lazy`](super::connect_lazy) decides whether to use TLS.
    fn http(&self) -> Result<transport::Endpoint, transport::Error>;

    /// Returns a gRPC channel to any process of the cluster. It connects on first use and again after each loss.
    fn channel(&self, tls: &TlsContext) -> Channel {
        self.channel_to(ExpectedPeer::ANYONE, tls)
    }

    /// Returns a gRPC channel like [`Self::channel`], to a server whose certificate must match `expected`.
    fn channel_to(&self, expected: ExpectedPeer, tls: &TlsContext) -> Channel;
}

impl Dial for Endpoint {
    async fn connect(&self) -> io::Result<TcpStream> {
        connect_with(self, &resolver::SYSTEM).await
    }

    async fn prefetch(&self) {
        if literal(self).is_none() {
            resolver::SYSTEM.prefetch(self.host()).await;
        }
    }

    fn http(&self) -> Result<transport::Endpoint, transport::Error> {
        transport::Endpoint::from_shared(format!("http://{self}"))
    }

    fn channel_to(&self, expected: ExpectedPeer, tls: &TlsContext) -> Channel {
        grpc_channel::channel_to(self, expected, tls)
    }
}

async fn connect_with(endpoint: &Endpoint, resolver: &Resolver) -> io::Result<TcpStream> {
    if let Some(address) = literal(endpoint) {
        return TcpStream::connect(address).await;
    }
    let Resolved { mut addresses, is_stale } = resolver.resolve(endpoint.host()).await?;
    addresses.iter_mut().for_each(|address| address.set_port(endpoint.port()));
    connect_any(addresses.into_iter()).await.map_err(|error| {
        // A refused connection counts as evidence that the peer has exited (safety rule S8), but with a stale DNS
        // result it may only have moved to another address.
        if is_stale {
            io::Error::other(format!("{error}, at the last known address of {}", endpoint.host()))
        } else {
            error
        }
    })
}

/// Returns the socket addresses that [`Dial::connect`] would try.
pub(crate) async fn resolve(endpoint: &Endpoint) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = literal(endpoint) {
        return Ok(vec![address]);
    }
    let mut addresses = resolver::SYSTEM.resolve(endpoint.host()).await?.addresses;
    addresses.iter_mut().for_each(|address| address.set_port(endpoint.port()));
    Ok(addresses)
}

fn literal(endpoint: &Endpoint) -> Option<SocketAddr> {
    endpoint.to_string().parse().ok()
}

async fn connect_any(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    // `localhost` may resolve to an IPv6 address that this host lacks. Nothing listens there, so it needs no refusal.
    let addresses = addresses
        .filter(|it| !it.ip().is_loopback() || it.is_ipv4() || std::net::UdpSocket::bind((it.ip(), 0)).is_ok());
    first_to_connect(addresses.map(TcpStream::connect).collect(), NEXT_ADDRESS_DELAY).await
}

/// Returns the first attempt that succeeds. Attempts start `delay` apart and overlap, since some addresses may be
/// unreachable. The error is a refusal only if every address refuses (safety rule S8).
pub(crate) async fn first_to_connect<T, F>(attempts: Vec<F>, delay: Duration) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut attempts = attempts.into_iter();
    let mut trying = FuturesUnordered::new();
    let mut refusal = None;
    let mut failure = None;
    loop {
        trying.extend(attempts.next());
        let has_more = attempts.len() > 0;
        tokio::select! {
            biased;
            tried = trying.next() => match tried {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => refusal = Some(error),
                Some(Err(error)) => failure = Some(error),
                None => break,
            },
            () = tokio::time::sleep(delay), if has_more => {}
            // The process is probably not running, and the caller may have something better to do than to wait.
            () = tokio::time::sleep(delay * 2), if !has_more && refusal.is_some() => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "one address refuses, and another does not answer"));
            }
        }
    }
    let no_address = || io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address; check DNS");
    Err(failure.or(refusal).unwrap_or_else(no_address))
}

/// Returns the name to verify in a certificate that carries no cluster identity.
///
/// # Errors
/// When no certificate can name this address.
pub fn server_name(address: &Endpoint) -> io::Result<ServerName<'static>> {
    let host = address.host().trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

/// The idle time before a data-plane connection sends a TCP keepalive. It leaves time for one more before the timeout.
const DATA_KEEPALIVE: Duration = Duration::from_secs(4);
const DATA_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// `TCP_USER_TIMEOUT`: detects a dead host. A frozen process does not trigger it, because its kernel still acknowledges
/// data.
const DATA_USER_TIMEOUT: Duration = Duration::from_secs(6);

/// Sets the data-plane socket options, on either end: `TCP_NODELAY`, and timeouts that detect a vanished host.
///
/// # Errors
/// Any socket error.
pub fn set_data_socket_options(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    let keepalive =
        TcpKeepalive::new().with_time(DATA_KEEPALIVE).with_interval(DATA_KEEPALIVE_INTERVAL).with_retries(3);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(DATA_USER_TIMEOUT))
}

/// Connects to a data plane, in a [lane](Networks::connect).
///
/// # Errors
/// [`ConnectError`], also when it takes longer than two seconds.
pub async fn connect_data(endpoint: &Endpoint, lane: usize, networks: &Networks) -> Result<Socket, ConnectError> {
    let connecting = async {
        let stream = networks.connect(endpoint, Some(lane)).await?;
        set_data_socket_options(stream.tcp())?;
        Ok(stream)
    };
    tokio::time::timeout(CONNECT_TIMEOUT, connecting)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|source| ConnectError { endpoint: endpoint.clone(), source })
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_closed_port_is_reported_as_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
        drop(listener);
        assert!(connect_data(&endpoint, 0, &Networks::default()).await.unwrap_err().is_refused());
    }

    #[tokio::test]
    async fn a_cached_address_connects_but_never_counts_as_refused() {
        let answer = std::sync::Mutex::new(Some(vec![SocketAddr::from(([127, 0, 0, 1], 0))]));
        let resolver =
            Resolver::new(move |_| answer.lock().unwrap().take().ok_or_else(|| io::Error::other("DNS is down")));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new("node1", listener.local_addr().unwrap().port());
        while !resolver.resolve("node1").await.unwrap().is_stale {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        connect_with(&endpoint, &resolver).await.unwrap();
        drop(listener);
        let source = connect_with(&endpoint, &resolver).await.unwrap_err();
        assert!(!ConnectError { endpoint, source }.is_refused());
    }

    #[tokio::test]
    async fn one_address_that_answers_is_enough() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let good = listener.local_addr().unwrap();
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refuses = closed.local_addr().unwrap();
        drop(closed);
        // With a full accept queue, the kernel ignores the next connection attempt.
        let unresponsive = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        unresponsive.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        unresponsive.listen(0).unwrap();
        let silent = unresponsive.local_addr().unwrap().as_socket().unwrap();
        let _fills = std::net::TcpStream::connect(silent).unwrap();
        let connected = connect_any([refuses, silent, good].into_iter()).await.unwrap();
        assert_eq!(connected.peer_addr().unwrap(), good);
        assert_eq!(connect_any([refuses].into_iter()).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        let unproven = connect_any([silent, refuses].into_iter()).await.unwrap_err();
        assert_ne!(unproven.kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(connect_any([].into_iter()).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
