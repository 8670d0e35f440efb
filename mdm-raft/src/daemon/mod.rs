//! One MDM process: its configuration, its start, its clean end.
//!
//! Start order: store, Raft (own runtime), map feed, API port, upkeep. End: leadership goes over while the API still
//! answers, then streams end, then the API, then Raft and the stores.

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
pub use found::{FIRST, FoundError, Founding, found};
pub use readdress::{NewAddress, ReaddressError, Readdressed, readdress};
pub use recertify::recertify;
pub use restore::{RestoreError, Restored, check_restore, check_restore_from_servers, restore, restore_from_servers};
pub use run::{DaemonError, init, run};
