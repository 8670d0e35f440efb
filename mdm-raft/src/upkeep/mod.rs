//! The leader's reconciler: compares heartbeats and health reports (`liveness`) with the replicated state, and proposes
//! the resulting commands.
//!
//! Reading order:
//!
//! - `worker`: the loop that polls, probes and proposes
//! - `chapter`: leadership marks
//! - `judgement`: failure detection verdicts as commands
//! - `homes`: rebuild targets for lost replicas
//! - `leads`: balancing of primaries
//! - `moves`: drains and rebalances
//! - `maintenance`: entry into protected maintenance
//! - `scrubs`: scrub scheduling and disk faults
//! - `health`: status transitions and samples
//! - `reach`: servers that clients cannot reach
//! - `filling`: pool fullness
//! - `cuts`: snapshot barriers, driven by `api::cuts`
//! - `schedules`: scheduled snapshots and their retention
//!
//! Only the leader decides. Each verdict takes effect as a logged command that names the process concerned, so a late
//! verdict cannot affect that process's successor.

mod chapter;
pub mod cuts;
pub(crate) mod filling;
mod health;
pub(crate) mod homes;
mod judgement;
pub(crate) mod leads;
pub(crate) mod maintenance;
pub(crate) mod moves;
mod reach;
pub mod schedules;
pub(crate) mod scrubs;
mod worker;

pub use worker::run;
