//! The Raft layer: the log in one RocksDB, the state machine in another, snapshots, and the network between members.
//!
//! Reading order: `openraft_types` (what openraft is parametrised by), `record_codec` (records on disk and wire),
//! `durable_fs`, `store_identity` and `fatal` (a store's ground rules), `log_store`,
//! `replicated_clock`, `state_store`, `snapshot`, `network`, and `group`, through which the MDM uses them.
//!
//! Invariants:
//! - a vote or an entry is durable before it is acknowledged, in the order in which openraft wrote them;
//! - the log is purged only up to a durable snapshot;
//! - nothing is retried after a failed sync: the process stops.

mod disk_space;
mod durable_fs;
mod fatal;
pub mod group;
pub mod log_store;
pub mod network;
mod offline;
pub mod openraft_types;
#[cfg(feature = "planted-bugs")]
mod planted_bugs;
pub mod record_codec;
pub mod replicated_clock;
mod restore;
pub mod snapshot;
pub mod state_store;
mod store_error;
mod store_identity;
mod store_swap;
#[cfg(test)]
mod tests;
mod timings;
pub mod watch;

pub use disk_space::{DiskSpace, SpaceLevel};
pub use fatal::{FatalHook, stop_process};
pub use group::{
    Committed, Group as RaftGroup, GroupConfig, GroupStatus, LeaderInfo, LeaderView, MemberStatus, MembershipError,
    OpenError, ProposeError, ReadError, Role,
};
pub use network::{fault_injection::FaultInjector, relayed_calls::RelayedCall};
pub use offline::OfflineStore;
pub use openraft_types::EncodedCommand;
pub use openraft_types::MemberRecord;
pub use store_error::StoreError;
pub use store_identity::StoreIdentity;
pub use timings::StageLatencies;

/// The types that `build.rs` generates.
pub mod pb {
    #![allow(missing_docs, unreachable_pub, clippy::all, clippy::unwrap_used)]
    include!(concat!(env!("OUT_DIR"), "/pflex.mdm.raft.v1.rs"));
}
