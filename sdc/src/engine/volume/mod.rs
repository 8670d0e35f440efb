//! A volume of the cluster as a block device.
//!
//! Each part of a read or write goes through the same retry loop ([`Volume::attempt`]): find the primary, send,
//! classify the error, back off, retry. A write also locks its range in the write tracker; see
//! [`write_lifecycle_and_fencing`]. A long range is first narrowed down; see [`candidate_chunks`].
//!
//! The unit of atomicity is a 4 KiB block: the primary updates a block atomically, as seen by all clients. A write that
//! spans blocks or chunks is not atomic. Overlapping writes of this process are serialised as a whole, but another
//! client may see one part before another, as on any disk.

mod block_status;
mod bulk_writes;
mod candidate_chunks;
mod changed_blocks;
mod replica_read;
mod retry_backoff_and_deadline;
mod skip_already_zero_chunks;
mod statistics;
mod write_lifecycle_and_fencing;
mod writeback_flush;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future, stream};
use pflex_proto::auth::io_token::Rights;
use pflex_proto::data::WriteKind;
use pflex_proto::ids::{ByteCount, ByteOffset, DeviceId, Epoch, OperationId, PgId, SdsId, VolumeId, VtreeId};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

pub use self::statistics::Statistics;
use self::{retry_backoff_and_deadline::Backoff, writeback_flush::Unflushed};
use super::{
    Engine,
    link::{AttemptError, DeviceReply, Operation, Request},
    persisted_unflushed_pgs::VolatilityIds,
    retry_policy::{RetryDecision, classify},
    split_into_chunks::{Layout, Part, whole_blocks},
    tokens::{VolumeAuth, per_io_token_fetcher::Plan},
    write_order_and_op_ids::WriteTracker,
};
use crate::block::{BlockBackend, ByteRange, Durability, Extent, ExtentState, IoError, Payload, Piece, ZeroOptions};

/// Maximum per-chunk parts of one request in flight. Covers the largest read or write (33 parts), but keeps a 4 GiB
/// TRIM from flooding the cluster with 4,096 requests.
const MAX_CONCURRENT_PARTS: usize = 33;

/// How long an SDS's map may lag this client's: after 3 s without the MDM leader an SDS is declared down.
const STALE_MAP_GRACE: Duration = Duration::from_secs(3);

/// The reason reported while IO waits for a placement group that has no primary.
const NO_PRIMARY: &str = "the placement group has no primary (no in-sync replica is available)";

/// The deadline of IO that waits indefinitely. Finite, so that it can be added to an instant.
pub const NO_DEADLINE: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// The properties of a mapped volume, from the cluster map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeSpec {
    /// The cluster-wide id of the mapped volume.
    pub id: VolumeId,
    /// The volume's name, which is also its NBD export name.
    pub name: String,
    /// How the volume's chunks map to placement groups.
    pub layout: Layout,
    /// Whether the volume's pool acknowledges writes before they are durable, so that FLUSH must reach the servers.
    pub writeback: bool,
    /// Whether each operation on the volume needs its own single-use IO token from the MDM.
    pub per_io: bool,
}

impl VolumeSpec {
    /// Whether the volume belongs to a backup or a replication, and not to an application.
    pub fn is_internal(&self) -> bool {
        pflex_proto::internal_volume::is_internal(&self.name)
    }
}

/// The destination of one attempt. A chunk's PG can change between attempts through a PG split (safety rule S25).
#[derive(Clone, Copy, Debug)]
struct Target {
    vtree: VtreeId,
    pg: PgId,
    device: DeviceId,
    epoch: Epoch,
}

/// The operation-specific hooks of the loop that retries a request to one chunk.
trait Attempts: Send {
    /// Returns the operation to send to the primary `target` in the next attempt of a chunk's IO.
    fn next(&mut self, target: Target) -> Operation;

    /// Returns the operation id and rights that a single-use IO token must name, or `None` if the operation needs no
    /// such token.
    fn plan(&self) -> Option<(OperationId, Rights)> {
        Some((OperationId(0), Rights::Read))
    }

    /// Returns the server whose replica is asked in place of the primary, where it has one in sync.
    fn server(&self) -> Option<SdsId> {
        None
    }

    /// Records the outcome of one attempt of a chunk's IO, before the retry loop decides what to do.
    fn record_outcome(&mut self, _outcome: &Result<DeviceReply, AttemptError>) {}

    /// Called when the pool is full, before the write waits for space.
    fn defer(&mut self) {}

    /// Called after a write has waited for space in a full pool, before its next attempt.
    fn resume(&mut self) {}
}

/// The retry hooks of a read. Stateless, because reads are idempotent.
struct ReadAttempts;

impl Attempts for ReadAttempts {
    fn next(&mut self, _target: Target) -> Operation {
        Operation::Read
    }
}

/// The retry hooks of a block allocation query. Stateless, because the query is idempotent.
struct AllocationAttempts;

impl Attempts for AllocationAttempts {
    fn next(&mut self, _target: Target) -> Operation {
        Operation::Allocation
    }
}

/// The IO engine's state of one volume that is mapped to this client.
#[derive(Debug)]
pub struct Volume {
    engine: Arc<Engine>,
    id: VolumeId,
    /// The volume's properties from the latest cluster map. A request keeps the layout that it started with until it
    /// retries.
    spec: RwLock<Arc<VolumeSpec>>,
    auth: Arc<VolumeAuth>,
    write_tracker: WriteTracker,
    unflushed: Unflushed,
    closed: AtomicBool,
    is_background: AtomicBool,
    /// Bytes of writes that wait for space in a full pool.
    bytes_waiting_for_space: AtomicUsize,
    bulk_writes: bulk_writes::BulkWrites,
    statistics: Statistics,
}

impl Volume {
    pub(super) fn new(engine: Arc<Engine>, spec: VolumeSpec, auth: Arc<VolumeAuth>) -> Self {
        let write_tracker = WriteTracker::default();
        let closed = AtomicBool::new(false);
        let statistics = Statistics::default();
        let bytes_waiting_for_space = AtomicUsize::new(0);
        let unflushed =
            Unflushed::new(if spec.writeback { engine.marks.load(spec.id) } else { Ok(VolatilityIds::new()) });
        let id = spec.id;
        let spec = RwLock::new(Arc::new(spec));
        Self {
            engine,
            id,
            spec,
            auth,
            write_tracker,
            unflushed,
            closed,
            is_background: AtomicBool::new(false),
            bulk_writes: bulk_writes::BulkWrites::default(),
            bytes_waiting_for_space,
            statistics,
        }
    }

    /// Returns the volume's id.
    pub const fn id(&self) -> VolumeId {
        self.id
    }

    /// Returns the volume's properties from the latest cluster map.
    pub fn spec(&self) -> Arc<VolumeSpec> {
        Arc::clone(&self.spec.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Applies the volume's properties from a newer cluster map to later IO requests.
    pub(super) fn update(&self, spec: VolumeSpec) {
        let mut current = self.spec.write().unwrap_or_else(PoisonError::into_inner);
        let has_moved = current.layout.pool != spec.layout.pool;
        if **current != spec {
            *current = Arc::new(spec);
        }
        drop(current);
        if has_moved {
            self.leave_former_pools();
        }
    }

    /// Returns the volume's IO statistics.
    pub const fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    /// Returns the number of writes in flight, including those blocked by an overlapping write.
    pub fn writes_in_flight(&self) -> usize {
        self.write_tracker.len()
    }

    /// Bytes of writes that wait because the pool is full.
    pub fn bytes_waiting_for_space(&self) -> usize {
        self.bytes_waiting_for_space.load(Ordering::Relaxed)
    }

    /// Sets whether later requests wait while their device pauses background work.
    pub fn set_background(&self, is_background: bool) {
        self.is_background.store(is_background, Ordering::Relaxed);
    }

    /// Marks the volume as unmapped: new requests fail, and requests in flight fail at their next retry.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// Sends a request for one chunk to its primary, retrying until it succeeds, fails permanently or exceeds
    /// `allowed`.
    async fn attempt(
        &self,
        mut part: Part,
        allowed: Duration,
        attempts: &mut impl Attempts,
    ) -> Result<DeviceReply, IoError> {
        let mut backoff = Backoff::new(allowed);
        let mut retried = None;
        let server = attempts.server();
        let target_of = |pg| server.map_or_else(|| self.primary_of(pg), |sds| self.engine.routes.replica_on(pg, sds));
        loop {
            if backoff.is_retrying() {
                retried.get_or_insert_with(|| self.statistics.retried_parts.enter(Instant::now()));
            }
            if backoff.is_retrying() && part.length > 0 {
                // Recompute the PG: a PG split (safety rule S25) or a volume move may have happened since the request
                // was split.
                let layout = self.spec().layout;
                part.chunk.vtree = layout.vtree;
                part.pg = layout.pg_for(part.chunk);
            }
            if self.closed.load(Ordering::Acquire) {
                return Err(IoError::Unmapped(format!("volume {}", self.spec().name)));
            }
            // Subscribe before reading the route, so that no change between reading and waiting is missed.
            let mut changes = backoff.is_retrying().then(|| self.engine.routes.subscribe());
            let Some((epoch, device)) = target_of(part.pg) else {
                let changes = changes.get_or_insert_with(|| self.engine.routes.subscribe());
                self.statistics.record_failure(&backoff, part.pg, &NO_PRIMARY);
                backoff.restart_grace();
                backoff.wait(changes, NO_PRIMARY).await?;
                continue;
            };
            let token = self.auth.version();
            let outcome = match self.operation_token(part, device, attempts, &mut backoff).await {
                Err(why) => Err(AttemptError::NoOperationToken(why)),
                // The primary changed while the single-use IO token was fetched, and the token is valid only at the old
                // one.
                Ok(Some(_)) if target_of(part.pg) != Some((epoch, device)) => Err(AttemptError::PrimaryMoved),
                Ok(operation_token) => {
                    let operation = attempts.next(Target { vtree: part.chunk.vtree, pg: part.pg, device, epoch });
                    let auth = Arc::clone(&self.auth);
                    let is_background = self.is_background.load(Ordering::Relaxed);
                    let request = Request { auth, part, epoch, operation, operation_token, is_background };
                    let outcome = self.engine.link(device).send(request).await;
                    attempts.record_outcome(&outcome);
                    outcome
                }
            };
            let error = match outcome {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            self.statistics.retries.fetch_add(1, Ordering::Relaxed);
            self.statistics.record_failure(&backoff, part.pg, &error);
            let learned = match &error {
                AttemptError::Refused(refusal) => {
                    refusal.config.as_ref().is_some_and(|config| self.engine.routes.learn(config))
                }
                _other => false,
            };
            debug!(volume = %self.id, pg = %part.pg, %epoch, %device, %error, "IO attempt failed");
            let mut changes = changes.unwrap_or_else(|| self.engine.routes.subscribe());
            match classify(&error, learned) {
                RetryDecision::RetryNow => backoff.retry_now(&error).await?,
                // The wait below ends as soon as the device is not the primary.
                RetryDecision::BackOff if server.is_some() => backoff.wait(&mut changes, &error).await?,
                RetryDecision::BackOff => {
                    backoff.restart_grace();
                    backoff
                        .wait_for_new_route(&mut changes, epoch, device, part.pg, &self.engine.routes, &error)
                        .await?
                }
                RetryDecision::NewToken => {
                    let mut versions = self.auth.request_newer(token);
                    backoff.wait(&mut versions, &error).await?;
                }
                RetryDecision::Grace(final_error) if backoff.is_grace_over(STALE_MAP_GRACE, token) => {
                    return Err(final_error);
                }
                RetryDecision::Grace(_) => {
                    drop(self.auth.request_newer(token));
                    backoff.wait(&mut changes, &error).await?;
                }
                RetryDecision::PoolFull => {
                    attempts.defer();
                    backoff.wait_for_space(self.engine.timeouts.full_wait).await?;
                    attempts.resume();
                }
                RetryDecision::Fail(error) => return Err(error),
            }
        }
    }

    fn primary_of(&self, pg: PgId) -> Option<(Epoch, DeviceId)> {
        let route = self.engine.routes.route(pg)?;
        Some((route.epoch, route.primary?))
    }

    /// Fetches a single-use IO token for this attempt if the volume needs one, else returns `None`. The wait counts
    /// towards the IO deadline.
    async fn operation_token(
        &self,
        part: Part,
        device: DeviceId,
        attempts: &impl Attempts,
        backoff: &mut Backoff,
    ) -> Result<Option<Vec<u8>>, String> {
        let (operation, rights) = match attempts.plan() {
            Some(plan) if self.spec().per_io => plan,
            Some(_) | None => return Ok(None),
        };
        let from = part.range().offset;
        let to = part.range().end();
        let requested_at = tokio::time::Instant::now();
        let plan = Plan { volume: self.id, device, operation, rights, from, to };
        let token_result = tokio::time::timeout(backoff.time_left(), self.auth.operation_token(plan)).await;
        let token_result =
            token_result.unwrap_or_else(|_elapsed| Err("no MDM issued an IO token for the operation".to_owned()));
        match &token_result {
            Ok(_token) => backoff.deduct(requested_at.elapsed()),
            Err(_why) => backoff.start_clock(requested_at),
        }
        token_result.map(Some)
    }

    /// Reads a range within one chunk and verifies its checksums.
    async fn read_part(&self, part: Part, allowed: Duration) -> Result<Piece, IoError> {
        let mut corrupt_since = None;
        loop {
            let answer = self.attempt(part, allowed, &mut ReadAttempts).await?;
            let (checksums, data) = match answer {
                DeviceReply::Read(Some(found)) => found,
                DeviceReply::Read(None) => return Ok(Piece::Hole(part.length as usize)),
                DeviceReply::Done
                | DeviceReply::Allocation(_)
                | DeviceReply::Zeros(_)
                | DeviceReply::Candidates(_)
                | DeviceReply::ReplicaRead(..)
                | DeviceReply::Written(_)
                | DeviceReply::Flushed(_) => {
                    return Err(IoError::Failed("unexpected reply to a read".to_owned()));
                }
            };
            if data.len() == part.length as usize && checksums.verify(part.offset, &data) {
                return Ok(Piece::Data(data));
            }
            // The SDS verified the data on its disk, so the corruption happened in transit and a retry can succeed.
            warn!(volume = self.spec().name, chunk = %part.chunk, offset = part.offset, "a read failed its checksum");
            self.statistics.retries.fetch_add(1, Ordering::Relaxed);
            // Lasting corruption is no outage, so it also fails a read that has no deadline.
            if corrupt_since.get_or_insert_with(Instant::now).elapsed() > allowed.min(self.engine.timeouts.io_deadline)
            {
                return Err(IoError::Failed(
                    "reads keep failing their checksums; check the network and memory of this client and the server"
                        .to_owned(),
                ));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn count<T>(
        &self,
        outcome: Result<T, IoError>,
        count: &AtomicU64,
        bytes: &AtomicU64,
        length: ByteCount,
    ) -> Result<T, IoError> {
        if outcome.is_ok() {
            count.fetch_add(1, Ordering::Relaxed);
            bytes.fetch_add(length.0, Ordering::Relaxed);
        }
        self.count_failure(&outcome);
        outcome
    }

    /// Counts a failed request, unless it was never started because its client disconnected.
    fn count_failure<T>(&self, outcome: &Result<T, IoError>) {
        if !matches!(outcome, Ok(_) | Err(IoError::ShuttingDown)) {
            self.statistics.errors.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Admission control for requests before they are sent: the throttle of a mapping, or none.
pub trait AdmissionControl: Send + Sync + 'static {
    /// Waits until an IO request of `bytes` bytes may be sent to the servers, for example under QoS limits.
    fn admit(&self, bytes: u64) -> impl Future<Output = Result<(), IoError>> + Send;
}

/// An [`AdmissionControl`] that admits every request immediately.
#[derive(Clone, Copy, Debug)]
pub struct AdmitAll;

impl AdmissionControl for AdmitAll {
    async fn admit(&self, _bytes: u64) -> Result<(), IoError> {
        Ok(())
    }
}

/// A [`BlockBackend`] over a volume that NBD connections share, with the handle's own admission control.
#[derive(Clone, Debug)]
pub struct VolumeBackend<G = AdmitAll> {
    volume: Arc<Volume>,
    session: CancellationToken,
    admission: G,
    /// How long each request of this handle is retried before it fails with EIO.
    deadline: Duration,
    /// Reads show this server's replicas.
    replicas_of: Option<SdsId>,
}

impl<G> VolumeBackend<G> {
    /// Creates a block device handle on a mapped volume. `session` comes from [`Volume::session`].
    pub fn new(volume: Arc<Volume>, session: CancellationToken, admission: G) -> Self {
        let deadline = volume.engine.timeouts.io_deadline;
        Self { volume, session, admission, deadline, replicas_of: None }
    }

    /// Makes this handle read each chunk from `server`'s replica, or from the primary if it has none in sync.
    pub const fn read_replicas_of(&mut self, server: SdsId) {
        self.replicas_of = Some(server);
    }

    /// Replaces the engine's IO deadline for this handle. [`NO_DEADLINE`] is the maximum.
    pub fn set_deadline(&mut self, deadline: Duration) {
        self.deadline = deadline.min(NO_DEADLINE);
    }

    /// Returns how long each request of this handle is retried.
    pub const fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Returns the mapped volume behind this block device handle.
    pub const fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// Returns the admission control, such as a QoS throttle, that IO requests pass before they are sent.
    pub const fn admission(&self) -> &G {
        &self.admission
    }

    pub(super) const fn admission_mut(&mut self) -> &mut G {
        &mut self.admission
    }
}

impl<G: AdmissionControl> VolumeBackend<G> {
    /// Writes a range as `count` concurrent parts. `data` is empty for zeros that stay provisioned.
    ///
    /// The write locks its range before it is throttled. Otherwise a later overlapping write could overtake it, and
    /// then be overwritten by it.
    async fn write_parts(
        &self,
        range: ByteRange,
        kind: WriteKind,
        data: Bytes,
        durability: Durability,
        (count, parts): (usize, impl Iterator<Item = Part>),
    ) -> Result<(), IoError> {
        let volume = &self.volume;
        let outcome = async {
            let (range_lock, allowed) =
                write_lifecycle_and_fencing::RangeLock::enter(Arc::clone(volume), range, count, self.deadline).await?;
            self.admission.admit(data.len() as u64).await?;
            let mut taken = 0;
            let mut writes = parts.enumerate().map(|(nth, part)| {
                let data = if data.is_empty() { Bytes::new() } else { data.slice(taken..taken + part.length as usize) };
                taken += part.length as usize;
                let fua = durability == Durability::Stable;
                write_lifecycle_and_fencing::WritePart::new(&range_lock, nth, part, kind, fua, data)
            });
            if count == 1 {
                return writes.next().expect("the request has exactly one part").run(allowed).await;
            }
            let writes = stream::iter(writes.map(|write| write.run(allowed))).buffer_unordered(MAX_CONCURRENT_PARTS);
            writes.try_for_each(|()| future::ready(Ok(()))).await
        }
        .await;
        volume.count(outcome, &volume.statistics.writes, &volume.statistics.written_bytes, range.length)
    }

    /// Splits a range into parts of one chunk each, and returns their number and the parts.
    fn parts(&self, range: ByteRange) -> (usize, impl Iterator<Item = Part> + use<G>) {
        let parts = self.volume.spec().layout.parts(range);
        (parts.len(), parts)
    }
}

impl<G: AdmissionControl> BlockBackend for VolumeBackend<G> {
    async fn read(&self, range: ByteRange) -> Result<Payload, IoError> {
        self.admission.admit(range.length.0).await?;
        let volume = &self.volume;
        let mut parts = volume.spec().layout.parts(range);
        let outcome = if let Some(server) = self.replicas_of {
            Box::pin(volume.read_replicas(parts.collect(), server, self.deadline)).await
        } else if parts.len() == 1 {
            volume
                .read_part(parts.next().expect("the request has exactly one part"), self.deadline)
                .await
                .map(|piece| Payload::of([piece]))
        } else {
            let pieces =
                stream::iter(parts.map(|part| volume.read_part(part, self.deadline))).buffered(MAX_CONCURRENT_PARTS);
            pieces.try_collect::<Vec<_>>().await.map(Payload::of)
        };
        volume.count(outcome, &volume.statistics.reads, &volume.statistics.read_bytes, range.length)
    }

    async fn write(&self, offset: ByteOffset, data: Bytes, durability: Durability) -> Result<(), IoError> {
        let range = ByteRange { offset, length: ByteCount(data.len() as u64) };
        let bulk = &self.volume.bulk_writes;
        let now = std::time::Instant::now;
        let outcome = self.write_parts(range, bulk.kind_of(range, now), data, durability, self.parts(range)).await;
        bulk.finished(range, now);
        outcome
    }

    /// A no-op in a `sync` pool, where writes are acknowledged only when durable on every in-sync replica, unless the
    /// volume has just moved there from a writeback pool.
    async fn flush(&self) -> Result<(), IoError> {
        self.volume.bulk_writes.flushed();
        if !self.volume.spec().writeback && self.volume.unflushed_pgs() == 0 {
            return Ok(());
        }
        let outcome = self.volume.flush(&self.session, self.deadline).await;
        self.volume.count_failure(&outcome);
        outcome
    }

    async fn trim(&self, range: ByteRange, durability: Durability) -> Result<(), IoError> {
        let Some(blocks) = whole_blocks(range) else { return Ok(()) };
        self.zero(blocks, WriteKind::Trim, durability).await
    }

    /// Punches holes for whole blocks, which is faster than writing. Partial blocks, and zeros that must stay
    /// provisioned, are written like data.
    async fn write_zeroes(&self, range: ByteRange, options: ZeroOptions) -> Result<(), IoError> {
        let ZeroOptions { durability, keep_provisioned, only_if_fast } = options;
        if only_if_fast && (keep_provisioned || whole_blocks(range).is_none()) {
            return Err(IoError::NotSupported("zeroing this range is no faster than writing it"));
        }
        if keep_provisioned {
            return self.write_parts(range, WriteKind::ZeroNoHole, Bytes::new(), durability, self.parts(range)).await;
        }
        self.zero(range, WriteKind::Zero, durability).await
    }

    async fn extents(&self, range: ByteRange, max: usize) -> Result<Vec<Extent>, IoError> {
        // Only primaries answer queries, and a hole in theirs may be data in another replica.
        if self.replicas_of.is_some() {
            return Ok(vec![Extent { length: range.length, state: ExtentState::Data }]);
        }
        block_status::extents(&self.volume, range, max, self.deadline).await
    }
}
