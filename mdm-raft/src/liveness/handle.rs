//! The shared, locked handle to the heartbeat tracker, used by heartbeat streams, the reconciler and token revocation.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use pflex_proto::{
    ids::{DeviceId, Incarnation, KeyId, ProcessId, Revision, SdsId},
    pb::DeviceCensus,
};
use tokio::sync::watch;

use super::{
    device::{HeardScrub, Refused, Resync},
    slow::Disk,
    tracker::{Findings, Heard, Known, Lives, Thresholds, Tracker},
};
use crate::state::{
    DeviceFacts, State,
    model::{DeviceFaults, Settings},
};

/// Identifies one heartbeat stream, to distinguish it from earlier streams of the same SDS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StreamId(pub(super) u64);

/// The leader's heartbeat and failure detection state. Clones share it.
#[derive(Clone)]
pub struct Liveness(Arc<Inner>);

struct Inner {
    tracker: Mutex<Tracker>,
    /// The last usage count of each device. Not cleared by a reset, which may come after a server has sent its count.
    counts: Mutex<BTreeMap<DeviceId, Arc<DeviceCensus>>>,
    next_stream: AtomicU64,
    /// Incremented on every heartbeat, which may confirm a map revision.
    beats: watch::Sender<u64>,
}

impl Default for Liveness {
    fn default() -> Self {
        Self(Arc::new(Inner {
            tracker: Mutex::default(),
            counts: Mutex::default(),
            next_stream: AtomicU64::new(1),
            beats: watch::channel(0).0,
        }))
    }
}

impl Liveness {
    pub(crate) fn open_stream(&self) -> StreamId {
        StreamId(self.0.next_stream.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn beat(&self, stream: StreamId, heard: &Heard) {
        self.tracker().beat(Instant::now(), stream, heard);
        self.0.beats.send_modify(|count| *count += 1);
    }

    pub(crate) fn stream_opened(&self, sds: SdsId) {
        self.tracker().stream_opened(Instant::now(), sds);
    }

    /// See [`Tracker::streams_without_beats`].
    pub(crate) fn streams_without_beats(&self) -> Vec<SdsId> {
        self.tracker().streams_without_beats(Instant::now())
    }

    pub(crate) fn stream_ended(&self, sds: SdsId, stream: StreamId) {
        self.tracker().stream_ended(Instant::now(), sds, stream);
    }

    /// See [`Tracker::left`].
    pub(crate) fn left(&self, sds: SdsId, process: ProcessId) {
        self.tracker().left(Instant::now(), sds, process);
    }

    /// Returns the newest map revision that this SDS process has reported as applied.
    pub(crate) fn applied(&self, sds: SdsId, process: ProcessId) -> Option<Revision> {
        self.tracker().applied(sds, process)
    }

    /// Returns the names of the live SDSs that have not yet confirmed that they verify tokens with secret generation
    /// `key`.
    pub(crate) fn without_key(&self, state: &State, key: KeyId) -> Vec<String> {
        let tracker = self.tracker();
        let lacks = |sds, process| tracker.newest_key(sds, process).is_none_or(|newest| newest < key);
        state.live_sds().filter(|(sds, process)| lacks(sds.id, *process)).map(|(sds, _)| sds.name.clone()).collect()
    }

    /// Returns the time since the SDS's last heartbeat, or `None` if it has sent none in this leader term.
    pub(crate) fn silence(&self, sds: SdsId) -> Option<Duration> {
        self.tracker().silence(Instant::now(), sds)
    }

    /// Returns whether a registered SDS process is alive, dead or not yet known.
    pub(crate) fn lives(&self, settings: &Settings, sds: SdsId, process: ProcessId) -> Lives {
        self.tracker().lives(Instant::now(), sds, process, Thresholds::of(settings).silence)
    }

    /// Returns each device's resync progress as primary, from the latest heartbeats.
    pub(crate) fn resync(&self) -> BTreeMap<DeviceId, Resync> {
        self.tracker().resync(Instant::now())
    }

    /// See [`Tracker::no_room`].
    pub(crate) fn no_room(&self) -> Refused {
        self.tracker().no_room(Instant::now())
    }

    /// The inputs of the capacity model.
    pub(crate) fn device_facts(&self) -> DeviceFacts {
        let rooms = self.tracker().rooms(Instant::now());
        DeviceFacts { rooms, counts: self.counts().clone() }
    }

    /// Keeps the usage count of a device, if it comes from the device's own server.
    pub(crate) fn note_count(&self, state: &State, sds: SdsId, count: DeviceCensus) {
        let id = DeviceId(count.device_id);
        if state.device(id).is_some_and(|device| device.sds == sds) {
            let mut counts = self.counts();
            if counts.insert(id, Arc::new(count)).is_none() && counts.len() > state.all_devices().len() {
                counts.retain(|id, _| state.device(*id).is_some());
            }
        }
    }

    /// See [`Tracker::journals`].
    pub(crate) fn journals(&self) -> BTreeMap<DeviceId, (Incarnation, u64)> {
        self.tracker().journals()
    }

    pub(crate) fn disks(&self) -> BTreeMap<DeviceId, Disk> {
        self.tracker().disks()
    }

    /// Returns each device's disk fault counters and scrub progress, from the latest heartbeats.
    pub(crate) fn faults(&self) -> BTreeMap<DeviceId, (DeviceFaults, HeardScrub)> {
        self.tracker().faults(Instant::now())
    }

    /// Returns a receiver that is notified of every heartbeat.
    pub(crate) fn beats(&self) -> watch::Receiver<u64> {
        self.0.beats.subscribe()
    }

    pub(crate) fn reset(&self) {
        self.tracker().reset();
    }

    pub(crate) fn to_probe(&self) -> Vec<(SdsId, ProcessId)> {
        self.tracker().to_probe()
    }

    pub(crate) fn refused(&self, sds: SdsId, process: ProcessId) {
        self.tracker().refused(sds, process);
    }

    pub(crate) fn findings(&self, known: &[Known], thresholds: &Thresholds, second_look: bool) -> Findings {
        self.tracker().findings(Instant::now(), known, thresholds, second_look)
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<DeviceId, Arc<DeviceCensus>>> {
        self.0.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tracker(&self) -> MutexGuard<'_, Tracker> {
        self.0.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
