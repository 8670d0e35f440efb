//! The replicated metadata manager: one Raft group that owns topology, volumes, placement, health and authorisation.
//!
//! Reading order: [`command`], [`state`] and [`placement`] define what a command does, without I/O. [`raft`] replicates
//! commands and persists the log, the state and its snapshots. [`liveness`] tracks heartbeats and health reports on the
//! leader, `health` judges the cluster, [`api`] serves requests, `certificate_authority` is the cluster CA,
//! `reconciler` acts on what the leader observes, and [`daemon`] assembles the process.

pub mod api;
pub mod backup;
pub mod certificate_authority;
pub mod command;
pub mod daemon;
mod health;
pub mod liveness;
pub mod metrics;
pub mod placement;
#[cfg(feature = "planted-bugs")]
mod planted_bugs;
pub mod raft;
pub mod reconciler;
pub mod state;
#[cfg(test)]
mod test_seeds;
pub mod watch_read_without_guard;

/// The types `build.rs` generates from this crate's own `.proto` files.
pub mod pb {
    #![allow(missing_docs, unreachable_pub, clippy::all, clippy::unwrap_used)]
    include!(concat!(env!("OUT_DIR"), "/mdm_proto.rs"));

    /// The protobuf descriptor set of the MDM's own `.proto` files, for the gRPC reflection service.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/mdm_descriptors.bin"));
}
