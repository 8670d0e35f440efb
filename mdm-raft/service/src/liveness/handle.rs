//! The shared, locked handle to the heartbeat tracker, used by heartbeat streams, the reconciler and token revocation.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use pflex_links::Arbiter;
use pflex_mdm_core::{
    planner::{rebuild::NoSpaceReplicas, scrub::ReportedScrub},
    state::{
        CodedReports, DeviceReports, State,
        model::{DeviceFaults, Pool, Settings},
    },
};
use pflex_mdm_raft::watch::Watched;
use pflex_proto::{
    ids::{DeviceId, Incarnation, KeyId, ProcessId, Revision, SdsId},
    pb::{DeviceCensus, DeviceMetadata, DiskInfo},
};
use tokio::sync::watch;

use super::{
    device::Resync,
    isolation::{Isolation, Observation},
    slow_disks::DiskLatency,
    tracker::{ParsedHeartbeat, ProcessStatus, RegisteredSds, ScanResult, Thresholds, Tracker},
};

/// Identifies one heartbeat stream, to distinguish it from earlier streams of the same SDS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StreamId(pub(super) u64);

/// Where each device last said that its metadata is; `None` if its server is too old to say.
pub(crate) type MetadataReports = BTreeMap<DeviceId, Option<DeviceMetadata>>;

/// The leader's heartbeat and failure detection state. Clones share it.
#[derive(Clone)]
pub struct Liveness(Arc<Inner>);

struct Inner {
    tracker: Mutex<Tracker>,
    /// The last space usage report of each device. Not cleared when a leadership begins, because a server may already
    /// have sent its report by then.
    usage: Mutex<BTreeMap<DeviceId, Arc<DeviceCensus>>>,
    /// Not cleared either, so that it is known of servers that are down.
    metadata: Mutex<MetadataReports>,
    /// Each device's disk, and when it was reported. Not cleared, because a dead disk is found by its serial number.
    physical_disks: Mutex<BTreeMap<DeviceId, (Instant, DiskInfo)>>,
    coded_pgs: Mutex<CodedReports>,
    /// The links between the processes, and the moment from which their times count.
    links: (Mutex<Arbiter>, Instant),
    isolation: Mutex<Isolation>,
    next_stream: AtomicU64,
    /// Incremented on every server heartbeat, to wake those who wait for servers to apply a map revision.
    heartbeats: watch::Sender<u64>,
    /// The last Raft term for which the tracker was reset.
    reset_term: watch::Sender<u64>,
}

impl Default for Liveness {
    fn default() -> Self {
        Self(Arc::new(Inner {
            tracker: Mutex::default(),
            usage: Mutex::default(),
            metadata: Mutex::default(),
            physical_disks: Mutex::default(),
            coded_pgs: Mutex::default(),
            links: (Mutex::default(), Instant::now()),
            isolation: Mutex::new(Isolation::new(Instant::now())),
            next_stream: AtomicU64::new(1),
            heartbeats: watch::channel(0).0,
            reset_term: watch::channel(0).0,
        }))
    }
}

impl Liveness {
    pub(crate) fn open_stream(&self) -> StreamId {
        StreamId(self.0.next_stream.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn record_heartbeat(&self, stream: StreamId, heartbeat: &ParsedHeartbeat) {
        self.tracker().record_heartbeat(Instant::now(), stream, heartbeat);
        self.isolation().observe(Instant::now(), Observation::Contact);
        self.0.heartbeats.send_modify(|count| *count += 1);
    }

    pub(crate) fn stream_opened(&self, sds: SdsId) {
        self.tracker().stream_opened(Instant::now(), sds);
    }

    pub(crate) fn heartbeat_refused(&self, sds: SdsId) {
        self.tracker().heartbeat_refused(sds);
    }

    /// Returns the servers that keep opening heartbeat streams on which no heartbeat arrives.
    pub(crate) fn streams_without_heartbeats(&self) -> Vec<SdsId> {
        self.tracker().streams_without_heartbeats(Instant::now())
    }

    pub(crate) fn stream_ended(&self, sds: SdsId, stream: StreamId) {
        self.tracker().stream_ended(Instant::now(), sds, stream);
    }

    pub(crate) fn record_shutdown(&self, sds: SdsId, process: ProcessId) {
        self.tracker().record_shutdown(Instant::now(), sds, process);
    }

    /// Returns the newest map revision that this SDS process has reported as applied.
    pub(crate) fn applied(&self, sds: SdsId, process: ProcessId) -> Option<Revision> {
        self.tracker().applied(sds, process)
    }

    /// Counts the pool's live devices whose server, according to its heartbeats, has not applied the pool's newest PG
    /// configurations. A server that has not yet sent this leader a heartbeat counts as lagging.
    pub(crate) fn devices_pending_split(&self, state: &State, pool: &Pool) -> u32 {
        let newest = state.pgs_of(pool.id).map(|pg| pg.since).max().unwrap_or_default();
        let devices = state.all_devices().filter(|device| device.pool == Some(pool.id) && device.alive);
        let lags = |sds: SdsId| {
            let process = state.sds(sds).and_then(|sds| sds.registration.as_ref()).map(|start| start.process);
            process.and_then(|process| self.applied(sds, process)).is_none_or(|at| at < newest)
        };
        devices.filter(|device| lags(device.sds)).count() as u32
    }

    /// Returns the names of the live SDSs that have not yet confirmed that they verify IO tokens with secret generation
    /// `key`.
    pub(crate) fn servers_without_key(&self, state: &State, key: KeyId) -> Vec<String> {
        let tracker = self.tracker();
        let lacks = |sds, process| tracker.newest_key(sds, process).is_none_or(|newest| newest < key);
        state.live_sds().filter(|(sds, process)| lacks(sds.id, *process)).map(|(sds, _)| sds.name.clone()).collect()
    }

    /// Returns the time since the SDS's last heartbeat, or `None` if it has sent none in this leader term.
    pub(crate) fn silence(&self, sds: SdsId) -> Option<Duration> {
        self.tracker().silence(Instant::now(), sds)
    }

    /// Returns whether a registered SDS process is alive, dead or not yet known.
    pub(crate) fn process_status(&self, settings: &Settings, sds: SdsId, process: ProcessId) -> ProcessStatus {
        self.tracker().process_status(
            Instant::now(),
            sds,
            process,
            Thresholds::from_settings(settings).heartbeat_timeout,
        )
    }

    /// Returns each device's resync progress as primary, from the latest heartbeats.
    pub(crate) fn resync(&self) -> BTreeMap<DeviceId, Resync> {
        self.tracker().resync(Instant::now())
    }

    /// Returns the replicas that primaries recently failed to resync because the target device is full.
    pub(crate) fn no_space(&self) -> NoSpaceReplicas {
        self.tracker().no_space(Instant::now())
    }

    /// Returns the devices' reported free space and usage, from which pool capacity is computed.
    pub(crate) fn device_reports(&self) -> DeviceReports {
        let spaces = self.tracker().free_space(Instant::now());
        let coded = self.coded_pgs().clone();
        DeviceReports { spaces, counts: self.usage().clone(), coded }
    }

    /// Keeps the space usage report of a device, if it comes from the device's own server.
    pub(crate) fn record_usage(&self, state: &State, sds: SdsId, count: DeviceCensus) {
        let id = DeviceId(count.device_id);
        if state.device(id).is_some_and(|device| device.sds == sds) {
            let mut counts = self.usage();
            if counts.insert(id, Arc::new(count)).is_none() && counts.len() > state.all_devices().len() {
                counts.retain(|id, _| state.device(*id).is_some());
            }
        }
    }

    /// Returns each device's last reported incarnation and number of durable journal groups.
    pub(crate) fn journals(&self) -> BTreeMap<DeviceId, (Incarnation, u64)> {
        self.tracker().journals()
    }

    /// Returns whether a server can no longer serve from a device (safety rule S37).
    pub(crate) fn has_given_up(&self, sds: SdsId, process: Option<ProcessId>, device: DeviceId) -> bool {
        self.tracker().has_given_up(Instant::now(), sds, process, device)
    }

    pub(crate) fn has_closed(&self, sds: SdsId, process: Option<ProcessId>, device: DeviceId) -> bool {
        self.tracker().has_closed(sds, process, device)
    }

    pub(crate) fn working_devices(&self, settings: &Settings, sds: SdsId) -> Vec<DeviceId> {
        self.tracker().working_devices(Instant::now(), sds, &Thresholds::from_settings(settings))
    }

    pub(crate) fn disks(&self) -> BTreeMap<DeviceId, DiskLatency> {
        self.tracker().disks()
    }

    /// Returns the disks that crawl, and for how long they have.
    pub(crate) fn crawling(&self) -> BTreeMap<DeviceId, Duration> {
        self.tracker().crawling(Instant::now())
    }

    /// Returns each device's disk fault counters and scrub progress, from the latest heartbeats.
    pub(crate) fn faults(&self) -> BTreeMap<DeviceId, (DeviceFaults, ReportedScrub)> {
        self.tracker().faults(Instant::now())
    }

    /// Returns a receiver that is notified of every heartbeat.
    pub(crate) fn subscribe_heartbeats(&self) -> watch::Receiver<u64> {
        self.0.heartbeats.subscribe()
    }

    pub(crate) fn reset(&self, term: u64) {
        self.tracker().reset();
        *self.coded_pgs() = CodedReports::default();
        *self.links().0 = Arbiter::default();
        *self.isolation() = Isolation::new(Instant::now());
        self.0.reset_term.send_replace(term);
    }

    /// Waits for the [`reset`](Self::reset) for the leadership of `term`, which discards earlier heartbeats.
    pub(crate) async fn wait_for_reset(&self, term: u64) {
        // The wait cannot fail: the sender lives as long as `self`.
        drop(Watched::from(self.0.reset_term.subscribe()).wait_for(|reset| *reset >= term).await);
    }

    pub(crate) fn to_probe(&self) -> Vec<(SdsId, ProcessId)> {
        self.tracker().to_probe()
    }

    pub(crate) fn record_connection_refused(&self, sds: SdsId, process: ProcessId) {
        self.tracker().record_connection_refused(sds, process);
    }

    pub(crate) fn scan(
        &self,
        registered: &[RegisteredSds],
        thresholds: &Thresholds,
        is_confirming: bool,
    ) -> ScanResult {
        let is_isolated = self.is_isolated();
        let mut tracker = self.tracker();
        if is_isolated {
            tracker.restart_timeouts(Instant::now());
        }
        tracker.scan(Instant::now(), registered, thresholds, is_confirming)
    }

    /// Returns whether any server has sent this leader a heartbeat `within` that time.
    pub(crate) fn hears_any(&self, within: Duration) -> bool {
        self.tracker().hears_any(Instant::now(), within)
    }

    /// Returns whether this leader is cut off from all servers, while clients reach them.
    pub(crate) fn is_isolated(&self) -> bool {
        self.isolation().is_isolated(Instant::now())
    }

    pub(crate) fn isolation(&self) -> MutexGuard<'_, Isolation> {
        self.0.isolation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the leader's knowledge of the network, and the present time on its scale. Lock the state first, if at all.
    pub(crate) fn links(&self) -> (MutexGuard<'_, Arbiter>, Duration) {
        let (arbiter, started) = &self.0.links;
        (arbiter.lock().unwrap_or_else(PoisonError::into_inner), started.elapsed())
    }

    pub(crate) fn metadata(&self) -> MutexGuard<'_, MetadataReports> {
        self.0.metadata.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn physical_disks(&self) -> MutexGuard<'_, BTreeMap<DeviceId, (Instant, DiskInfo)>> {
        self.0.physical_disks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn coded_pgs(&self) -> MutexGuard<'_, CodedReports> {
        self.0.coded_pgs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn usage(&self) -> MutexGuard<'_, BTreeMap<DeviceId, Arc<DeviceCensus>>> {
        self.0.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tracker(&self) -> MutexGuard<'_, Tracker> {
        self.0.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
