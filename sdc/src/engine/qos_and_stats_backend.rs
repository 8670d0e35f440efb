//! The per-connection backend of a mapped volume: applies the mapping's limits, and records latencies and counters.
//!
//! Each client request counts as one operation plus the bytes that it transfers: TRIM and WRITE_ZEROES count as one
//! operation without bytes; FLUSH, CACHE and BLOCK_STATUS are free. Recorded latency is what the client sees, including
//! throttling delay, but the IO deadline starts only after the throttle. A throttled write already holds its position
//! among overlapping writes. Requests that are still throttled when their client disconnects are never started.
//! [`MeteredBackend::with_explicit_admission`] moves the throttle ahead of both the timing and the ordering.
//!
//! If a trace collector is configured, each request is also the root span of a trace.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pflex_common::telemetry::latency_histogram::Histogram;
use pflex_common::telemetry::trace::{self, ActiveSpan, Context};
use pflex_proto::ids::{ByteCount, ByteOffset, SdsId, VolumeId};
use tokio_util::sync::CancellationToken;

use super::{
    throttle::{
        Throttle,
        token_bucket_fair_queue::{Cost, Lane},
    },
    volume::{AdmissionControl, Volume, VolumeBackend},
};
use crate::{
    block::{BlockBackend, ByteRange, Durability, Extent, IoError, Payload, ZeroOptions},
    volume_encryption::VolumeCipher,
};

/// The throttle and metrics that all connections to a mapped volume share.
#[derive(Debug)]
pub struct Usage {
    /// Enforces the mapping's IOPS and bandwidth limits.
    pub throttle: Arc<Throttle>,
    /// Latency of the mapped volume's reads.
    pub reads: Histogram,
    /// Latency of the mapped volume's writes, trims and write-zeroes.
    pub writes: Histogram,
    /// Latency of the mapped volume's flushes.
    pub flushes: Histogram,
    /// The number of open client connections to the mapped volume. An attached device counts as one.
    pub connections: AtomicU32,
}

impl Usage {
    /// Creates a mapped volume's empty latency metrics and a QoS throttle without limits.
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            throttle: Throttle::new(),
            reads: Histogram::default(),
            writes: Histogram::default(),
            flushes: Histogram::default(),
            connections: AtomicU32::new(0),
        })
    }
}

/// One connection's fair-queueing lane in a mapped volume's IOPS and bandwidth throttle.
#[derive(Debug)]
struct ThrottleLane {
    throttle: Arc<Throttle>,
    lane: Lane,
    disconnected: CancellationToken,
    /// Whether the front end calls [`MeteredBackend::admit`] for each request.
    is_explicit: bool,
}

impl AdmissionControl for ThrottleLane {
    async fn admit(&self, bytes: u64) -> Result<(), IoError> {
        if self.is_explicit { Ok(()) } else { self.wait(bytes).await }
    }
}

impl ThrottleLane {
    async fn wait(&self, bytes: u64) -> Result<(), IoError> {
        let pass = self.throttle.admit(self.lane, Cost { operations: 1, bytes });
        self.disconnected.run_until_cancelled(pass).await.ok_or(IoError::ShuttingDown)
    }
}

impl Drop for ThrottleLane {
    fn drop(&mut self) {
        self.throttle.close_lane(self.lane);
    }
}

/// One connection's [`BlockBackend`] for a volume, with throttling, metrics, tracing and encryption.
#[derive(Debug)]
pub struct MeteredBackend {
    volume: VolumeBackend<ThrottleLane>,
    usage: Arc<Usage>,
    /// Encrypts writes and decrypts reads; `None` if the volume is unencrypted.
    cipher: Option<VolumeCipher>,
}

impl Drop for MeteredBackend {
    fn drop(&mut self) {
        self.usage.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Maximum bytes in flight per connection of a throttled mapping: delayed requests hold memory that other mappings
/// need.
const THROTTLED_MAX_BYTES: usize = 4 << 20;

impl MeteredBackend {
    /// Creates the throttled, measured backend of one connection to a volume. `session` is from [`Volume::session`].
    pub fn new(
        volume: Arc<Volume>,
        session: CancellationToken,
        usage: Arc<Usage>,
        cipher: Option<VolumeCipher>,
    ) -> Self {
        let throttle = Arc::clone(&usage.throttle);
        let lane = usage.throttle.open_lane();
        let admission = ThrottleLane { throttle, lane, disconnected: CancellationToken::new(), is_explicit: false };
        usage.connections.fetch_add(1, Ordering::Relaxed);
        Self { volume: VolumeBackend::new(volume, session, admission), usage, cipher }
    }

    /// See [`VolumeBackend::set_deadline`].
    pub fn set_deadline(&mut self, deadline: Duration) {
        self.volume.set_deadline(deadline);
    }

    /// See [`VolumeBackend::read_replicas_of`].
    pub const fn read_replicas_of(&mut self, server: SdsId) {
        self.volume.read_replicas_of(server);
    }

    /// For a front end that must be able to withdraw throttled requests: it calls [`Self::admit`] before each request,
    /// and the requests themselves skip the limits. Their recorded latency then excludes the throttling delay.
    pub(crate) fn with_explicit_admission(mut self) -> Self {
        self.volume.admission_mut().is_explicit = true;
        self
    }

    /// Waits until the mapping's limits admit a request that transfers `bytes`. Cancel-safe.
    pub(crate) async fn admit(&self, bytes: u64) -> Result<(), IoError> {
        self.volume.admission().wait(bytes).await
    }

    /// Whether the mapping has an IOPS or bandwidth limit.
    pub(crate) fn is_limited(&self) -> bool {
        self.usage.throttle.is_limited()
    }

    /// Rejects a range that is not sector-aligned, if the volume is encrypted.
    fn check_alignment(&self, range: ByteRange) -> Result<(), IoError> {
        self.cipher.as_ref().map_or(Ok(()), |cipher| cipher.check_alignment(range))
    }

    /// Times and traces a request. Takes a closure, because a future argument would be stored twice and copied per
    /// request.
    async fn timed<T, F: Future<Output = Result<T, IoError>>>(
        &self,
        what: &'static str,
        ByteRange { offset, length }: ByteRange,
        all: &Histogram,
        request: impl FnOnce() -> F,
    ) -> Result<T, IoError> {
        let began = Instant::now();
        let span = trace::is_enabled().then(|| ActiveSpan::server_since(None, began));
        let statistics = self.volume.volume().statistics();
        let _in_flight = statistics.requests.enter(began);
        let outcome = Context::scope_optional(span.as_ref().map(ActiveSpan::context), request()).await;
        let took = began.elapsed();
        all.record(took);
        statistics.longest_stall_us.fetch_max(took.as_micros() as u64, Ordering::Relaxed);
        if let Some(span) = span {
            let failure = outcome.as_ref().err().map(ToString::to_string);
            span.end_after(took, failure, || {
                let volume = ("pflex.volume.id", self.volume.volume().spec().id.to_string());
                (what, vec![volume, ("pflex.io.offset", offset.to_string()), ("pflex.io.length", length.to_string())])
            });
        }
        outcome
    }
}

impl BlockBackend for MeteredBackend {
    fn hang_up(&self) {
        self.volume.admission().disconnected.cancel();
    }

    fn max_bytes_in_flight(&self) -> usize {
        if self.is_limited() { THROTTLED_MAX_BYTES } else { usize::MAX }
    }

    fn waiting_for_space(&self) -> usize {
        self.volume.volume().bytes_waiting_for_space()
    }

    async fn read(&self, range: ByteRange) -> Result<Payload, IoError> {
        self.check_alignment(range)?;
        let stored = self.timed("nbd read", range, &self.usage.reads, || self.volume.read(range)).await?;
        Ok(match &self.cipher {
            Some(cipher) => cipher.decrypt(range.offset, stored),
            None => stored,
        })
    }

    async fn write(&self, offset: ByteOffset, data: Bytes, durability: Durability) -> Result<(), IoError> {
        let range = ByteRange { offset, length: ByteCount(data.len() as u64) };
        let data = match &self.cipher {
            Some(cipher) => cipher.encrypt(offset, data)?,
            None => data,
        };
        self.timed("nbd write", range, &self.usage.writes, || self.volume.write(offset, data, durability)).await
    }

    async fn flush(&self) -> Result<(), IoError> {
        let nothing = ByteRange { offset: ByteOffset(0), length: ByteCount(0) };
        self.timed("nbd flush", nothing, &self.usage.flushes, || self.volume.flush()).await
    }

    async fn trim(&self, range: ByteRange, durability: Durability) -> Result<(), IoError> {
        self.check_alignment(range)?;
        self.timed("nbd trim", range, &self.usage.writes, || self.volume.trim(range, durability)).await
    }

    async fn write_zeroes(&self, range: ByteRange, options: ZeroOptions) -> Result<(), IoError> {
        self.check_alignment(range)?;
        self.timed("nbd zero", range, &self.usage.writes, || self.volume.write_zeroes(range, options)).await
    }

    async fn cache(&self, range: ByteRange) -> Result<(), IoError> {
        self.volume.cache(range).await
    }

    async fn extents(&self, range: ByteRange, max: usize) -> Result<Vec<Extent>, IoError> {
        self.volume.extents(range, max).await
    }

    async fn changes(&self, since: VolumeId, range: ByteRange, max: usize) -> Result<Vec<Extent>, IoError> {
        self.volume.volume().changes(since, range, max, self.volume.deadline()).await
    }
}
