//! Per-device state derived from heartbeats: IO progress and resync rate. Pure.

use std::time::{Duration, Instant};

use pflex_common::display::format_duration;
use pflex_mdm_core::{
    planner::scrub::ReportedScrub,
    state::{DeviceSpace, model::DeviceFaults},
};
use pflex_proto::ids::{DeviceId, Incarnation, PgId};

use super::slow_disks::DiskLatency;

/// Minimum interval between two heartbeats for computing a resync rate.
const MIN_INTERVAL_MS: u128 = 100;

/// The part of a server's heartbeat that describes one of its devices.
#[derive(Clone, Debug)]
pub(crate) struct DeviceHeartbeat {
    pub(crate) device: DeviceId,
    pub(crate) incarnation: Incarnation,
    pub(crate) completed_ios: u64,
    pub(crate) waiting: bool,
    pub(crate) failed: Option<String>,
    /// Resync bytes that may remain to be sent, and bytes sent since the process started.
    pub(crate) resync: (u64, u64),
    /// Disk operations and their total latency in microseconds, since the process started.
    pub(crate) disk: (u64, u64),
    /// For how long the disk has completed only a few operations, and has always had a very slow one.
    pub(crate) crawling_for: Duration,
    /// The device's disk fault counters since it was last opened (its incarnation).
    pub(crate) faults: DeviceFaults,
    pub(crate) scrub: ReportedScrub,
    /// Number of record groups that the device has made durable in its journal. A lower number later reveals a
    /// rolled-back disk (safety rule S26).
    pub(crate) journal_groups: u64,
    /// Replicas that this device, as primary, cannot resync because their devices are full.
    pub(crate) no_space: Vec<(PgId, DeviceId)>,
    /// The device's free space from a heartbeat; `None` if its server does not report it.
    pub(crate) space: Option<DeviceSpace>,
}

/// The resync progress of the placement groups for which a device is the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Resync {
    /// An estimate of the bytes that a device, as primary, has yet to send to resync other replicas.
    pub(crate) left_bytes: u64,
    /// The resync rate: an exponential moving average over recent heartbeats.
    pub(crate) bytes_per_second: u64,
}

/// What the leader tracks about one device from its server's heartbeats.
#[derive(Debug)]
pub(super) struct DeviceEntry {
    pub(super) incarnation: Incarnation,
    completed_ios: u64,
    /// When the device last completed an IO or was idle.
    last_progress: Instant,
    failed: Option<String>,
    pub(super) crawling_for: Duration,
    pub(super) resync: Resync,
    pub(super) faults: DeviceFaults,
    pub(super) scrub: ReportedScrub,
    pub(super) journal_groups: u64,
    pub(super) no_space: Vec<(PgId, DeviceId)>,
    pub(super) space: Option<DeviceSpace>,
    /// Resync bytes sent as of the last rate sample, and the time of that sample.
    resync_sent: (u64, Instant),
    disk: (u64, u64),
}

impl DeviceEntry {
    pub(super) fn new(heartbeat: &DeviceHeartbeat, now: Instant) -> Self {
        Self {
            incarnation: heartbeat.incarnation,
            completed_ios: heartbeat.completed_ios,
            last_progress: now,
            failed: None,
            crawling_for: Duration::ZERO,
            resync: Resync::default(),
            faults: heartbeat.faults,
            scrub: heartbeat.scrub,
            journal_groups: heartbeat.journal_groups,
            no_space: Vec::new(),
            space: heartbeat.space,
            resync_sent: (heartbeat.resync.1, now),
            disk: heartbeat.disk,
        }
    }

    pub(super) fn update(&mut self, heartbeat: &DeviceHeartbeat, now: Instant) {
        if !heartbeat.waiting
            || heartbeat.completed_ios != self.completed_ios
            || heartbeat.incarnation != self.incarnation
        {
            self.last_progress = now;
        }
        let (left_bytes, sent) = heartbeat.resync;
        let (sent_before, at) = self.resync_sent;
        let took_ms = now.saturating_duration_since(at).as_millis();
        self.resync.left_bytes = left_bytes;
        if took_ms >= MIN_INTERVAL_MS {
            let rate = u128::from(sent.saturating_sub(sent_before)) * 1_000 / took_ms;
            let rate = u64::try_from(rate).unwrap_or(u64::MAX);
            let before = self.resync.bytes_per_second;
            // Smooth the rate, but drop it to zero as soon as the resync is finished.
            let smooth = if before == 0 { rate } else { before / 10 * 7 + rate / 10 * 3 };
            self.resync.bytes_per_second = if left_bytes == 0 && rate == 0 { 0 } else { smooth };
            self.resync_sent = (sent, now);
        }
        self.disk = heartbeat.disk;
        self.crawling_for = heartbeat.crawling_for;
        self.faults = heartbeat.faults;
        self.scrub = heartbeat.scrub;
        self.journal_groups = heartbeat.journal_groups;
        self.space = heartbeat.space;
        self.incarnation = heartbeat.incarnation;
        self.completed_ios = heartbeat.completed_ios;
        self.failed.clone_from(&heartbeat.failed);
        self.no_space.clone_from(&heartbeat.no_space);
    }

    pub(super) const fn disk(&self) -> DiskLatency {
        DiskLatency { incarnation: self.incarnation, ios: self.disk.0, us: self.disk.1 }
    }

    /// Restarts the timer that detects a hung device, because the MDM leader itself was paused and missed the
    /// heartbeats.
    pub(super) const fn reset_stall_timer(&mut self, now: Instant) {
        self.last_progress = now;
    }

    /// Returns when the device last made progress, unless it has failed or crawls.
    pub(super) fn sound_at(&self) -> Option<Instant> {
        Some(self.last_progress).filter(|_| self.failed.is_none() && self.crawling_for.is_zero())
    }

    /// Returns why the device is unhealthy, as a phrase to follow its name, or `None` if it is healthy.
    pub(super) fn failure_reason(&self, now: Instant, stalled_after: Duration) -> Option<String> {
        if let Some(why) = &self.failed {
            return Some(format!("failed: {why}"));
        }
        let stalled = now.saturating_duration_since(self.last_progress);
        (stalled >= stalled_after).then(|| format!("completed no IO for {}", format_duration(stalled)))
    }

    /// Like [`Self::failure_reason`], for a disk that the cluster can do without.
    pub(super) fn crawl_reason(&self, stalled_after: Duration) -> Option<String> {
        let length = format_duration(self.crawling_for);
        (self.crawling_for >= stalled_after).then(|| format!("completed only a few, very slow operations in {length}"))
    }
}
