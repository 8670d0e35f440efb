//! Failure detection on the leader, based on heartbeats (S23). This is soft state: a new leader starts from scratch.
//!
//! Reading order: `tracker` (pure: heartbeats and verdicts per SDS), `device_state` (the same per device),
//! `mass_failure_guard` (the mass-failure guard, S23), `shared_tracker` (the tracker behind its lock), `slow_disks`
//! (slow disk detection), `health_reports` (the separate 10 s health reports), `clock_skew` (wall clock skew),
//! `progress_timers` and `stall` (stall detection).
//!
//! This module takes no action: `reconciler` turns its findings into commands.

pub(crate) mod brake;
mod clocks;
mod device;
mod handle;
pub(crate) mod progress;
pub(crate) mod reports;
pub(crate) mod slow;
mod stall;
pub(crate) mod tracker;

pub use handle::Liveness;
pub use reports::Reports;

pub(crate) use device::{DeviceHeartbeat, NoSpaceReplicas, ReportedScrub, Resync};
pub(crate) use handle::StreamId;
pub(crate) use reports::MAX_METRICS;
pub(crate) use stall::{Condition, Stall};
pub(crate) use tracker::{ParsedHeartbeat, ProcessStatus};
