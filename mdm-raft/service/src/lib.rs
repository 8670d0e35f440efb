//! The MDM's service, on top of `pflex_mdm_core`, which decides, and `pflex_mdm_raft`, which replicates.
//!
//! Reading order: [`api`] serves requests, [`liveness`] tracks heartbeats and health reports on the leader,
//! [`reconciler`] acts on them, and [`daemon`] assembles the process.

pub mod api;
pub mod certificate_authority;
pub mod daemon;
pub mod daemon_ports;
pub mod liveness;
pub mod metrics;
pub mod reconciler;
