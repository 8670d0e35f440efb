//! Lets daemons on simulated hosts reach an OTLP endpoint outside the test network.
//!
//! The daemons keep the URL as it is, so TLS, virtual hosts and the choice of protocol by port all work. On each host,
//! every outside address is local, a DNS stub resolves every name to the loopback, and a listener on the URL's port
//! forwards to the endpoint from the harness's own network namespace. Broken links do not affect the relay.

use std::{
    io,
    net::{self, Ipv4Addr, ToSocketAddrs as _},
    path::Path,
    sync::Arc,
    thread,
    time::Duration,
};

use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    runtime::{Builder, Runtime},
    sync::Semaphore,
};
use tonic::transport::Uri;

use super::{ClusterError, failed};
use crate::network::{self, Host, Network};

/// The most connections per host. A daemon needs one for each of the three signals.
const MAX_CONNECTIONS: usize = 32;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const DNS_PORT: u16 = 53;
const DNS_HEADER_BYTES: usize = 12;

/// The running relay. Dropping it closes all its sockets.
#[derive(Debug)]
pub(super) struct OtlpRelay {
    _runtime: Runtime,
}

impl OtlpRelay {
    /// Relays the connections of these hosts to `url`.
    pub(super) fn start(url: &str, network: &Network, hosts: &[Host]) -> Result<Self, ClusterError> {
        let error = || failed(format!("relay telemetry to {url}"));
        let (name, port) = endpoint(url).map_err(error())?;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().map_err(error())?;
        for &host in hosts {
            network.capture_outside_traffic(host)?;
            let _context = runtime.enter();
            let (listener, dns) = bind(&network.namespace_file(host), port).map_err(error())?;
            runtime.spawn(forward(listener, name.clone(), port));
            runtime.spawn(resolve(dns));
        }
        Ok(Self { _runtime: runtime })
    }
}

/// Checks that the endpoint accepts connections. Other URLs than those that the relay supports are left to the daemons.
///
/// # Errors
/// If the host has no address that accepts a connection.
pub fn probe_otlp_endpoint(url: &str) -> io::Result<()> {
    let Ok(endpoint) = endpoint(url) else { return Ok(()) };
    let mut last_error = io::Error::other("the host has no address");
    for address in endpoint.to_socket_addrs()? {
        match net::TcpStream::connect_timeout(&address, PROBE_TIMEOUT) {
            Ok(_) => return Ok(()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Returns a URL's host and port.
fn endpoint(url: &str) -> io::Result<(String, u16)> {
    let invalid = || io::Error::other("expected http:// or https://, and a host name or an IPv4 address");
    let uri: Uri = url.parse().map_err(|_| invalid())?;
    let default_port = match uri.scheme_str() {
        Some("http") => 80,
        Some("https") => 443,
        _ => return Err(invalid()),
    };
    let host = uri.host().filter(|host| !host.starts_with('[')).ok_or_else(invalid)?;
    Ok((host.to_owned(), uri.port_u16().unwrap_or(default_port)))
}

/// Opens the relay's sockets on one host. A socket stays in the namespace of the thread that created it.
fn bind(namespace_file: &Path, port: u16) -> io::Result<(TcpListener, UdpSocket)> {
    let inside = || {
        network::enter(namespace_file)?;
        let any = Ipv4Addr::UNSPECIFIED;
        io::Result::Ok((net::TcpListener::bind((any, port))?, net::UdpSocket::bind((any, DNS_PORT))?))
    };
    let (listener, dns) = thread::scope(|scope| scope.spawn(inside).join()).expect("binding does not panic")?;
    listener.set_nonblocking(true)?;
    dns.set_nonblocking(true)?;
    Ok((TcpListener::from_std(listener)?, UdpSocket::from_std(dns)?))
}

async fn forward(listener: TcpListener, name: String, port: u16) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((mut inner, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let name = name.clone();
        // Errors only close the connection; the daemon then logs the failed export.
        tokio::spawn(async move {
            let _slot = slot;
            let mut outer = TcpStream::connect((name, port)).await?;
            tokio::io::copy_bidirectional(&mut inner, &mut outer).await
        });
    }
}

async fn resolve(socket: UdpSocket) {
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query).await {
        if let Some(reply) = dns_reply(&query[..length]) {
            drop(socket.send_to(&reply, client).await);
        }
    }
}

/// Answers a DNS query (RFC 1035) for an IPv4 address with 127.0.0.1, and any other with no records.
fn dns_reply(query: &[u8]) -> Option<Vec<u8>> {
    let name_bytes = query.get(DNS_HEADER_BYTES..)?.iter().position(|byte| *byte == 0)? + 1;
    // The question is the name, a type and a class.
    let question = query.get(DNS_HEADER_BYTES..DNS_HEADER_BYTES + name_bytes + 4)?;
    let is_ipv4 = question.ends_with(&[0, 1, 0, 1]);
    // The query's id, the flags of a recursive answer, and the numbers of questions and of three kinds of record.
    let header = [query[0], query[1], 0x81, 0x80, 0, 1, 0, u8::from(is_ipv4), 0, 0, 0, 0];
    // A pointer to the question's name, its type and class, a TTL of 60 s, and four bytes of address.
    let answer: &[u8] = if is_ipv4 { &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 127, 0, 0, 1] } else { &[] };
    Some([&header, question, answer].concat())
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use super::*;

    #[test]
    fn the_port_defaults_by_scheme() {
        assert_eq!(endpoint("https://otlp.example/otlp").unwrap(), ("otlp.example".to_owned(), 443));
        assert_eq!(endpoint("http://192.0.2.1:4318").unwrap(), ("192.0.2.1".to_owned(), 4318));
        assert!(endpoint("collector:4317").is_err());
    }

    #[test]
    fn the_probe_fails_until_the_endpoint_listens() {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let _context = runtime.enter();
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let url = format!("http://{}/otlp", socket.local_addr().unwrap());
        assert_eq!(probe_otlp_endpoint(&url).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        let _listener = socket.listen(1).unwrap();
        probe_otlp_endpoint(&url).unwrap();
    }

    #[test]
    fn a_truncated_dns_query_gets_no_reply() {
        let query = b"id\x01\0\0\x01\0\0\0\0\0\0\x01a\0\0\x01\0\x01";
        assert!(dns_reply(query).unwrap().ends_with(&[127, 0, 0, 1]));
        assert!((0..query.len()).all(|length| dns_reply(&query[..length]).is_none()));
    }

    #[test]
    fn a_host_reaches_the_endpoint_under_any_outside_address() {
        if pflex_testing::skip_for(Network::is_allowed().err()) {
            return;
        }
        let collector = net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = collector.local_addr().unwrap().port();
        let network = Network::create(vec!["a".to_owned()]).unwrap();
        let _relay = OtlpRelay::start(&format!("http://127.0.0.1:{port}"), &network, &[Host(0)]).unwrap();
        for address in ["127.0.0.1", "192.0.2.1"] {
            let send = || {
                network::enter(&network.namespace_file(Host(0))).unwrap();
                net::TcpStream::connect((address, port)).unwrap().write_all(address.as_bytes()).unwrap();
            };
            thread::scope(|scope| scope.spawn(send).join()).unwrap();
            let mut received = String::new();
            collector.accept().unwrap().0.read_to_string(&mut received).unwrap();
            assert_eq!(received, address);
        }
    }
}
