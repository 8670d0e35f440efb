//! One probe: a TCP connection that is opened and reset.
//!
//! The peer's kernel answers, and this host's kernel measures the time. So a probe does not wait behind IO or for a
//! busy processor, it takes the route and the firewall rules of the real traffic, and every release answers it.

use std::{
    io,
    net::SocketAddr,
    os::fd::{AsRawFd as _, RawFd},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pflex_links::{Outcome, PROBE_TIMEOUT};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::{net::TcpStream, time::timeout};

use crate::{net::Endpoint, networks::Networks};

/// A slower name lookup yields no probe, because it says nothing about the link.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How many addresses of a host name are tried.
const MAX_ADDRESSES: usize = 4;
/// The largest probe fills a jumbo frame.
const MAX_LARGE_BYTES: usize = 9_000;
/// A large probe begins a TLS record that it never completes, which a port drops without a warning. Up to
/// release 0.5.0 only a data port does.
pub(crate) const LARGE_HEADER: [u8; 5] = [0x16, 3, 1, 0x3f, 0xff];

/// The way to one port.
#[derive(Debug)]
pub(crate) struct Path {
    endpoint: Endpoint,
    /// The address that answered the last probe, so that a working link costs no name lookup.
    answered: Mutex<Option<SocketAddr>>,
}

impl Path {
    pub(crate) const fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, answered: Mutex::new(None) }
    }

    pub(crate) const fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Like [`probe_link`](Self::probe_link), but loses as many probes as the best path does.
    pub(crate) async fn measure_link(&self, networks: &Networks, is_large: bool) -> Option<Outcome> {
        match networks.least_lossy(&self.endpoint) {
            Some(path) => path.probe(is_large).await,
            None => self.probe_link(networks, is_large).await,
        }
    }

    /// Like [`probe`](Self::probe), on all networks that a connection may use. A link works while one of them does.
    pub(crate) async fn probe_link(&self, networks: &Networks, is_large: bool) -> Option<Outcome> {
        let paths = networks.candidates(&self.endpoint);
        if paths.is_empty() {
            return self.probe(is_large).await;
        }
        let mut probes = FuturesUnordered::new();
        let mut failure = None;
        for (path, delay) in paths {
            probes.push(async move {
                tokio::time::sleep(delay).await;
                path.probe(is_large).await
            });
        }
        while let Some(outcome) = probes.next().await {
            if outcome.and_then(Outcome::rtt).is_some() {
                return outcome;
            }
            failure = failure.or(outcome);
        }
        failure
    }

    /// Returns `None` if this host could not send the probe, for example for lack of file descriptors.
    pub(crate) async fn probe(&self, is_large: bool) -> Option<Outcome> {
        let answered = || self.answered.lock().unwrap_or_else(PoisonError::into_inner);
        let known = *answered();
        let addresses = match known {
            Some(address) => vec![address],
            None => timeout(LOOKUP_TIMEOUT, crate::net::resolve(&self.endpoint)).await.ok()?.ok()?,
        };
        let probe = |address| async move { (address, probe(address, is_large).await.ok()) };
        let mut probes: FuturesUnordered<_> = addresses.into_iter().take(MAX_ADDRESSES).map(probe).collect();
        let mut failure = None;
        while let Some((address, outcome)) = probes.next().await {
            if outcome.and_then(Outcome::rtt).is_some() {
                *answered() = Some(address);
                return outcome;
            }
            failure = failure.or(outcome);
        }
        *answered() = None;
        failure
    }
}

async fn probe(address: SocketAddr, is_large: bool) -> io::Result<Outcome> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    // A reset leaves no socket in TIME-WAIT.
    socket.set_linger(Some(Duration::ZERO))?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return failed(error),
        Ok(()) | Err(_) => {}
    }
    let stream = TcpStream::from_std(socket.into())?;
    drop(timeout(PROBE_TIMEOUT, stream.writable()).await);
    // The socket decides, not the timer: this process may have been paused.
    let socket = &*SockRef::from(&stream);
    match socket.take_error()? {
        // The peer has accepted and closed the connection.
        Some(error) if matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) => {}
        Some(error) => return failed(error),
        None if socket.peer_addr().is_err() => return Ok(Outcome::Lost),
        None => {}
    }
    let info = tcp_info(socket.as_raw_fd())?;
    let rtt = Duration::from_micros(info.tcpi_rtt.into());
    let mut packet = if is_large { LARGE_HEADER.to_vec() } else { return Ok(Outcome::Answered(rtt)) };
    packet.resize((info.tcpi_snd_mss as usize).min(MAX_LARGE_BYTES), 0);
    if socket.send_with_flags(&packet, libc::MSG_NOSIGNAL).is_err() {
        return Ok(Outcome::Answered(rtt));
    }
    for pause in [5, 45, 200, 250].map(Duration::from_millis) {
        tokio::time::sleep(pause).await;
        if tcp_info(socket.as_raw_fd())?.tcpi_unacked == 0 {
            return Ok(Outcome::LargeAnswered(rtt));
        }
    }
    Ok(Outcome::LargeLost(rtt))
}

/// What the kernel knows about a connection's peer, without a probe.
pub(crate) struct Silence {
    /// The time since the last acknowledgement, or zero if no data awaits one.
    pub(crate) unacknowledged: Duration,
    /// The time since data last arrived.
    pub(crate) without_data: Duration,
}

impl Silence {
    pub(crate) fn of(connection: RawFd) -> Option<Self> {
        let info = tcp_info(connection).ok()?;
        let unacknowledged_ms = if info.tcpi_unacked > 0 { info.tcpi_last_ack_recv } else { 0 };
        let [unacknowledged, without_data] =
            [unacknowledged_ms, info.tcpi_last_data_recv].map(|ms| Duration::from_millis(ms.into()));
        Some(Self { unacknowledged, without_data })
    }
}

fn failed(error: io::Error) -> io::Result<Outcome> {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkDown, NetworkUnreachable, PermissionDenied};
    match error.kind() {
        ConnectionRefused => Ok(Outcome::Refused),
        HostUnreachable | NetworkUnreachable | NetworkDown | PermissionDenied => Ok(Outcome::Lost),
        _ => Err(error),
    }
}

#[allow(unsafe_code, reason = "no dependency wraps TCP_INFO")]
fn tcp_info(fd: RawFd) -> io::Result<libc::tcp_info> {
    // SAFETY: `tcp_info` consists of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel checks the descriptor, and writes at most `length` bytes to `info`.
    match unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length) } {
        0 => Ok(info),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a listener that never accepts, like a process that is too busy to.
    fn listener(backlog: i32) -> (Socket, Path) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        socket.listen(backlog).unwrap();
        let port = socket.local_addr().unwrap().as_socket().unwrap().port();
        (socket, Path::new(Endpoint::new("localhost", port)))
    }

    #[tokio::test]
    async fn the_kernel_answers_for_a_busy_process_and_refuses_for_a_dead_one() {
        let (socket, path) = listener(16);
        assert!(matches!(path.probe(false).await, Some(Outcome::Answered(_))));
        assert!(matches!(path.probe(true).await, Some(Outcome::LargeAnswered(_))));
        socket.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(path.probe(true).await, Some(Outcome::Refused));
    }

    #[tokio::test]
    async fn a_dropped_packet_is_a_lost_probe() {
        // The kernel drops the packets that exceed the backlog.
        let (_socket, path) = listener(0);
        assert!(matches!(path.probe(false).await, Some(Outcome::Answered(_))));
        assert_eq!(path.probe(false).await, Some(Outcome::Lost));
    }
}
