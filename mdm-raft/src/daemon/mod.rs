//! The MDM process: configuration, startup and graceful shutdown.
//!
//! Startup order: store, Raft (on its own runtime), map feed, API port, reconciler. Shutdown order: transfer leadership
//! while the API still answers, end the streams, stop the API, then stop Raft and the stores.

mod change_member_addresses;
mod config;
mod init_joining_store;
mod new_ca_after_restore;
mod register_and_report_health;
mod reissue_own_expired_certificate;
mod request_raft_membership;
mod restore_from_backup;
mod run;
mod secure_bootstrap;

pub use crate::api::Limits;
pub use change_member_addresses::{NewAddress, ReaddressError, Readdressed, readdress};
pub use config::{ConfigError, JoinFile, MdmConfig, MdmConfigFile, MemberFile};
pub use new_ca_after_restore::recertify;
pub use restore_from_backup::{
    RestoreError, Restored, check_restore, check_restore_from_servers, restore, restore_from_servers,
};
pub use run::{DaemonError, init, run};
pub use secure_bootstrap::{BootstrapError, FIRST_MDM, InitialCredentials, bootstrap_secured};
