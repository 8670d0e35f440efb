//! A volume as one connection of one mapping uses it: within the mapping's limits, timed and counted.
//!
//! An operation is a request of the client, and its bytes are those that travel: a TRIM or WRITE_ZEROES counts as one
//! operation without bytes, FLUSH, CACHE and BLOCK_STATUS are free. The time of a request is what the client sees, with the
//! time that it was held back; its deadline begins when it has passed. A write that is held back has its place among
//! overlapping writes already; what is held back when its client is gone is not begun any more.
//!
//! A request is also the first span of its trace, if there is a collector.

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

/// What all connections of a mapping share.
#[derive(Debug)]
pub struct Usage {
    /// The limits.
    pub throttle: Arc<Throttle>,
    /// How long reads took.
    pub reads: Histogram,
    /// Writes, trims and zeros.
    pub writes: Histogram,
    /// Flushes.
    pub flushes: Histogram,
    /// Connections that have it open now.
    pub connections: AtomicU32,
}

impl Usage {
    /// Nothing yet, without limits.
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

/// The limits of a mapping, as one connection meets them.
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

/// See the module.
#[derive(Debug)]
pub struct MeteredBackend {
    volume: VolumeBackend<Limited>,
    usage: Arc<Usage>,
    /// Of an encrypted volume.
    cipher: Option<VolumeCipher>,
}

impl Drop for MeteredBackend {
    fn drop(&mut self) {
        self.usage.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Bytes that a connection of a limited mapping may have under way: what is held back is memory that others need.
const LIMITED_ROOM: usize = 4 << 20;

impl MeteredBackend {
    /// The volume for one more connection of this [`Volume::session`].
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

    /// Refuses what cuts a sector of an encrypted volume.
    fn check(&self, range: ByteRange) -> Result<(), IoError> {
        self.cipher.as_ref().map_or(Ok(()), |cipher| cipher.check(range))
    }

    /// Takes a function, because a future that is passed in would be stored twice and copied with every request.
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
