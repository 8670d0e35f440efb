//! Per-device state derived from heartbeats: IO progress and resync rate. Pure.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use pflex_common::display::format_duration;
use pflex_proto::ids::{DeviceId, Incarnation, PgId, Revision};

use super::slow::Disk;
use crate::state::{
    Room,
    model::{DeviceFaults, ScrubFound},
};

/// Minimum interval between two heartbeats for computing a rate.
const LEAST_INTERVAL_MS: u128 = 100;

/// Replicas that cannot be resynced because their device is full.
pub(crate) type Refused = BTreeSet<(PgId, DeviceId)>;

/// The per-device part of a heartbeat.
#[derive(Clone, Debug)]
pub(crate) struct HeardDevice {
    pub(crate) device: DeviceId,
    pub(crate) incarnation: Incarnation,
    pub(crate) completed_ios: u64,
    pub(crate) waiting: bool,
    pub(crate) failed: Option<String>,
    /// Resync bytes that may remain to be sent, and bytes sent since the process started.
    pub(crate) resync: (u64, u64),
    /// Disk operations and their total latency in microseconds, since the process started.
    pub(crate) disk: (u64, u64),
    /// The fault counters of this incarnation.
    pub(crate) faults: DeviceFaults,
    pub(crate) scrub: HeardScrub,
    /// Number of durable journal groups (S26).
    pub(crate) journal_groups: u64,
    /// Replicas that this device, as primary, cannot resync because their devices are full.
    pub(crate) no_room: Vec<(PgId, DeviceId)>,
    /// Free space; `None` if the server does not report it.
    pub(crate) room: Option<Room>,
}

/// A device's progress in a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct HeardScrub {
    /// The scrub pass that the device is working on; 0 if none.
    pub(crate) pass: u64,
    pub(crate) done: bool,
    /// The map revision that determined which placement groups the device scrubs as primary.
    pub(crate) as_of: Revision,
    /// The results of this pass.
    pub(crate) found: ScrubFound,
}

/// The resync progress of the placement groups for which a device is the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Resync {
    /// Upper bound on the bytes still to be sent.
    pub(crate) left_bytes: u64,
    /// Exponential moving average over recent heartbeats.
    pub(crate) bytes_per_second: u64,
}

/// The tracked state of one device of an SDS process.
#[derive(Debug)]
pub(super) struct DeviceEntry {
    pub(super) incarnation: Incarnation,
    completed_ios: u64,
    /// When the device last completed an IO or was idle.
    progress: Instant,
    failed: Option<String>,
    pub(super) resync: Resync,
    pub(super) faults: DeviceFaults,
    pub(super) scrub: HeardScrub,
    pub(super) journal_groups: u64,
    pub(super) no_room: Vec<(PgId, DeviceId)>,
    pub(super) room: Option<Room>,
    /// Resync bytes sent as of the last rate sample, and the time of that sample.
    resync_sent: (u64, Instant),
    disk: (u64, u64),
}

impl DeviceEntry {
    pub(super) fn new(heard: &HeardDevice, now: Instant) -> Self {
        Self {
            incarnation: heard.incarnation,
            completed_ios: heard.completed_ios,
            progress: now,
            failed: None,
            resync: Resync::default(),
            faults: heard.faults,
            scrub: heard.scrub,
            journal_groups: heard.journal_groups,
            no_room: Vec::new(),
            room: heard.room,
            resync_sent: (heard.resync.1, now),
            disk: heard.disk,
        }
    }

    pub(super) fn update(&mut self, heard: &HeardDevice, now: Instant) {
        if !heard.waiting || heard.completed_ios != self.completed_ios || heard.incarnation != self.incarnation {
            self.progress = now;
        }
        let (left_bytes, sent) = heard.resync;
        let (sent_before, at) = self.resync_sent;
        let took_ms = now.saturating_duration_since(at).as_millis();
        self.resync.left_bytes = left_bytes;
        if took_ms >= LEAST_INTERVAL_MS {
            let rate = u128::from(sent.saturating_sub(sent_before)) * 1_000 / took_ms;
            let rate = u64::try_from(rate).unwrap_or(u64::MAX);
            let before = self.resync.bytes_per_second;
            // Smooth the rate, but drop it to zero as soon as the resync is finished.
            let smooth = if before == 0 { rate } else { before / 10 * 7 + rate / 10 * 3 };
            self.resync.bytes_per_second = if left_bytes == 0 && rate == 0 { 0 } else { smooth };
            self.resync_sent = (sent, now);
        }
        self.disk = heard.disk;
        (self.faults, self.scrub) = (heard.faults, heard.scrub);
        self.journal_groups = heard.journal_groups;
        self.room = heard.room;
        self.incarnation = heard.incarnation;
        self.completed_ios = heard.completed_ios;
        self.failed.clone_from(&heard.failed);
        self.no_room.clone_from(&heard.no_room);
    }

    pub(super) const fn disk(&self) -> Disk {
        Disk { incarnation: self.incarnation, ios: self.disk.0, us: self.disk.1 }
    }

    /// Restarts the stall timer, because the leader itself was paused.
    pub(super) const fn excused(&mut self, now: Instant) {
        self.progress = now;
    }

    /// Returns why the device is unhealthy, as a phrase to follow its name, or `None` if it is healthy.
    pub(super) fn sick(&self, now: Instant, stalled_after: Duration) -> Option<String> {
        if let Some(why) = &self.failed {
            return Some(format!("failed: {why}"));
        }
        let stalled = now.saturating_duration_since(self.progress);
        (stalled >= stalled_after).then(|| format!("completed no IO for {}", format_duration(stalled)))
    }
}
