//! Binds listening sockets, with a clear error when the port is in use.

use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
    task::{Context, Poll},
};

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};

use super::{
    accept::{ConnectionLimits, Incoming},
    endpoint::{Endpoint, resolve},
    tls_context::TlsContext,
};
use crate::networks::Networks;

/// Connection limit of a control or management port, used only by operators, consoles, probes and the MDM.
const DEFAULT_MAX_CONNECTIONS: usize = 512;
/// The kernel lowers the listen backlog to `net.core.somaxconn`. Thousands of processes connect at once after an MDM
/// dies. Tokio's backlog of 128 would overflow, and TCP resends a dropped SYN only after a second.
const BACKLOG: i32 = i32::MAX;

/// Failure to bind a port.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The address to listen on is already in use.
    #[error("{plane} port {endpoint} is taken; stop the process that has it or configure another port")]
    InUse {
        /// The purpose of the port that is already in use, for the error message.
        plane: &'static str,
        /// The listen address that is already in use.
        endpoint: Endpoint,
    },
    /// Binding failed for another reason than a port in use: no such address, no permission.
    #[error("cannot listen on {plane} port {endpoint}")]
    Failed {
        /// The purpose of the port that could not be bound, for the error message.
        plane: &'static str,
        /// The listen address that could not be bound.
        endpoint: Endpoint,
        /// The operating system's error from binding the port.
        #[source]
        source: io::Error,
    },
}

/// Binds and listens. `plane` is what a person calls the port ("data", "client API").
///
/// # Errors
/// See [`ListenError`].
pub async fn listen(plane: &'static str, endpoint: &Endpoint) -> Result<TcpListener, ListenError> {
    let listener = TcpListener::bind(endpoint.to_string()).await.and_then(|listener| {
        // A second `listen` only changes the backlog.
        rustix::net::listen(&listener, BACKLOG)?;
        Ok(listener)
    });
    listener.map_err(|source| ListenError::new(plane, endpoint, source))
}

/// Like [`listen`], on [all addresses](all_addresses) of this host.
///
/// # Errors
/// See [`ListenError`].
pub async fn listen_on_all(
    plane: &'static str,
    endpoint: &Endpoint,
    networks: &Networks,
) -> Result<Listener, ListenError> {
    match all_addresses(plane, endpoint, networks).await?.as_slice() {
        [] => listen(plane, endpoint).await.map(Listener::from),
        all => Listener::bind(all).map_err(|source| ListenError::new(plane, endpoint, source)),
    }
}

/// Returns where a daemon listens in place of `endpoint`: on each of its networks, or else on each address of this host
/// that the name has. Empty if `endpoint` is enough.
///
/// # Errors
/// If the name of one of the daemon's addresses does not resolve, or this host has none of them.
pub async fn all_addresses(
    plane: &'static str,
    endpoint: &Endpoint,
    networks: &Networks,
) -> Result<Vec<SocketAddr>, ListenError> {
    let own = networks.own();
    let mut all = Vec::new();
    let is_present = |address: &SocketAddr| std::net::UdpSocket::bind((address.ip(), 0)).is_ok();
    if own.are_several() && own.as_slice().iter().any(|address| address.host == endpoint.host()) {
        for address in own.as_slice().iter().map(|address| Endpoint::new(&address.host, endpoint.port())) {
            all.extend(resolve(&address).await.map_err(|source| ListenError::new(plane, &address, source))?.first());
        }
        // With none of them, this may be a copy of a host that runs elsewhere.
        let absent = || ListenError::new(plane, endpoint, io::Error::from_raw_os_error(libc::EADDRNOTAVAIL));
        return if all.iter().any(is_present) { Ok(all) } else { Err(absent()) };
    }
    if !endpoint.is_local() {
        all = resolve(endpoint).await.unwrap_or_default();
        all.retain(|address| !address.ip().is_loopback() && is_present(address));
    }
    Ok(if all.len() > 1 { all } else { Vec::new() })
}

/// One port on one or several addresses.
#[derive(Debug)]
pub struct Listener {
    /// Never empty.
    sockets: Vec<TcpListener>,
    turn: AtomicUsize,
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self { sockets: vec![listener], turn: AtomicUsize::new(0) }
    }
}

impl Listener {
    /// Binds each address, at the port that the first one gets. An address need not exist yet, because a host must
    /// start while one of its cables is out.
    ///
    /// # Errors
    /// Any socket error, or if there is no address.
    pub fn bind(addresses: &[SocketAddr]) -> io::Result<Self> {
        let mut sockets = Vec::new();
        let mut port = None;
        for (index, address) in addresses.iter().enumerate() {
            if addresses[..index].contains(address) {
                continue;
            }
            let socket = Socket::new(Domain::for_address(*address), Type::STREAM.nonblocking(), None)?;
            socket.set_reuse_address(true)?;
            if address.is_ipv4() { socket.set_freebind_v4(true) } else { socket.set_freebind_v6(true) }?;
            socket.bind(&SocketAddr::new(address.ip(), port.unwrap_or(address.port())).into())?;
            socket.listen(BACKLOG)?;
            let socket = std::net::TcpListener::from(socket);
            port = Some(socket.local_addr()?.port());
            sockets.push(socket);
        }
        Self::from_std(sockets)
    }

    /// Returns the socket of the first address.
    pub fn first(&self) -> &TcpListener {
        &self.sockets[0]
    }

    /// Accepts a connection on any address.
    ///
    /// # Errors
    /// Any socket error.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|context| self.poll_accept(context)).await
    }

    /// Deregisters the sockets from this thread's reactor.
    ///
    /// # Errors
    /// Any socket error.
    pub fn into_std(self) -> io::Result<Vec<std::net::TcpListener>> {
        self.sockets.into_iter().map(TcpListener::into_std).collect()
    }

    /// Registers sockets with this thread's reactor.
    ///
    /// # Errors
    /// Any socket error, or if there is no socket.
    pub fn from_std(sockets: Vec<std::net::TcpListener>) -> io::Result<Self> {
        if sockets.is_empty() {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let sockets = sockets.into_iter().map(TcpListener::from_std).collect::<Result<_, _>>()?;
        Ok(Self { sockets, turn: AtomicUsize::new(0) })
    }

    /// The addresses take turns, so that a flood on one does not starve the others.
    pub(super) fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        let (before, after) = self.sockets.split_at(self.turn.fetch_add(1, Ordering::Relaxed) % self.sockets.len());
        after
            .iter()
            .chain(before)
            .map(|socket| socket.poll_accept(context))
            .find(Poll::is_ready)
            .unwrap_or(Poll::Pending)
    }
}

impl ListenError {
    fn new(plane: &'static str, endpoint: &Endpoint, source: io::Error) -> Self {
        let endpoint = endpoint.clone();
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::InUse { plane, endpoint },
            _ => Self::Failed { plane, endpoint, source },
        }
    }
}

/// Wraps a listener for tonic's server, with the default limits of a low-traffic port.
pub fn incoming(listener: impl Into<Listener>, tls: &TlsContext) -> Incoming {
    incoming_with_limits(listener, ConnectionLimits::new(DEFAULT_MAX_CONNECTIONS), tls)
}

/// Wraps a listener for tonic's gRPC server, with the given connection limits.
pub fn incoming_with_limits(listener: impl Into<Listener>, limits: ConnectionLimits, tls: &TlsContext) -> Incoming {
    Incoming::new(listener.into(), limits, tls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_burst_of_connections_waits_in_the_backlog() {
        let limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse::<usize>().unwrap();
        let listener = listen("data", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        // Nothing is accepted, so a connection beyond the backlog would never be established.
        for n in 0..limit.min(300) {
            let connected = std::net::TcpStream::connect_timeout(&address, std::time::Duration::from_secs(30));
            assert!(connected.is_ok(), "connection {n}: {connected:?}");
        }
    }

    #[tokio::test]
    async fn the_error_names_a_port_that_is_in_use() {
        let first = listen("data", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", first.local_addr().unwrap().port());
        let error = listen("data", &endpoint).await.unwrap_err();
        assert!(error.to_string().starts_with(&format!("data port {endpoint} is taken")));
    }
}
