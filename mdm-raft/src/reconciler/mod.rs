//! The leader's reconciler: compares heartbeats and health reports (`liveness`) with the replicated state, and proposes
//! the resulting commands.
//!
//! Reading order:
//!
//! - `main_loop`: the loop that polls, probes and proposes
//! - `renew_history_marker`: hourly renewal of the leadership mark
//! - `failure_detection`: the failure detector's verdicts as commands
//! - `plan_rebuild_targets`: rebuild targets for lost replicas
//! - `primary_balance`: balancing of primaries
//! - `drain_and_rebalance`: drains and rebalances
//! - `finish_maintenance_entry`: entry into protected maintenance
//! - `scrub_and_disk_faults`: scrub scheduling and disk faults
//! - `record_health_reports`: status transitions and samples
//! - `unreachable_servers`: servers that clients cannot reach
//! - `pool_fullness`: changes of a pool's fullness level
//! - `snapshot::barrier`: snapshot barriers, driven by `api::snapshot::barrier`
//! - `snapshot::schedules`: scheduled snapshots and their retention
//!
//! Only the leader decides. Each verdict takes effect as a logged command that names the process concerned, so a late
//! verdict cannot affect that process's successor.

pub(crate) mod drain_and_rebalance;
mod failure_detection;
pub(crate) mod finish_maintenance_entry;
mod main_loop;
pub(crate) mod plan_rebuild_targets;
pub(crate) mod pool_fullness;
pub(crate) mod primary_balance;
mod record_health_reports;
mod renew_history_marker;
pub(crate) mod scrub_and_disk_faults;
pub mod snapshot;
mod unreachable_servers;

pub use main_loop::run;
