//! Every socket of every component is opened here, so that certificates, limits and fault injection have one place.
//!
//! Whatever listens or connects is given a [`TlsContext`]. Traffic between hosts uses TLS once that has certificates.
//!
//! The modules depend one way: addresses, peers and certificate checks know nothing of [`identity`], and listeners,
//! channels and [`data`] connections are built on it.

mod announced;
mod certificate_problem;
pub mod data;
mod endpoint;
mod guard;
pub mod identity;
mod integrity;
mod listen;
mod page;
mod peer;
mod plain;
mod secured;
mod slots;
#[cfg(test)]
mod tests;
mod trust;

pub use announced::{Port, PortConfig, resolve_ports};
pub use certificate_problem::CertificateProblem;
pub use endpoint::{ConnectError, Endpoint, ParseEndpointError, connect_data, server_name, set_data_socket_options};
pub use guard::{AcceptedConnection, ConnectionLimits, Https, Incoming};
pub use identity::TlsContext;
pub use listen::{ListenError, incoming, incoming_with_limits, listen};
pub use page::fetch_page;
pub use peer::Peer;
pub use plain::PlaintextStream;
pub use secured::connect_lazy;
pub use slots::{ConnectionSlot, ConnectionSlots};
pub use trust::ExpectedPeer;
