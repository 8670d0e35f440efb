//! Every socket of every component is opened here, so that certificates, limits and fault injection have one place.
//!
//! Traffic between hosts uses TLS once the process has installed an [`identity`].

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
mod trust;

pub use announced::{Port, Written, ports};
pub use certificate_problem::CertificateProblem;
pub use endpoint::{ConnectError, Endpoint, ParseEndpointError, connect_data, tune_data};
pub use guard::{ConnectionLimits, Guarded, Https, Incoming};
pub use listen::{ListenError, incoming, incoming_within, listen};
pub use page::fetch_page;
pub use peer::{Peer, trust_loopback};
pub use plain::Plain;
pub use secured::server_name;
pub use slots::{Slot, Slots};
pub use trust::Expected;
