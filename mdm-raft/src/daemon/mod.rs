//! The MDM process: configuration, startup and graceful shutdown.
//!
//! Startup order: store, Raft (on its own runtime), map feed, API port, reconciler. Shutdown order: transfer leadership
//! while the API still answers, end the streams, stop the API, then stop Raft and the stores.

mod announce;
mod asks;
mod config;
mod found;
mod join;
mod readdress;
mod recertify;
mod restore;
mod run;
mod self_renewal;

pub use crate::api::Limits;
pub use config::{ConfigError, JoinFile, MdmConfig, MdmConfigFile, MemberFile};
pub use found::{BootstrapError, FIRST, InitialCredentials, bootstrap_secured};
pub use readdress::{NewAddress, ReaddressError, Readdressed, readdress};
pub use recertify::recertify;
pub use restore::{RestoreError, Restored, check_restore, check_restore_from_servers, restore, restore_from_servers};
pub use run::{DaemonError, init, run};
