//! The life cycle of a write, from admission until no part of it can still execute (safety rules S7, S9).
//!
//! A write that was sent but abandoned (its client disconnected, or the deadline passed) may still execute. It keeps
//! its range locked in the write tracker until it is fenced, so that it cannot overwrite a newer, acknowledged write.
//! It is fenced once a newer session is open at the device that it was sent to, or once its placement group has a newer
//! epoch (a request names its epoch, and a primary in another epoch refuses it).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pflex_common::display::format_duration;
use pflex_proto::auth::io_token::Rights;
use pflex_proto::data::{Checksums, WriteKind};
use pflex_proto::ids::OperationId;
use tokio::time::Instant;
use tracing::{debug, info};

use super::{Attempts, Target, Volume};
use crate::{
    block::{ByteRange, IoError},
    engine::{
        link::{AttemptError, DeviceReply, Operation, Request, Write},
        split_into_chunks::Part,
    },
};

/// Pause between attempts to fence an abandoned write, that is, to ensure that it can no longer execute.
const FENCE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A write's range lock in the write tracker of its volume. Released when the last part has finished.
#[derive(Debug)]
pub(super) struct RangeLock {
    volume: Arc<Volume>,
    /// The write's first operation id, which identifies its range lock in the volume's write tracker.
    key: OperationId,
    /// The operation id of the write's first per-chunk part; the other parts are numbered consecutively.
    first: OperationId,
    /// The number of the write's per-chunk parts that may still be sent under their original operation ids.
    parts: AtomicUsize,
    /// Whether a part of the write has waited for space in a full pool. If so, the operation ids are released as soon
    /// as the other parts have finished.
    was_deferred: AtomicBool,
    /// For a batch, the write that holds the range.
    whole: Option<Arc<Self>>,
}

impl RangeLock {
    /// Locks `range`, waiting for earlier overlapping writes. Also returns what is left of `allowed`.
    ///
    /// # Errors
    /// If the deadline passes first, because an earlier write could not be fenced. This write was never sent, so it
    /// leaves the write tracker immediately.
    pub(super) async fn enter(
        volume: Arc<Volume>,
        range: ByteRange,
        parts: usize,
        allowed: Duration,
    ) -> Result<(Arc<Self>, Duration), IoError> {
        let admission = volume.write_tracker.enter(range, parts, &volume.engine.operations);
        let key = admission.first;
        let mut range_lock = Self {
            volume,
            key,
            first: key,
            parts: AtomicUsize::new(parts),
            was_deferred: AtomicBool::new(false),
            whole: None,
        };
        let Some(unblocked) = admission.unblocked else { return Ok((Arc::new(range_lock), allowed)) };
        let started = Instant::now();
        let blocked = range_lock.volume.statistics.blocked_writes.enter(started.into_std());
        // Only the timeout can fail: the sender lives as long as this write's entry in the tracker.
        if tokio::time::timeout(allowed, unblocked).await.is_err() {
            return Err(IoError::Failed(format!(
                "IO timed out after {}: blocked by an earlier write of the same bytes that may still execute",
                format_duration(allowed)
            )));
        }
        drop(blocked);
        range_lock.first = range_lock.volume.write_tracker.reissue_ids(parts, &range_lock.volume.engine.operations);
        Ok((Arc::new(range_lock), allowed.saturating_sub(started.elapsed())))
    }

    /// Returns a lock for the next `parts` (at least 1) parts of this write, with operation ids of their own. A write
    /// that is sent in batches uses only these ids, so it needs none for the chunks that it skips.
    pub(super) fn batch(self: &Arc<Self>, parts: usize) -> Arc<Self> {
        let volume = Arc::clone(&self.volume);
        let first = volume.write_tracker.reissue_ids(parts, &volume.engine.operations);
        volume.write_tracker.release_ids(self.first);
        let parts = AtomicUsize::new(parts);
        let was_deferred = AtomicBool::new(false);
        Arc::new(Self { volume, key: self.key, first, parts, was_deferred, whole: Some(Arc::clone(self)) })
    }

    /// Records that one per-chunk part of the write has stopped using its operation id.
    fn finish_part(&self) {
        if self.parts.fetch_sub(1, Ordering::AcqRel) == 1 && self.was_deferred.load(Ordering::Acquire) {
            self.volume.write_tracker.release_ids(self.first);
        }
    }

    /// Records that a part of the write waits for space in a full pool. It will resume under a new operation id.
    fn defer_part(&self) {
        self.was_deferred.store(true, Ordering::Release);
        self.finish_part();
    }
}

impl Drop for RangeLock {
    fn drop(&mut self) {
        if self.first != self.key {
            self.volume.write_tracker.release_ids(self.first);
        }
        if self.whole.is_none() {
            self.volume.write_tracker.leave(self.key);
        }
    }
}

/// The state of a write to one chunk that was refused because the pool is full. Each retry uses a new operation id.
#[derive(Debug)]
struct DeferredPart {
    volume: Arc<Volume>,
    bytes: usize,
    /// The operation id of the current attempt of a write that waits for pool space; `None` between attempts.
    operation: Option<OperationId>,
}

impl DeferredPart {
    fn new(volume: &Arc<Volume>, bytes: usize) -> Self {
        volume.bytes_waiting_for_space.fetch_add(bytes, Ordering::Relaxed);
        Self { volume: Arc::clone(volume), bytes, operation: None }
    }

    fn wait(&mut self) {
        if let Some(operation) = self.operation.take() {
            self.volume.write_tracker.release_ids(operation);
        }
    }

    fn resume(&mut self) -> OperationId {
        let volume = &self.volume;
        *self.operation.get_or_insert_with(|| volume.write_tracker.reissue_ids(1, &volume.engine.operations))
    }
}

impl Drop for DeferredPart {
    fn drop(&mut self) {
        self.wait();
        self.volume.bytes_waiting_for_space.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The part of a write within one chunk, and the state of its attempts. If dropped with an unknown outcome, it spawns a
/// task that keeps it from executing later.
#[derive(Debug)]
pub(super) struct WritePart {
    range_lock: Arc<RangeLock>,
    part: Part,
    write: Write,
    /// The device and PG epoch that the write's attempt in flight was sent to.
    current: Option<Target>,
    /// The device and PG epoch of the write's latest earlier attempt that may have executed.
    unresolved: Option<Target>,
    deferred: Option<DeferredPart>,
}

impl WritePart {
    /// Creates the `nth` part of a write. Its operation id is the write's first id plus `nth`.
    pub(super) fn new(
        range_lock: &Arc<RangeLock>,
        nth: usize,
        part: Part,
        kind: WriteKind,
        fua: bool,
        data: Bytes,
    ) -> Self {
        let operation = OperationId(range_lock.first.0 + nth as u64);
        let checksums = if data.is_empty() { Checksums::Bytes(0) } else { Checksums::compute(part.offset, &data) };
        let write = Write { operation, low_water: operation, kind, fua, checksums, data };
        Self { range_lock: Arc::clone(range_lock), part, write, current: None, unresolved: None, deferred: None }
    }

    /// Sends this part of the write, retrying until it succeeds, fails permanently or exceeds `allowed`.
    pub(super) async fn run(mut self, allowed: Duration) -> Result<(), IoError> {
        let volume = Arc::clone(&self.range_lock.volume);
        let answer = volume.attempt(self.part, allowed, &mut self).await?;
        let chunk = self.part.chunk;
        let fua = self.write.fua;
        let spec = volume.spec();
        match answer {
            // The volume has since been moved to another snapshot tree. The move made the write durable, so it needs no
            // flush.
            DeviceReply::Written(_) if chunk.vtree != spec.layout.vtree => Ok(()),
            // The write is only in the replicas' memory, so record that its PG needs a flush before the application
            // gets the reply (safety rule S14).
            DeviceReply::Written(memory) if spec.writeback && !fua => {
                // After a PG split both halves have the same write cache id (volatility id), so it does not matter
                // which one answered.
                volume.record_unflushed(spec.layout.pg_for(chunk), memory).await
            }
            DeviceReply::Written(_) => Ok(()),
            DeviceReply::Read(_)
            | DeviceReply::Allocation(_)
            | DeviceReply::Zeros(_)
            | DeviceReply::Candidates(_)
            | DeviceReply::ReplicaRead(..)
            | DeviceReply::Flushed(_)
            | DeviceReply::Done => Err(IoError::Failed("unexpected reply to a write".to_owned())),
        }
    }
}

impl Attempts for WritePart {
    fn next(&mut self, target: Target) -> Operation {
        self.current = Some(target);
        self.part.chunk.vtree = target.vtree;
        let low_water = self.range_lock.volume.write_tracker.low_water().unwrap_or(self.write.operation);
        Operation::Write(Write { low_water, ..self.write.clone() })
    }

    fn plan(&self) -> Option<(OperationId, Rights)> {
        Some((self.write.operation, Rights::ReadWrite))
    }

    fn record_outcome(&mut self, outcome: &Result<DeviceReply, AttemptError>) {
        let current = self.current.take();
        match outcome {
            Ok(_done) => self.unresolved = None,
            Err(error) if error.may_have_run() => self.unresolved = current,
            Err(_not_run) => {}
        }
    }

    fn defer(&mut self) {
        // A write that may have executed keeps its operation id, so that the SDSs can deduplicate the retry.
        if self.unresolved.is_some() {
            return;
        }
        if let Some(deferred) = &mut self.deferred {
            deferred.wait();
        } else {
            self.deferred = Some(DeferredPart::new(&self.range_lock.volume, self.write.data.len()));
            self.range_lock.defer_part();
        }
    }

    fn resume(&mut self) {
        if let Some(deferred) = &mut self.deferred {
            self.write.operation = deferred.resume();
        }
    }
}

impl Drop for WritePart {
    fn drop(&mut self) {
        let deferred = self.deferred.take();
        if let Some(target) = self.current.or(self.unresolved) {
            let runtime = self.range_lock.volume.engine.runtime.clone();
            runtime.spawn(fence(Arc::clone(&self.range_lock), self.part, target, deferred));
        } else if deferred.is_none() {
            self.range_lock.finish_part();
        }
    }
}

/// Waits until an abandoned write can no longer execute at its device. Holds the range lock and the operation ids until
/// then.
async fn fence(
    range_lock: Arc<RangeLock>,
    part: Part,
    Target { pg, device, epoch, .. }: Target,
    _own_operation: Option<DeferredPart>,
) {
    let volume = &range_lock.volume;
    let part = Part { pg, ..part };
    info!(
        volume = volume.spec().name, pg = %part.pg, %device, %epoch,
        "a write with an unknown outcome was abandoned; fencing it so that it cannot execute later"
    );
    let _unfenced = volume.statistics.unfenced_writes.enter(Instant::now().into_std());
    loop {
        // A newer PG epoch fences the abandoned write. So does an unmap, after which the SDSs refuse every request
        // (safety rule S20).
        let is_over = volume.engine.routes.route(part.pg).is_none_or(|route| route.epoch > epoch);
        if is_over || volume.closed.load(Ordering::Acquire) {
            break;
        }
        let request = Request {
            auth: Arc::clone(&volume.auth),
            part,
            epoch,
            operation: Operation::Fence,
            operation_token: None,
            is_background: false,
        };
        match volume.engine.link(device).send(request).await {
            Ok(_done) => break,
            Err(error) => debug!(%device, %error, "cannot fence the abandoned write yet; retrying"),
        }
        tokio::time::sleep(FENCE_RETRY_DELAY).await;
    }
}
