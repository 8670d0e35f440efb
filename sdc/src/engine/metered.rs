//! The per-connection backend of a mapped volume: applies the mapping's limits, and records latencies and counters.
//!
//! Each client request counts as one operation plus the bytes that it transfers: TRIM and WRITE_ZEROES count as one
//! operation without bytes; FLUSH, CACHE and BLOCK_STATUS are free. Recorded latency is what the client sees, including
//! throttling delay, but the IO deadline starts only after the throttle. A throttled write already holds its position
//! among overlapping writes. Requests that are still throttled when their client disconnects are never started.
//!
//! If a trace collector is configured, each request is also the root span of a trace.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use bytes::Bytes;
use pflex_common::histogram::Histogram;
use pflex_common::telemetry::trace::{self, Context, Started};
use pflex_proto::ids::{ByteCount, ByteOffset, VolumeId};
use tokio_util::sync::CancellationToken;

use super::limits::Throttle;
use super::limits::queue::{Cost, Lane};
use super::volume::{Gate, Volume, VolumeBackend};
use crate::block::{BlockBackend, ByteRange, Durability, Extent, IoError, Payload, ZeroOptions};
use crate::cipher::VolumeCipher;

/// The throttle and metrics that all connections of a mapping share.
#[derive(Debug)]
pub struct Usage {
    /// Enforces the mapping's limits.
    pub throttle: Arc<Throttle>,
    /// Latency of reads.
    pub reads: Histogram,
    /// Latency of writes, trims and write-zeroes.
    pub writes: Histogram,
    /// Latency of flushes.
    pub flushes: Histogram,
    /// The number of open connections.
    pub connections: AtomicU32,
}

impl Usage {
    /// Creates empty metrics and a throttle without limits.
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

/// One connection's lane in the throttle of a mapping.
#[derive(Debug)]
struct Limited {
    throttle: Arc<Throttle>,
    lane: Lane,
    gone: CancellationToken,
}

impl Gate for Limited {
    async fn pass(&self, bytes: u64) -> Result<(), IoError> {
        let pass = self.throttle.pass(self.lane, Cost { operations: 1, bytes });
        self.gone.run_until_cancelled(pass).await.ok_or(IoError::ShuttingDown)
    }
}

impl Drop for Limited {
    fn drop(&mut self) {
        self.throttle.leave(self.lane);
    }
}

/// One connection's [`BlockBackend`] for a volume, with throttling, metrics, tracing and encryption.
#[derive(Debug)]
pub struct MeteredBackend {
    volume: VolumeBackend<Limited>,
    usage: Arc<Usage>,
    /// Set if the volume is encrypted.
    cipher: Option<VolumeCipher>,
}

impl Drop for MeteredBackend {
    fn drop(&mut self) {
        self.usage.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Maximum bytes in flight per connection of a throttled mapping: delayed requests hold memory that other mappings
/// need.
const LIMITED_ROOM: usize = 4 << 20;

impl MeteredBackend {
    /// Creates the backend for a new connection. `session` comes from [`Volume::session`].
    pub fn new(
        volume: Arc<Volume>,
        session: CancellationToken,
        usage: Arc<Usage>,
        cipher: Option<VolumeCipher>,
    ) -> Self {
        let (throttle, lane) = (Arc::clone(&usage.throttle), usage.throttle.lane());
        let gate = Limited { throttle, lane, gone: CancellationToken::new() };
        usage.connections.fetch_add(1, Ordering::Relaxed);
        Self { volume: VolumeBackend::new(volume, session, gate), usage, cipher }
    }

    /// Rejects a range that is not sector-aligned, if the volume is encrypted.
    fn check(&self, range: ByteRange) -> Result<(), IoError> {
        self.cipher.as_ref().map_or(Ok(()), |cipher| cipher.check(range))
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
        let span = trace::is_on().then(|| Started::server_since(None, began));
        let statistics = self.volume.volume().statistics();
        let _in_flight = statistics.requests.enter(began);
        let outcome = Context::scope_of(span.as_ref().map(Started::context), request()).await;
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
        self.volume.gate().gone.cancel();
    }

    fn room(&self) -> usize {
        if self.usage.throttle.is_limited() { LIMITED_ROOM } else { usize::MAX }
    }

    fn waiting_for_space(&self) -> usize {
        self.volume.volume().waiting_for_room()
    }

    async fn read(&self, range: ByteRange) -> Result<Payload, IoError> {
        self.check(range)?;
        let stored = self.timed("nbd read", range, &self.usage.reads, || self.volume.read(range)).await?;
        Ok(match &self.cipher {
            Some(cipher) => cipher.open(range.offset, stored),
            None => stored,
        })
    }

    async fn write(&self, offset: ByteOffset, data: Bytes, durability: Durability) -> Result<(), IoError> {
        let range = ByteRange { offset, length: ByteCount(data.len() as u64) };
        let data = match &self.cipher {
            Some(cipher) => cipher.seal(offset, data)?,
            None => data,
        };
        self.timed("nbd write", range, &self.usage.writes, || self.volume.write(offset, data, durability)).await
    }

    async fn flush(&self) -> Result<(), IoError> {
        let nothing = ByteRange { offset: ByteOffset(0), length: ByteCount(0) };
        self.timed("nbd flush", nothing, &self.usage.flushes, || self.volume.flush()).await
    }

    async fn trim(&self, range: ByteRange, durability: Durability) -> Result<(), IoError> {
        self.check(range)?;
        self.timed("nbd trim", range, &self.usage.writes, || self.volume.trim(range, durability)).await
    }

    async fn write_zeroes(&self, range: ByteRange, options: ZeroOptions) -> Result<(), IoError> {
        self.check(range)?;
        self.timed("nbd zero", range, &self.usage.writes, || self.volume.write_zeroes(range, options)).await
    }

    async fn cache(&self, range: ByteRange) -> Result<(), IoError> {
        self.volume.cache(range).await
    }

    async fn extents(&self, range: ByteRange, most: usize) -> Result<Vec<Extent>, IoError> {
        self.volume.extents(range, most).await
    }

    async fn changes(&self, since: VolumeId, range: ByteRange, most: usize) -> Result<Vec<Extent>, IoError> {
        self.volume.volume().changes(since, range, most).await
    }
}
