//! The MDM process: configuration, startup and graceful shutdown.
//!
//! Startup order: store, Raft (on its own runtime), map feed, API port, reconciler. Shutdown order: transfer leadership
//! while the API still answers, end the streams, stop the API, then stop Raft and the stores.

mod auto_add_node;
mod certificate_renewal;
mod config;
mod join;
mod readdress;
mod registration;
mod restore;
mod restore_ca;
mod run;
mod secure_bootstrap;

pub use crate::api::Limits;
pub use config::{ConfigError, JoinFile, MdmConfig, MdmConfigFile, MemberFile};
pub use readdress::{NewAddress, ReaddressError, Readdressed, readdress};
pub use restore::{RestoreError, Restored, check_restore, check_restore_from_servers, restore, restore_from_servers};
pub use restore_ca::recertify;
pub use run::{DaemonError, init, run};
pub use secure_bootstrap::{BootstrapError, FIRST, InitialCredentials, bootstrap_secured};
