//! The MDM's pure core. It has no runtime, store, clock or randomness: times and random values are arguments.
//!
//! Reading order: [`command`] (what the log holds), [`state`] (what a command does), [`placement`] and [`planner`]
//! (what the leader proposes), and [`health`] (how the cluster is judged).

pub mod backup;
pub mod command;
#[allow(missing_docs, reason = "the names say it")]
pub mod health;
#[allow(missing_docs, reason = "the names say it")]
pub mod messages;
pub mod placement;
pub mod planner;
#[cfg(feature = "planted-bugs")]
pub mod planted_bugs;
#[allow(missing_docs, reason = "the names say it")]
pub mod quorum;
pub mod state;
#[cfg(any(test, feature = "testing"))]
pub mod test_seeds;

/// The types that `build.rs` generates.
pub mod pb {
    #![allow(missing_docs, unreachable_pub, clippy::all, clippy::unwrap_used)]
    include!(concat!(env!("OUT_DIR"), "/mdm_proto.rs"));
}
