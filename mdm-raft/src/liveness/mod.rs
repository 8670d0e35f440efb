//! Failure detection on the leader, based on heartbeats (S23). This is soft state: a new leader starts from scratch.
//!
//! Reading order: `tracker` (pure: heartbeats and verdicts per SDS), `device_io_progress` (the same per device),
//! `mass_failure_guard` (S23), `shared_tracker` (the tracker behind its lock), `slow_disks` (slow disk detection),
//! `health_reports` (the separate 10 s health reports), `clock_skew` (wall clock skew), `progress_timers` and
//! `progress_and_stall_types` (stall detection).
//!
//! This module takes no action: `reconciler` turns its findings into commands.

mod clock_skew;
mod device_io_progress;
pub(crate) mod health_reports;
pub(crate) mod mass_failure_guard;
mod progress_and_stall_types;
pub(crate) mod progress_timers;
mod shared_tracker;
pub(crate) mod slow_disks;
pub(crate) mod tracker;

pub use health_reports::Reports;
pub use shared_tracker::Liveness;

pub(crate) use device_io_progress::{DeviceHeartbeat, NoSpaceReplicas, ReportedScrub, Resync};
pub(crate) use health_reports::MAX_METRICS;
pub(crate) use progress_and_stall_types::{ProgressReport, Stall};
pub(crate) use shared_tracker::StreamId;
pub(crate) use tracker::{ParsedHeartbeat, ProcessStatus};
