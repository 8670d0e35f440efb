//! A write from its admission until nothing of it can happen any more (S7, S9).
//!
//! A write that was sent and not answered may still be executed: its client left, or the deadline passed. Until that is
//! impossible it keeps its place in the ledger, so that no overlapping newer write is acknowledged and then overwritten
//! by it. It is impossible once a newer session is open at the device it was sent to, or its placement group is in a newer
//! epoch (a request names its epoch, and a primary of another one refuses it).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pflex_proto::data::{Checksums, WriteKind};
use pflex_proto::ids::OperationId;
use pflex_proto::token::Rights;
use tokio::time::Instant;
use tracing::{debug, info};

use super::super::link::{Answer, AttemptError, Operation, Request, Write};
use super::super::plan::Part;
use super::{Attempts, Target, Volume};
use crate::block::{ByteRange, IoError};

/// Pause between attempts to fence.
const FENCE_PAUSE: Duration = Duration::from_millis(100);

/// The place of a write in the ledger of its volume; given up when the last part of it is over.
#[derive(Debug)]
pub(super) struct LedgerPlace {
    volume: Arc<Volume>,
    /// What it entered as.
    place: OperationId,
    /// The id of its first part; the others follow.
    first: OperationId,
    /// Parts that may still be sent under these ids.
    parts: AtomicUsize,
    /// Some part waited for room, so that the others decide how long the ids are held.
    was_put_off: AtomicBool,
}

impl LedgerPlace {
    /// Enters the ledger and waits for the turn; returns also what is left of the time an IO has.
    ///
    /// # Errors
    /// When the turn does not come in that time: an earlier write that nobody could fence may still be executed. This one
    /// was not sent, so it leaves at once.
    pub(super) async fn enter(
        volume: Arc<Volume>,
        range: ByteRange,
        parts: usize,
    ) -> Result<(Arc<Self>, Duration), IoError> {
        let allowed = volume.engine.patience.io_deadline;
        let admission = volume.ledger.enter(range, parts, &volume.engine.operations);
        let place = admission.first;
        let mut ticket =
            Self { volume, place, first: place, parts: AtomicUsize::new(parts), was_put_off: AtomicBool::new(false) };
        let Some(turn) = admission.turn else { return Ok((Arc::new(ticket), allowed)) };
        let started = Instant::now();
        // The sender is dropped only with this ticket's own entry.
        if tokio::time::timeout(allowed, turn).await.is_err() {
            return Err(IoError::Failed(format!(
                "not done within {allowed:?}: an earlier write of the same bytes may still be executed"
            )));
        }
        ticket.first = ticket.volume.ledger.go_on(parts, &ticket.volume.engine.operations);
        Ok((Arc::new(ticket), allowed.saturating_sub(started.elapsed())))
    }

    /// A part is over.
    fn over(&self) {
        if self.parts.fetch_sub(1, Ordering::AcqRel) == 1 && self.was_put_off.load(Ordering::Acquire) {
            self.volume.ledger.give_up(self.first);
        }
    }

    /// A part waits for room. It will go on under an id of its own.
    fn put_off(&self) {
        self.was_put_off.store(true, Ordering::Release);
        self.over();
    }
}

impl Drop for LedgerPlace {
    fn drop(&mut self) {
        if self.first != self.place {
            self.volume.ledger.give_up(self.first);
        }
        self.volume.ledger.leave(self.place);
    }
}

/// A part for which there was no room: it goes on under ids of its own, another one each time that it is sent.
#[derive(Debug)]
struct PutOff {
    volume: Arc<Volume>,
    bytes: usize,
    /// None while it waits.
    operation: Option<OperationId>,
}

impl PutOff {
    fn of(volume: &Arc<Volume>, bytes: usize) -> Self {
        volume.waiting_for_room.fetch_add(bytes, Ordering::Relaxed);
        Self { volume: Arc::clone(volume), bytes, operation: None }
    }

    fn wait(&mut self) {
        if let Some(operation) = self.operation.take() {
            self.volume.ledger.give_up(operation);
        }
    }

    fn go_on(&mut self) -> OperationId {
        let volume = &self.volume;
        *self.operation.get_or_insert_with(|| volume.ledger.go_on(1, &volume.engine.operations))
    }
}

impl Drop for PutOff {
    fn drop(&mut self) {
        self.wait();
        self.volume.waiting_for_room.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// One part of a write, and what is known of its attempts; fences itself when it is dropped before it was resolved.
#[derive(Debug)]
pub(super) struct PartOfWrite {
    ticket: Arc<LedgerPlace>,
    part: Part,
    write: Write,
    /// Where the attempt under way went.
    current: Option<Target>,
    /// The newest earlier attempt that may have run.
    unresolved: Option<Target>,
    put_off: Option<PutOff>,
}

impl PartOfWrite {
    /// The `nth` part of a write; the number makes its operation id.
    pub(super) fn new(
        ticket: &Arc<LedgerPlace>,
        nth: usize,
        part: Part,
        kind: WriteKind,
        fua: bool,
        data: Bytes,
    ) -> Self {
        let operation = OperationId(ticket.first.0 + nth as u64);
        let checksums = if data.is_empty() { Checksums::Bytes(0) } else { Checksums::of(part.offset, &data) };
        let write = Write { operation, low_water: operation, kind, fua, checksums, data };
        Self { ticket: Arc::clone(ticket), part, write, current: None, unresolved: None, put_off: None }
    }

    /// Sends it until it is done, cannot be done, or has taken longer than allowed.
    pub(super) async fn run(mut self, allowed: Duration) -> Result<(), IoError> {
        let volume = Arc::clone(&self.ticket.volume);
        let answer = volume.attempt(self.part, allowed, &mut self).await?;
        let (chunk, fua, spec) = (self.part.chunk, self.write.fua, volume.spec());
        match answer {
            // The volume has moved since, and that has made the write durable.
            Answer::Written(_) if chunk.vtree != spec.layout.vtree => Ok(()),
            // S14: in memory only, and the application must not hear of it before this client has noted where.
            Answer::Written(memory) if spec.writeback && !fua => {
                // Two halves of one group have one memory, so it does not matter which of them answered.
                volume.acknowledged(spec.layout.group_of(chunk), memory).await
            }
            Answer::Written(_) => Ok(()),
            Answer::Read(_) | Answer::Allocation(_) | Answer::Zeros(_) | Answer::Flushed(_) | Answer::Done => {
                Err(IoError::Failed("a write was answered as something else".to_owned()))
            }
        }
    }
}

impl Attempts for PartOfWrite {
    fn next(&mut self, target: Target) -> Operation {
        self.current = Some(target);
        self.part.chunk.vtree = target.vtree;
        let low_water = self.ticket.volume.ledger.low_water().unwrap_or(self.write.operation);
        Operation::Write(Write { low_water, ..self.write.clone() })
    }

    fn plan(&self) -> Option<(OperationId, Rights)> {
        Some((self.write.operation, Rights::ReadWrite))
    }

    fn outcome(&mut self, outcome: &Result<Answer, AttemptError>) {
        let current = self.current.take();
        match outcome {
            Ok(_done) => self.unresolved = None,
            Err(error) if error.may_have_run() => self.unresolved = current,
            Err(_not_run) => {}
        }
    }

    fn put_off(&mut self) {
        // What may have run keeps its id: by that the SDSs would know it again.
        if self.unresolved.is_some() {
            return;
        }
        if let Some(put_off) = &mut self.put_off {
            put_off.wait();
        } else {
            self.put_off = Some(PutOff::of(&self.ticket.volume, self.write.data.len()));
            self.ticket.put_off();
        }
    }

    fn go_on(&mut self) {
        if let Some(put_off) = &mut self.put_off {
            self.write.operation = put_off.go_on();
        }
    }
}

impl Drop for PartOfWrite {
    fn drop(&mut self) {
        let put_off = self.put_off.take();
        if let Some(target) = self.current.or(self.unresolved) {
            let runtime = self.ticket.volume.engine.runtime.clone();
            runtime.spawn(fence(Arc::clone(&self.ticket), self.part, target, put_off));
        } else if put_off.is_none() {
            self.ticket.over();
        }
    }
}

/// Waits until nothing that was sent there can be executed any more; the ticket and the ids are held until then.
async fn fence(
    ticket: Arc<LedgerPlace>,
    part: Part,
    Target { pg, device, epoch, .. }: Target,
    _own_operation: Option<PutOff>,
) {
    let (volume, part) = (&ticket.volume, Part { pg, ..part });
    info!(volume = volume.spec().name, pg = %part.pg, %device, %epoch, "a write was abandoned; fencing it");
    loop {
        // Of a volume that is not mapped any more every request is refused (S20).
        let is_over = volume.engine.routes.route(part.pg).is_none_or(|route| route.epoch > epoch);
        if is_over || volume.closed.load(Ordering::Acquire) {
            break;
        }
        let request =
            Request { auth: Arc::clone(&volume.auth), part, epoch, operation: Operation::Fence, own_token: None };
        match volume.engine.link(device).send(request).await {
            Ok(_done) => break,
            Err(error) => debug!(%device, %error, "not fenced yet"),
        }
        tokio::time::sleep(FENCE_PAUSE).await;
    }
}
