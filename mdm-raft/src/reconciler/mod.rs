//! The leader's reconciler: compares heartbeats and health reports (`liveness`) with the replicated state, and proposes
//! the resulting commands.
//!
//! Reading order:
//!
//! - `main_loop`: the loop that polls, probes and proposes
//! - `renew_leadership_mark`: hourly renewal of the leadership mark
//! - `batch_failure_verdicts`: the failure detector's verdicts as commands
//! - `plan_rebuild_targets`: rebuild targets for lost replicas
//! - `primary_balance`: balancing of primaries
//! - `drain_and_rebalance`: drains and rebalances
//! - `finish_maintenance_entry`: entry into protected maintenance
//! - `run_scrubs_log_disk_faults`: scrub scheduling and disk faults
//! - `record_health_reports`: status transitions and samples
//! - `track_client_reachability`: servers that clients cannot reach
//! - `fullness_and_placement_alerts`: changes of a pool's fullness level
//! - `snapshot::barrier`: snapshot barriers, driven by `api::snapshot::barrier`
//! - `snapshot::schedules`: scheduled snapshots and their retention
//! - `volume_backup`: scheduled backups, and the workers of backup jobs
//!
//! Only the leader decides. Each verdict takes effect as a logged command that names the process concerned, so a late
//! verdict cannot affect that process's successor.

mod batch_failure_verdicts;
pub(crate) mod drain_and_rebalance;
pub(crate) mod finish_maintenance_entry;
pub(crate) mod fullness_and_placement_alerts;
mod main_loop;
pub(crate) mod plan_rebuild_targets;
pub(crate) mod primary_balance;
mod record_health_reports;
mod renew_leadership_mark;
pub(crate) mod run_scrubs_log_disk_faults;
pub mod snapshot;
mod track_client_reachability;
pub mod volume_backup;

pub use main_loop::run;
