//! Binds listening sockets, with a clear error when the port is in use.

use std::io;

use tokio::net::TcpListener;

use super::{
    accept::{ConnectionLimits, Incoming},
    endpoint::Endpoint,
    tls_context::TlsContext,
};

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
    listener.map_err(|source| {
        let endpoint = endpoint.clone();
        match source.kind() {
            io::ErrorKind::AddrInUse => ListenError::InUse { plane, endpoint },
            _ => ListenError::Failed { plane, endpoint, source },
        }
    })
}

/// Wraps a listener for tonic's server, with the default limits of a low-traffic port.
pub fn incoming(listener: TcpListener, tls: &TlsContext) -> Incoming {
    incoming_with_limits(listener, ConnectionLimits::new(DEFAULT_MAX_CONNECTIONS), tls)
}

/// Wraps a listener for tonic's gRPC server, with the given connection limits.
pub fn incoming_with_limits(listener: TcpListener, limits: ConnectionLimits, tls: &TlsContext) -> Incoming {
    Incoming::new(listener, limits, tls)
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
