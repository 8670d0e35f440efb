//! The Raft layer: the log in one RocksDB, the state machine in another, snapshots, and the network between members.
//!
//! Reading order: `openraft_types` (what openraft is parametrised by), `record_codec` (records on disk and wire),
//! `durable_fs`, `store_identity` and `abort_on_store_failure` (a store's ground rules), `log_store`,
//! `replicated_clock`, `state_store`, `snapshot`, `network`, and `group`, the only part the rest of the MDM uses.
//!
//! Invariants:
//! - a vote or an entry is durable before it is acknowledged, in the order in which openraft wrote them;
//! - the log is purged only up to a durable snapshot;
//! - nothing is retried after a failed sync: the process stops.

mod abort_on_store_failure;
mod durable_fs;
mod free_space_and_reserve;
pub mod group;
pub mod log_store;
pub mod network;
mod offline_address_change;
pub mod openraft_types;
mod proposal_trace_timings;
pub mod record_codec;
pub mod replicated_clock;
pub mod snapshot;
pub mod state_store;
mod store_error;
mod store_from_backup;
mod store_identity;
mod store_swap;
#[cfg(test)]
mod tests;

pub use abort_on_store_failure::{FatalHook, stop_process};
pub use free_space_and_reserve::{DiskSpace, SpaceLevel};
pub use group::{
    Committed, Group as RaftGroup, GroupConfig, GroupStatus, LeaderInfo, LeaderView, MemberStatus, MembershipError,
    OpenError, ProposeError, ReadError, Role,
};
pub use network::fault_injection::FaultInjector;
pub use offline_address_change::OfflineStore;
pub(crate) use openraft_types::EncodedCommand;
pub use openraft_types::MdmNode;
pub use proposal_trace_timings::StageLatencies;
pub use store_error::StoreError;
pub use store_identity::StoreIdentity;
