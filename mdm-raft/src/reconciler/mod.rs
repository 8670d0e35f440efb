//! The leader's reconciler: compares heartbeats and health reports (`liveness`) with the replicated state, and proposes
//! the resulting commands.
//!
//! Reading order:
//!
//! - `main_loop`: the loop that polls, probes and proposes
//! - `leadership_mark`: hourly renewal of the leadership mark
//! - `failure_detection`: the failure detector's verdicts as commands
//! - `rebuild`: rebuild targets for lost replicas
//! - `primary_balance`: balancing of primaries
//! - `drain_and_rebalance`: drains and rebalances
//! - `maintenance`: entry into protected maintenance
//! - `scrub`: scrub scheduling and disk faults
//! - `health`: status transitions and samples
//! - `client_reachability`: servers that clients cannot reach
//! - `pool_fullness`: changes of a pool's fullness level
//! - `snapshot::barrier`: snapshot barriers, driven by `api::snapshot::barrier`
//! - `snapshot::schedules`: scheduled snapshots and their retention
//!
//! Only the leader decides. Each verdict takes effect as a logged command that names the process concerned, so a late
//! verdict cannot affect that process's successor.

pub(crate) mod drain_and_rebalance;
mod failure_detection;
pub(crate) mod finish_maintenance_entry;
mod health_transitions;
mod main_loop;
pub(crate) mod pool_fullness;
pub(crate) mod primary_balance;
pub(crate) mod rebuild;
mod renew_history_marker;
pub(crate) mod scrub;
pub mod snapshot;
mod unreachable_servers;

pub use main_loop::run;
