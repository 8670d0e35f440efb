//! Network addresses (`host:port`) and TCP connections to them.

mod resolver;

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tonic::transport;

use self::resolver::{Resolved, Resolver};

/// A connect that takes longer has failed; loopback and LAN answer in a millisecond.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before also trying a name's next address (RFC 8305 recommends 250 ms).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// What `/etc/hosts` calls the loopback addresses.
const LOCAL_NAMES: [&str; 4] = ["localhost", "localhost.localdomain", "ip6-localhost", "ip6-loopback"];

/// A network address, `host:port`, validated when parsed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Endpoint {
    host: String,
    port: u16,
}

/// The error for a network address that is not of the form `host:port`.
#[derive(Debug, thiserror::Error)]
#[error("`{text}` is not HOST:PORT")]
pub struct ParseEndpointError {
    text: String,
}

impl FromStr for Endpoint {
    type Err = ParseEndpointError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.rsplit_once(':').and_then(|(host, port)| {
            let bracketed = host.starts_with('[') && host.ends_with(']');
            let valid = !host.is_empty() && (bracketed || !host.contains([':', '/', ' ', '@']));
            Some(Self { host: host.to_owned(), port: port.parse().ok()? }).filter(|_| valid)
        });
        parsed.ok_or_else(|| ParseEndpointError { text: text.to_owned() })
    }
}

impl TryFrom<String> for Endpoint {
    type Error = ParseEndpointError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> Self {
        endpoint.to_string()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The error for a TCP connection to a peer that could not be established.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to {endpoint}")]
pub struct ConnectError {
    pub(super) endpoint: Endpoint,
    #[source]
    pub(super) source: io::Error,
}

impl ConnectError {
    /// Returns whether the connection was refused. Unlike a timeout, that is evidence that the peer process has exited
    /// (safety rule S8).
    pub fn is_refused(&self) -> bool {
        self.source.kind() == io::ErrorKind::ConnectionRefused
    }
}

impl Endpoint {
    /// Creates an address from a host and a port, without validating them.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port }
    }

    /// Returns the port number of this `host:port` address.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the host name or IP address; an IPv6 address is in brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether the address is reachable only from its own host: loopback, a wildcard, or a well-known name for
    /// localhost. Other names are not resolved, since they may resolve differently on other hosts.
    pub fn is_local(&self) -> bool {
        let host = self.host.trim_start_matches('[').trim_end_matches(']').trim_end_matches('.');
        match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
            Err(_) => LOCAL_NAMES.iter().any(|name| host.eq_ignore_ascii_case(name)),
        }
    }

    /// Returns the address for a local client: a wildcard becomes 127.0.0.1.
    #[must_use]
    pub fn wildcard_to_loopback(&self) -> Self {
        if self.is_wildcard() { Self::new("127.0.0.1", self.port()) } else { self.clone() }
    }

    /// Returns whether the host is a wildcard (`0.0.0.0` or `[::]`), which can be bound but not advertised.
    pub fn is_wildcard(&self) -> bool {
        let host = self.host.trim_start_matches('[').trim_end_matches(']');
        host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
    }

    /// Opens a TCP connection; the caller limits the time. If the host name does not resolve, its last known addresses
    /// are used.
    ///
    /// # Errors
    /// Any socket error, or the resolver's error for a name that never resolved in this process.
    pub async fn connect(&self) -> io::Result<TcpStream> {
        self.connect_with(&resolver::SYSTEM).await
    }

    async fn connect_with(&self, resolver: &Resolver) -> io::Result<TcpStream> {
        if let Some(address) = self.literal() {
            return TcpStream::connect(address).await;
        }
        let Resolved { mut addresses, is_stale } = resolver.resolve(&self.host).await?;
        addresses.iter_mut().for_each(|address| address.set_port(self.port));
        connect_any(addresses.into_iter()).await.map_err(|error| {
            // A refused connection counts as evidence that the peer has exited (safety rule S8), but with a stale DNS
            // result it may only have moved to another address.
            if is_stale {
                io::Error::other(format!("{error}, at the last known address of {}", self.host))
            } else {
                error
            }
        })
    }

    /// Resolves the host name now, so that a later [`connect`](Self::connect) does not depend on DNS. Cheap to repeat.
    pub async fn prefetch(&self) {
        if self.literal().is_none() {
            resolver::SYSTEM.prefetch(&self.host).await;
        }
    }

    /// Returns the socket addresses that [`connect`](Self::connect) would try.
    pub(crate) async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        if let Some(address) = self.literal() {
            return Ok(vec![address]);
        }
        let mut addresses = resolver::SYSTEM.resolve(&self.host).await?.addresses;
        addresses.iter_mut().for_each(|address| address.set_port(self.port));
        Ok(addresses)
    }

    fn literal(&self) -> Option<SocketAddr> {
        self.to_string().parse().ok()
    }

    /// Converts to a tonic endpoint. [`connect_lazy`](super::connect_lazy) decides whether to use TLS.
    ///
    /// # Errors
    /// When a gRPC request cannot name the address.
    pub fn http(&self) -> Result<transport::Endpoint, transport::Error> {
        transport::Endpoint::from_shared(format!("http://{self}"))
    }
}

/// Connects to the first address that responds. Attempts are staggered and overlap, since some addresses of a name may
/// be unreachable.
async fn connect_any(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let (mut addresses, mut trying) = (addresses.fuse().peekable(), FuturesUnordered::new());
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address; check DNS");
    loop {
        if let Some(address) = addresses.next() {
            trying.push(TcpStream::connect(address));
        }
        let has_more = addresses.peek().is_some();
        tokio::select! {
            tried = trying.next() => match tried {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => last = error,
                None => return Err(last),
            },
            () = tokio::time::sleep(NEXT_ADDRESS_DELAY), if has_more => {}
        }
    }
}

/// Returns the name to verify in a certificate that carries no cluster identity.
///
/// # Errors
/// When no certificate can name this address.
pub fn server_name(address: &Endpoint) -> io::Result<ServerName<'static>> {
    let host = address.host().trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

/// TCP keepalive idle time and probe interval of data-plane connections.
const DATA_KEEPALIVE: Duration = Duration::from_secs(2);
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
    let keepalive = TcpKeepalive::new().with_time(DATA_KEEPALIVE).with_interval(DATA_KEEPALIVE).with_retries(3);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(DATA_USER_TIMEOUT))
}

/// Connects to a data plane.
///
/// # Errors
/// [`ConnectError`], also when it takes longer than two seconds.
pub async fn connect_data(endpoint: &Endpoint) -> Result<TcpStream, ConnectError> {
    let connecting = async {
        let stream = endpoint.connect().await?;
        set_data_socket_options(&stream)?;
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

    #[test]
    fn loopback_and_wildcard_addresses_are_local() {
        let is_local = |text: &str| text.parse::<Endpoint>().unwrap().is_local();
        for local in
            ["127.0.0.1:1", "127.8.9.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "LocalHost.:1", "0.0.0.0:1", "[::]:1"]
        {
            assert!(is_local(local), "{local}");
        }
        for open in ["10.0.0.1:1", "[fd00::1]:1", "node1:1", "localhost1.example:1"] {
            assert!(!is_local(open), "{open}");
        }
    }

    #[test]
    fn host_and_port_are_parsed() {
        for good in ["127.0.0.1:8001", "mdm-1.example:80", "[::1]:9"] {
            assert_eq!(good.parse::<Endpoint>().unwrap().to_string(), good);
        }
        for bad in ["", "127.0.0.1", ":80", "host:", "host:99999", "::1:80", "http://x:1", "a b:1", "u@h:1"] {
            assert!(bad.parse::<Endpoint>().is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_closed_port_is_reported_as_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
        drop(listener);
        assert!(connect_data(&endpoint).await.unwrap_err().is_refused());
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
        endpoint.connect_with(&resolver).await.unwrap();
        drop(listener);
        let source = endpoint.connect_with(&resolver).await.unwrap_err();
        assert!(!ConnectError { endpoint, source }.is_refused());
    }

    #[tokio::test]
    async fn one_address_that_answers_is_enough() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (good, closed) = (listener.local_addr().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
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
        assert_eq!(connect_any([].into_iter()).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
