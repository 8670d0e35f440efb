//! The handle and the counters through which the rest of the process uses a data thread.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use pflex_common::{clock::MonotonicTime, display::format_duration, telemetry::latency_histogram::Histogram};
use pflex_proto::{
    ids::{ChunkId, DeviceId, Member, PgId, Revision},
    pb::{DeviceCensus, DeviceLayers, DeviceRates, StalledPg},
};
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    commands::Command,
    erasure_counters::ErasureCounters,
    io_rates::{RateSample, Rates},
    metadata_status::MetadataStatus,
};
use crate::device::LatencyMeter;

/// Capacity of a data thread's command queue. Maps and log time updates arrive a few times a second, connections in
/// bursts when a server returns.
pub(crate) const MAX_COMMANDS: usize = 1024;

/// A healthy disk completes an operation within this time; a slower operation is reported to the MDM leader as waiting
/// IO.
const DISK_SLOW_THRESHOLD: Duration = Duration::from_secs(1);
/// A device is taken out of service if one operation takes this long, even while others complete.
const DISK_HANG_TIMEOUT: Duration = Duration::from_secs(15);

/// One device's status and statistics, which its data thread writes and any thread may read.
#[derive(Debug, Default)]
pub(crate) struct DeviceCounters {
    pub(crate) reads: AtomicU64,
    pub(crate) read_bytes: AtomicU64,
    pub(crate) writes: AtomicU64,
    pub(crate) written_bytes: AtomicU64,
    pub(crate) completed: AtomicU64,
    /// The number of client requests that this device refused because of their IO token (access credential).
    pub(crate) bad_tokens: AtomicU64,
    pub(crate) waiting: AtomicBool,
    /// Why the device's store failed. Never cleared once set.
    pub(crate) poison: OnceLock<String>,
    /// The device's path in the configuration.
    pub(crate) path: OnceLock<std::path::PathBuf>,
    /// The device's data and journal files; unset for a raw disk.
    pub(crate) files: OnceLock<[std::path::PathBuf; 2]>,
    pub(crate) metadata: MetadataStatus,
    pub(crate) erasure: ErasureCounters,
    /// PGs whose only in-sync replica is here and could not apply a write (safety rule S4).
    pub(crate) stuck_pgs: AtomicU32,
    /// The device has no space for another chunk.
    pub(crate) full: AtomicBool,
    /// The file system that holds the device is out of space.
    pub(crate) filesystem_full: AtomicBool,
    /// The store is split into more PGs than the newest map has, so that map's configurations are ignored (safety rules
    /// S19, S25).
    pub(crate) ahead_of_map: AtomicBool,
    /// Why a resync from this device cannot complete. Updated on change, at most once per tick.
    resync_error: Mutex<Option<String>>,
    /// Resyncs from this device that are blocked by lack of space, as (PG, target device). Updated once per tick.
    blocked_resyncs: Mutex<Vec<(PgId, DeviceId)>>,
    /// Iterations of the device's event loop. Stops advancing only if its data thread hangs.
    pub(crate) loop_iterations: AtomicU64,
    /// How long the event loop has been stuck, or 0 while below the hang threshold. Written by the watchdog.
    pub(crate) hung_ms: AtomicU64,
    pub(crate) capacity_bytes: AtomicU64,
    pub(crate) used_bytes: AtomicU64,
    /// The device's total and free space for new client data, excluding the spare space kept for rebuilds.
    pub(crate) usable_bytes: AtomicU64,
    pub(crate) free_bytes: AtomicU64,
    pub(crate) journal_bytes: AtomicU64,
    pub(crate) journal_used_bytes: AtomicU64,
    /// Journal checkpoints completed since the device was opened.
    pub(crate) checkpoints: AtomicU64,
    /// Changed chunks and PGs whose metadata the next journal checkpoints have to persist.
    pub(crate) checkpoint_backlog: AtomicU64,
    /// Journaled changes that are not durable yet.
    pub(crate) journal_pending: AtomicU64,
    /// Changes that wait for a checkpoint to free space in the journal.
    pub(crate) journal_blocked: AtomicU64,
    /// Journal batches made durable since the device was empty, across restarts. The MDM uses this position to detect a
    /// disk that was reverted to an older state (safety rule S26).
    pub(crate) durable_batches: AtomicU64,
    /// Memory of the resident chunk index.
    pub(crate) index_bytes: AtomicU64,
    /// Memory of the cached chunk rows, and its limit.
    pub(crate) cache_bytes: AtomicU64,
    pub(crate) cache_limit_bytes: AtomicU64,
    /// Lookups of chunk rows since the device was opened.
    pub(crate) cache_hits: AtomicU64,
    pub(crate) cache_misses: AtomicU64,
    /// Reads of chunk rows that blocked the data thread, because nothing had prefetched them.
    pub(crate) blocking_loads: AtomicU64,
    /// Received frames that wait for a chunk row, or behind a frame that does.
    pub(crate) held_frames: AtomicU64,
    /// The age of the oldest read of a chunk row that a frame waits for.
    row_wait_ms: AtomicU64,
    pub(crate) pgs_primary: AtomicU32,
    pub(crate) pgs_secondary: AtomicU32,
    pub(crate) pgs_joining: AtomicU32,
    /// Estimated bytes that this device, as primary, still has to resync.
    pub(crate) resync_left_bytes: AtomicU64,
    /// Bytes sent to resyncing replicas since the device was opened.
    pub(crate) resync_sent_bytes: AtomicU64,
    /// Unreadable blocks that were repaired from another replica (safety rule S13).
    pub(crate) repaired_blocks: AtomicU64,
    /// Unreadable blocks that no other replica could supply, counted on every attempt.
    pub(crate) unreadable_blocks: AtomicU64,
    /// The current scrub pass, and whether this device has finished its part of it.
    pub(crate) scrub_pass: AtomicU64,
    pub(crate) scrub_done: AtomicBool,
    /// Chunks checked in the current pass, and chunks left in the PG being scrubbed, including retries.
    pub(crate) scrubbed_chunks: AtomicU64,
    pub(crate) scrub_left_chunks: AtomicU64,
    /// Blocks that a scrub found unreadable on any replica, since the device was opened.
    pub(crate) scrub_bad_blocks: AtomicU64,
    /// Replicas that a scrub found to differ from this primary although in sync (invariant I4), since the device was
    /// opened.
    pub(crate) scrub_mismatches: AtomicU64,
    /// Unreadable blocks and differing replicas that the current scrub pass has found.
    pub(crate) scrub_pass_bad_blocks: AtomicU64,
    pub(crate) scrub_pass_mismatches: AtomicU64,
    /// Chunks, in PGs whose primary is here, with a block known to be unreadable on every replica.
    pub(crate) unreadable_chunks: AtomicU64,
    /// The first of them in each of a few trees, so that the MDM can name the volumes.
    unreadable_examples: Mutex<Vec<ChunkId>>,
    /// The PGs whose primary is here, and that answer nothing.
    stalled_pgs: Mutex<Vec<StalledPg>>,
    /// The devices of other servers that have closed their connections, and refuse new ones (safety rule S8).
    ended_peers: Mutex<Vec<Member>>,
    /// The results of comparisons that the leader has not recorded yet.
    comparisons: Mutex<Vec<pflex_proto::pb::Comparison>>,
    /// The cluster map revision up to which revocations of access have taken effect here: requests that were admitted
    /// earlier have been answered (safety rule S20).
    pub(crate) confirmed: AtomicU64,
    /// The newest cluster map revision whose snapshot layer trees and PG configurations are persisted here and known to
    /// the PGs' state machines (layer rule L2).
    pub(crate) in_force: watch::Sender<Revision>,
    /// Reports for the MDM leader, with the device id left unset: progress of trees and volume moves, and space usage
    /// per volume.
    pub(crate) layers: watch::Sender<DeviceLayers>,
    pub(crate) usage: watch::Sender<DeviceCensus>,
    /// The newest generation of the secret with which this thread verifies IO tokens; 0 if it has none yet.
    pub(crate) newest_key: AtomicU32,
    /// Latency of successful client reads, from admission to reply.
    pub(crate) read_latency: Histogram,
    /// Latency of acknowledged client writes.
    pub(crate) write_latency: Histogram,
    /// Measures the latency of the device's disk operations.
    pub(crate) meter: Arc<LatencyMeter>,
    rates: Mutex<Rates>,
    /// The disk's completed writes and the result, when [`Self::progress`] last advanced.
    last_progress: Mutex<(u64, u64)>,
}

impl DeviceCounters {
    pub(crate) fn new(meter: Arc<LatencyMeter>) -> Self {
        Self { meter, ..Self::default() }
    }

    /// Returns whether IO waits for this disk. While the disk has nothing to do, a client's request waits for a peer.
    pub(crate) fn is_io_waiting(&self, now: MonotonicTime) -> bool {
        let oldest = self.meter.oldest_in_flight(now);
        (self.waiting.load(Ordering::Relaxed) && oldest.is_some())
            || self.has_pending_changes()
            || self.row_wait() > DISK_SLOW_THRESHOLD
            || oldest.is_some_and(|age| age > DISK_SLOW_THRESHOLD)
    }

    pub(crate) fn ended_peers(&self) -> MutexGuard<'_, Vec<Member>> {
        self.ended_peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_held_frames(&self, frames: usize, longest_wait: Duration) {
        self.held_frames.store(frames as u64, Ordering::Relaxed);
        self.row_wait_ms.store(u64::try_from(longest_wait.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn row_wait(&self) -> Duration {
        Duration::from_millis(self.row_wait_ms.load(Ordering::Relaxed))
    }

    /// Returns a count of completed requests and disk operations. If it stands still while IO waits, the device is
    /// stalled. While a change is pending it advances only with a write, so that reads and refused requests cannot
    /// hide a disk whose writes hang.
    pub(crate) fn progress(&self) -> u64 {
        let mut last = self.last_progress.lock().unwrap_or_else(PoisonError::into_inner);
        let writes = self.meter.completed_writes();
        if writes != last.0 || !self.has_pending_changes() {
            *last = (writes, self.completed.load(Ordering::Relaxed).wrapping_add(self.meter.completed().0));
        }
        last.1
    }

    fn has_pending_changes(&self) -> bool {
        self.journal_pending.load(Ordering::Relaxed) > 0
    }

    /// Locks the samples from which IO rates are computed. Only the daemon's runtime uses them, never the data thread.
    fn rates(&self) -> MutexGuard<'_, Rates> {
        self.rates.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Samples the device's IO counters for [`Self::current_rates`]. Called once a second.
    pub(crate) fn sample_rates(&self) {
        let of = [&self.reads, &self.read_bytes, &self.writes, &self.written_bytes, &self.resync_sent_bytes];
        let counts = of.map(|counter| counter.load(Ordering::Relaxed));
        self.rates().add(RateSample { at: MonotonicTime::now(), counts });
    }

    /// Returns the IO rates over the last ten seconds.
    pub(crate) fn current_rates(&self) -> DeviceRates {
        self.rates().get()
    }

    pub(crate) fn confirmed(&self) -> Revision {
        Revision(self.confirmed.load(Ordering::Acquire))
    }

    /// Returns whether the primaries that `revision` replaces have returned their leases (safety rule S6), which they
    /// do only once that map is durable. A failed device can persist no map, and is not waited for.
    pub(crate) fn has_handed_over(&self, revision: Revision) -> bool {
        self.confirmed() >= revision && (*self.in_force.borrow() >= revision || self.poison.get().is_some())
    }

    pub(crate) fn unreadable_examples(&self) -> MutexGuard<'_, Vec<ChunkId>> {
        self.unreadable_examples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn comparisons(&self) -> MutexGuard<'_, Vec<pflex_proto::pb::Comparison>> {
        self.comparisons.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn stalled_pgs(&self) -> MutexGuard<'_, Vec<StalledPg>> {
        self.stalled_pgs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_resync_error(&self, error: Option<String>) {
        let mut current = self.resync_error.lock().unwrap_or_else(PoisonError::into_inner);
        if *current != error {
            if let Some(why) = &error {
                tracing::warn!("{why}");
            }
            *current = error;
        }
    }

    pub(crate) fn set_blocked_resyncs(&self, resyncs: Vec<(PgId, DeviceId)>) {
        *self.blocked_resyncs.lock().unwrap_or_else(PoisonError::into_inner) = resyncs;
    }

    /// Returns the resyncs from this device that are blocked by lack of space, as (PG, target device).
    pub(crate) fn blocked_resyncs(&self) -> Vec<(PgId, DeviceId)> {
        self.blocked_resyncs.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a message for the operator if a healthy device cannot do its job, for example because it ignores the map
    /// or cannot complete a resync.
    pub(crate) fn warning(&self) -> Option<String> {
        if self.ahead_of_map.load(Ordering::Relaxed) {
            let why = "ignoring the cluster map: the device has more placement groups than its pool has in the map, \
                       which predates a PG split or comes from an older backup; if this persists, run \
                       `pflex device remove` and add the device again, empty";
            return Some(why.to_owned());
        }
        self.resync_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the number of PGs that are unavailable until this device is reopened; `None` if there are none.
    pub(crate) fn stuck_pg_count(&self) -> Option<u32> {
        Some(self.stuck_pgs.load(Ordering::Relaxed)).filter(|count| *count > 0)
    }

    /// Returns why the device is out of service; `None` if it is healthy.
    pub(crate) fn failure_reason(&self, now: MonotonicTime) -> Option<String> {
        match self.hung_ms.load(Ordering::Relaxed) {
            0 => self.poison.get().cloned().or_else(|| {
                let disk = self.meter.oldest_in_flight(now).unwrap_or_default();
                let waits = [("a disk operation", disk), ("a read of its metadata", self.row_wait())];
                let (what, hung) = waits.into_iter().find(|(_, age)| *age > DISK_HANG_TIMEOUT)?;
                Some(format!("{what} has hung for {}", format_duration(Duration::from_secs(hung.as_secs()))))
            }),
            hung_ms => {
                Some(format!("its data thread has hung for {}", format_duration(Duration::from_secs(hung_ms / 1000))))
            }
        }
    }
}

/// A handle through which the server controls the thread that runs one device's IO (its data thread).
#[derive(Clone, Debug)]
pub(crate) struct DeviceHandle {
    pub(crate) own: Member,
    pub(crate) counters: Arc<DeviceCounters>,
    pub(crate) commands: mpsc::Sender<Command>,
    /// The device's data thread; `None` once it has been joined.
    pub(crate) thread: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl DeviceHandle {
    /// Sends a command, waiting while the queue is full. The command is dropped if the thread has ended.
    pub(crate) async fn send(&self, command: Command) {
        if self.commands.send(command).await.is_err() {
            tracing::debug!(device = %self.own.device, "the device's data thread has ended");
        }
    }

    /// Sends a command without waiting, so that a hung thread cannot block work for other devices. Returns whether it
    /// was queued.
    pub(crate) fn try_send(&self, command: Command) -> bool {
        let offered = self.commands.try_send(command);
        if offered.is_err() {
            tracing::debug!(device = %self.own.device, "command dropped: the data thread's queue is full or closed");
        }
        offered.is_ok()
    }

    /// Ends the device's data thread after everything it holds is on disk.
    pub(crate) async fn stop(&self) {
        let (done, ended) = oneshot::channel();
        self.send(Command::Stop(done)).await;
        // An error means that the device's data thread had already ended.
        drop(ended.await);
    }

    /// Like [`Self::stop`], but does not wait for a disk that hangs.
    pub(crate) async fn stop_unless_hung(&self) {
        let is_hung =
            || self.counters.meter.oldest_in_flight(MonotonicTime::now()).is_some_and(|age| age > DISK_HANG_TIMEOUT);
        let mut stopping = std::pin::pin!(self.stop());
        while tokio::time::timeout(DISK_SLOW_THRESHOLD, &mut stopping).await.is_err() {
            if is_hung() {
                return tracing::warn!(device = %self.own.device, "not waiting for a device whose disk hangs");
            }
        }
    }

    /// Whether the device's data thread has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.commands.is_closed()
    }

    /// Waits until a stopped thread has released its device and database.
    pub(crate) async fn join(&self) {
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(thread) = thread {
            // Ignore the result: a panic in the thread aborts the process.
            drop(tokio::task::spawn_blocking(move || thread.join()).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{Device as _, Fault, FaultEffect, FaultyDevice, MemoryDevice, Op, OpKind, TimedDevice, run};

    #[test]
    fn a_hung_disk_is_reported_as_waiting_then_as_failed_until_it_answers() {
        let faulty = FaultyDevice::new(MemoryDevice::new(1 << 20));
        let (device, meter) = TimedDevice::new(Arc::clone(&faulty) as _);
        let counters = DeviceCounters::new(meter);
        let start = MonotonicTime::now().since_boot();
        let after = |ms| MonotonicTime::from_start(start + Duration::from_millis(ms));
        let state_after = |ms| (counters.is_io_waiting(after(ms)), counters.failure_reason(after(ms)).is_some());
        run(device.as_ref(), Op::Sync).unwrap();
        assert_eq!((state_after(60_000), counters.progress()), ((false, false), 1));
        faulty.inject(Fault { kind: OpKind::Sync, after: 0, within: None, effect: FaultEffect::Delay });
        device.submit(Op::Sync, Box::new(drop));
        assert_eq!(
            [state_after(500), state_after(5_000), state_after(20_000)],
            [(false, false), (true, false), (true, true)]
        );
        counters.waiting.store(true, Ordering::Relaxed);
        assert_eq!(state_after(500), (true, false), "a client's request may need that operation");
        assert_eq!(counters.progress(), 1, "the hung operation adds no progress");
        faulty.release();
        assert_eq!((state_after(20_000), counters.progress()), ((false, false), 2));
    }

    #[test]
    fn reads_and_refusals_do_not_hide_a_change_that_the_disk_does_not_write() {
        let (device, meter) = TimedDevice::new(MemoryDevice::new(1 << 20));
        let counters = DeviceCounters::new(meter);
        let advances_with = |op| {
            let before = counters.progress();
            run(device.as_ref(), op).unwrap();
            counters.completed.fetch_add(1, Ordering::Relaxed);
            counters.progress() != before
        };
        let read = || Op::Read { offset: 0, length: 4096 };
        assert!(advances_with(read()) && !counters.is_io_waiting(MonotonicTime::now()));
        counters.journal_pending.store(1, Ordering::Relaxed);
        assert!(!advances_with(read()) && counters.is_io_waiting(MonotonicTime::now()));
        assert!(advances_with(Op::Sync), "a slow disk that completes other writes is not stalled");
        counters.journal_pending.store(0, Ordering::Relaxed);
        assert!(advances_with(read()));
    }

    #[test]
    fn a_hung_read_of_a_chunk_row_is_reported_as_waiting_then_as_failed() {
        let counters = DeviceCounters::default();
        let now = MonotonicTime::now();
        let state_after = |ms| {
            counters.set_held_frames(1, Duration::from_millis(ms));
            (counters.is_io_waiting(now), counters.failure_reason(now).is_some())
        };
        assert_eq!(
            [500, 5_000, 20_000, 0].map(state_after),
            [(false, false), (true, false), (true, true), (false, false)]
        );
    }
}

#[cfg(test)]
mod stuck_tests {
    use std::sync::Arc;

    use pflex_proto::ids::{ChunkId, DeviceId, Epoch, OperationId, PgId, SdcId, VolatilityId, VolumeId};

    use super::*;
    use crate::{
        checksummed_payload::Payload,
        device::{Fault, FaultEffect, FaultyDevice, OpKind},
        replication::{ClientKey, ClientWrite, CoreConfig, Event, Extent, RequestId, WriteKind},
        worker::{event_loop::Worker, testing},
    };

    #[tokio::test]
    async fn a_pg_whose_only_replica_cannot_apply_a_write_is_stuck() {
        let (device, meta) = testing::disk();
        let device = FaultyDevice::new(device);
        let (config, _reports) = testing::config(device.clone(), &meta);
        let (_commands, commands) = mpsc::channel(1);
        let counters = Arc::new(DeviceCounters::default());
        let mut worker = Worker::new(config, Arc::clone(&counters), commands);
        let pg = PgId::default();
        let own = worker.env.own;
        worker.pgs.get_or_create(worker.links.connected(), pg);
        let config = |others: &[Member]| CoreConfig {
            pg,
            epoch: Epoch(1),
            primary: Some(own.device),
            in_sync: [&[own], others].concat(),
            min_in_sync: 1,
            volatility: VolatilityId(1),
            writeback: false,
            forced: false,
            needs_activation: false,
            coding: None,
        };
        worker.pgs.push(pg, Event::Config { config: config(&[]), joiners: Vec::new() });
        worker.run_cores();
        assert!(worker.pgs[&pg].core.is_serving());
        device.inject(Fault { kind: OpKind::WriteDurable, after: 0, within: None, effect: FaultEffect::Error });
        let write = ClientWrite {
            request: RequestId(1),
            epoch: Epoch(1),
            client: ClientKey { sdc: SdcId(1), volume: VolumeId(1) },
            operation: OperationId(1),
            low_water: OperationId(0),
            chunk: ChunkId::default(),
            head: Default::default(),
            extent: Extent::block(0),
            kind: WriteKind::Data(Payload::computed(vec![7; 4096].into())),
            merge: false,
            creates_chunk: true,
            spare: false,
            fua: false,
            trace: None,
        };
        worker.pgs.push(pg, Event::Write(write));
        worker.run_cores();
        worker.publish();
        assert_eq!(counters.stuck_pg_count(), None, "the write is in flight");
        while worker.store.poison().is_none() {
            let durable = worker.store.durable().await;
            worker.on_durable(durable);
        }
        worker.run_cores();
        worker.publish();
        assert!(worker.pgs[&pg].core.status().failed);
        assert_eq!(counters.stuck_pg_count(), Some(1));
        // Once another replica is in sync, the PG is served without this one.
        let other = Member { device: DeviceId(2), ..own };
        let next = CoreConfig { epoch: Epoch(2), primary: Some(other.device), ..config(&[other]) };
        worker.pgs.push(pg, Event::Config { config: next, joiners: Vec::new() });
        worker.run_cores();
        worker.publish();
        assert_eq!(counters.stuck_pg_count(), None);
    }
}
