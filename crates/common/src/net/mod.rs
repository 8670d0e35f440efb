//! Every socket of every component is opened here, so that certificates, limits and fault injection have one place.
//!
//! Whatever listens or connects is given a [`TlsContext`]. Traffic between hosts uses TLS once that has certificates.
//!
//! The modules depend one way: addresses, peers and certificate checks know nothing of [`tls_context`], and listeners,
//! gRPC channels and [`data_connection`] are built on it.

mod accept;
mod certificate_problem;
mod connection_slots;
pub mod data_connection;
mod endpoint;
mod fetch_health_or_metrics;
mod grpc_channel;
mod integrity_cipher_suite;
mod listen;
mod listen_and_advertised_address;
mod peer_address_and_uid;
mod plaintext_shutoff;
#[cfg(test)]
mod tests;
pub mod tls_context;
mod trust_store_and_verifiers;

pub use accept::{AcceptedConnection, ConnectionLimits, Https, Incoming};
pub use certificate_problem::CertificateProblem;
pub use connection_slots::{ConnectionSlot, ConnectionSlots, raise_file_limit};
pub use endpoint::{
    ConnectError, Dial, Endpoint, ParseEndpointError, connect_data, server_name, set_data_socket_options,
};
pub(crate) use endpoint::{first_to_connect, resolve};
pub use fetch_health_or_metrics::fetch_page;
pub use grpc_channel::connect_lazy;
pub use listen::{ListenError, Listener, all_addresses, incoming, incoming_with_limits, listen, listen_on_all};
pub use listen_and_advertised_address::{Port, PortConfig, resolve_ports};
pub use peer_address_and_uid::Peer;
pub use plaintext_shutoff::PlaintextStream;
pub use tls_context::TlsContext;
pub use trust_store_and_verifiers::ExpectedPeer;
