//! Failure detection on the leader, based on heartbeats (safety rule S23). This is soft state: a new leader starts from
//! scratch.
//!
//! Reading order: `tracker` (pure: heartbeats and verdicts per SDS), `device_heartbeat_state` (the same per device),
//! `mass_failure_guard` (S23), `heartbeat_tracker_handle` (the tracker behind its lock), `slow_disks` (slow disk
//! detection), `health_reports` (the separate 10 s health reports), `clock_skew` (wall clock skew),
//! `lag_and_idle_timers` and `stall_report_types` (stall detection).
//!
//! This module takes no action: `reconciler` turns its findings into commands.

mod clock_skew;
mod device_heartbeat_state;
pub(crate) mod health_reports;
mod heartbeat_tracker_handle;
pub(crate) mod lag_and_idle_timers;
pub(crate) mod mass_failure_guard;
pub(crate) mod slow_disks;
mod stall_report_types;
pub(crate) mod tracker;

pub use health_reports::Reports;
pub use heartbeat_tracker_handle::Liveness;

pub(crate) use device_heartbeat_state::{DeviceHeartbeat, NoSpaceReplicas, ReportedScrub, Resync};
pub(crate) use health_reports::MAX_METRICS;
pub(crate) use heartbeat_tracker_handle::StreamId;
pub(crate) use stall_report_types::ProgressReport;
pub(crate) use tracker::{ParsedHeartbeat, ProcessStatus};
