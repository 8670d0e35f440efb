//! The replicated metadata manager: one Raft group that owns topology, volumes, placement, health and authorisation.
//!
//! Reading order: [`command`], [`state`] and [`placement`] decide what a command does, without I/O; [`raft`] orders
//! commands and keeps them, the state they lead to and the snapshots of it; [`liveness`] has what the leader hears of the
//! others, [`api`] takes requests, [`authority`] signs for processes, [`upkeep`] is what the leader does of itself, and [`daemon`] puts a process together.

pub mod api;
pub mod authority;
pub mod backup;
pub mod command;
pub mod daemon;
pub mod liveness;
pub mod metrics;
pub mod placement;
pub mod raft;
pub mod state;
#[cfg(test)]
mod testing;
pub mod upkeep;
pub mod watch;

/// The types `build.rs` generates from this crate's own `.proto` files.
pub mod pb {
    #![allow(missing_docs, unreachable_pub, clippy::all, clippy::unwrap_used)]
    include!(concat!(env!("OUT_DIR"), "/mdm_proto.rs"));

    /// All of them as one descriptor set, for the reflection service.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/mdm_descriptors.bin"));
}
