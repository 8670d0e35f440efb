//! Failure detection on the leader, based on heartbeats (safety rule S23). This is soft state: a new leader starts from
//! scratch.
//!
//! Reading order: `tracker` (pure: heartbeats and verdicts per SDS), `device` (the same per device),
//! `mass_failure` (S23), `isolation` (S41), `handle` (the tracker behind its lock), `slow_disks` (slow disk
//! detection), `health_reports` (the separate 10 s health reports), `clock_skew` (wall clock skew),
//! `timers` and `progress` (stall detection).
//!
//! This module takes no action: `reconciler` turns its findings into commands.

mod clock_skew;
mod device;
mod handle;
pub(crate) mod health_reports;
pub(crate) mod isolation;
pub(crate) mod links;
pub(crate) mod mass_failure;
mod progress;
pub(crate) mod slow_disks;
pub(crate) mod timers;
pub(crate) mod tracker;

pub use handle::Liveness;
pub use health_reports::Reports;

pub(crate) use device::{DeviceHeartbeat, Resync};
pub(crate) use handle::{MetadataReports, StreamId};
pub(crate) use health_reports::MAX_METRICS;
pub(crate) use progress::ProgressReport;
pub(crate) use tracker::{ParsedHeartbeat, ProcessStatus};
