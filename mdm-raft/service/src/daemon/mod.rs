//! The MDM process: configuration, startup and graceful shutdown.
//!
//! Startup order: store, Raft (on its own runtime), map feed, API port, reconciler. Shutdown order: transfer leadership
//! while the API still answers, end the streams, stop the API, then stop Raft and the stores.

mod address_change;
mod admission;
mod announcement;
mod certificate;
mod config;
mod joining_store;
mod networks;
mod restore;
mod restored_ca;
mod restored_catalog;
mod run;
mod secure_bootstrap;
mod supersession;

pub use crate::api::Limits;
pub use address_change::{NewAddress, ReaddressError, Readdressed, readdress};
pub use config::{ConfigError, JoinFile, MdmConfig, MdmConfigFile, MemberFile};
pub use restore::{RestoreError, Restored, check_restore, check_restore_from_servers, restore, restore_from_servers};
pub use restored_ca::recertify;
pub use restored_catalog::adopt_catalog;
pub use run::{DaemonError, init, run};
pub use secure_bootstrap::{BootstrapError, FIRST_MDM, InitialCredentials, bootstrap_secured};
