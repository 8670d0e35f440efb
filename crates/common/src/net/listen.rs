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
    TcpListener::bind(endpoint.to_string()).await.map_err(|source| {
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
    async fn the_error_names_a_port_that_is_in_use() {
        let first = listen("data", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", first.local_addr().unwrap().port());
        let error = listen("data", &endpoint).await.unwrap_err();
        assert!(error.to_string().starts_with(&format!("data port {endpoint} is taken")));
    }
}
