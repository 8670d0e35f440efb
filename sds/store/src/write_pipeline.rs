//! The write pipeline that makes visible changes durable: lanes, then `direct_write`, then group commit.
//!
//! At most one journal write is in flight. Changes queued meanwhile go into the next one, so the write in flight is the
//! batching window and no timer is needed. A write starts when the owner polls for durability, so it includes
//! everything that the owner submitted before waiting. Ring space is reserved when a change leaves its lane. From then
//! on the change needs nothing from changes that still wait, so checkpoints alone always drain a full ring (S24).

use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
};

use bytes::Bytes;
use pflex_proto::ids::PgId;
use tokio::sync::mpsc;

use super::{
    DirtyKey, Stats, Store,
    direct_write::DirectWrites,
    erasure::shard_stack::is_shard_stack,
    error::{MetaError, Poison},
    journal::{
        key::Signer,
        record::{Kind, Record, UnitId},
        ring::{self, HEADER_BYTES, MAX_GROUP_BYTES, Position},
    },
    layers::compaction::{ExtentRelocation, Relocation},
    meta::conversion::Cursor,
    types::{Durable, Lane, Ticket},
};
use crate::device::{AlignedBuffer, DeviceError, FinishedRead, Outcome, ReadKind};

/// With more data than this on its way to the disk, the owner should accept no more.
const MAX_PENDING_BYTES: usize = 16 << 20;

/// The completion of an asynchronous store operation. Callbacks only report; the data thread makes all decisions.
#[derive(Debug)]
pub(super) enum Event {
    GroupWritten(Result<(), DeviceError>),
    Placed(Ticket, Result<(), DeviceError>),
    DataSynced(Result<(), DeviceError>),
    CheckpointWritten(Result<(), DeviceError>),
    MetaCommitted(Result<(), MetaError>),
    WatermarksCommitted(Result<(), MetaError>),
    ProgressCommitted(Result<(), MetaError>),
    /// With the time that the discard took.
    Discarded(std::time::Duration),
    Preallocated(Result<(), DeviceError>),
    RelocationRead(Box<Relocation>),
    ExtentRead(Box<ExtentRelocation>),
    ReadFinished,
    /// The data of a small read that the device's ring did not take.
    SmallRead(usize, Result<Bytes, DeviceError>),
    RowsRead,
    RowsCopied(Result<Option<Cursor>, MetaError>),
}

/// A change on its way through the write pipeline to the journal.
#[derive(Clone, Debug)]
pub(super) struct Work {
    pub(super) ticket: Ticket,
    pub(super) record: Arc<Record>,
    /// Journal bytes that the change needs; reserved when it leaves its waiting queue (lane).
    pub(super) ring_bytes: u64,
    pub(super) lane: Lane,
}

impl Work {
    /// Returns the journal bytes that this change must leave free for changes of higher priority (S24).
    fn keep_bytes(&self, usable: u64) -> u64 {
        let share = usable / 16;
        match self.lane {
            // Changes without data (removals, TRIM, metadata updates) may use the journal's last reserve: they free
            // space.
            _ if self.record.data().next().is_none() => 0,
            Lane::Replication => share,
            Lane::Client => 3 * share,
        }
    }

    fn data_bytes(&self) -> usize {
        self.record.data().map(|data| data.len()).sum()
    }
}

struct InFlight {
    at: Position,
    first_record: u64,
    works: Vec<(Work, Option<UnitId>)>,
}

/// The queues and in-flight IO of changes that are not durable yet.
pub(super) struct Pipeline {
    last_ticket: Ticket,
    next_record: u64,
    signer: Signer,
    /// Changes that wait for journal space: the queue of client writes, then that of replication.
    lanes: [VecDeque<Work>; 2],
    pub(super) journal: VecDeque<(Work, Option<UnitId>)>,
    in_flight: Option<InFlight>,
    pub(super) direct: DirectWrites,
    /// The position after the last durable journal group. Earlier groups are needed only until they are checkpointed.
    pub(super) folded: Position,
    completed: BTreeMap<PgId, Ticket>,
    pending: u64,
    pending_bytes: usize,
    groups: u64,
    grouped: u64,
    /// Number of changes in the last journal write (group commit).
    last_group: usize,
    /// Empty between polls; kept for its capacity.
    finished_reads: Vec<FinishedRead>,
}

impl Pipeline {
    pub(super) fn new(next_record: u64, head: Position, signer: Signer) -> Self {
        Self {
            last_ticket: Ticket(0),
            next_record,
            signer,
            lanes: Default::default(),
            journal: VecDeque::new(),
            in_flight: None,
            direct: DirectWrites::default(),
            folded: head,
            completed: BTreeMap::new(),
            pending: 0,
            pending_bytes: 0,
            groups: 0,
            grouped: 0,
            last_group: 0,
            finished_reads: Vec::new(),
        }
    }

    pub(super) const fn next_ticket(&mut self) -> Ticket {
        self.last_ticket.0 += 1;
        self.last_ticket
    }

    pub(super) fn queue(&mut self, work: Work) {
        self.pending += 1;
        self.pending_bytes += work.data_bytes();
        self.lanes[work.lane as usize].push_back(work);
    }

    #[inline]
    pub(super) fn stats(&self) -> Stats {
        let waiting = self.lanes.iter().map(VecDeque::len).sum::<usize>() as u64;
        Stats {
            waiting_changes: waiting,
            pending_changes: self.pending,
            journal_groups: self.groups,
            grouped_changes: self.grouped,
            ..Stats::default()
        }
    }

    /// Returns the number of the next journal record. The numbering continues across restarts.
    pub(super) const fn records(&self) -> u64 {
        self.next_record
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.pending == 0
    }

    /// Whether any change is still waiting for journal space.
    pub(super) fn has_waiting(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.is_empty())
    }
}

impl Store {
    /// Returns whether changes arrive faster than the disk takes them. That ends without help from the owner (S24).
    pub fn is_backlogged(&self) -> bool {
        (self.pipeline.has_waiting() || self.pipeline.pending_bytes > MAX_PENDING_BYTES) && self.poison().is_none()
    }

    /// Returns the part of [`Self::stats`] that counts changes and groups, which is cheap enough for every turn.
    #[inline]
    pub fn write_stats(&self) -> Stats {
        self.pipeline.stats()
    }

    /// Returns the ticket of the newest change.
    pub const fn last_ticket(&self) -> Ticket {
        self.pipeline.last_ticket
    }

    /// Returns the oldest change, of any PG, that is not durable yet.
    pub fn oldest_pending(&self) -> Option<Ticket> {
        self.pgs.values().filter_map(|pg| pg.oldest()).min()
    }

    /// Drives background work and returns what became durable since the last call. The list is empty if only a
    /// prefetch or a small read has ended. Returns an error once when the device goes out of service, and stays pending
    /// afterwards so that the owner's loop does not spin.
    pub fn poll_durable(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<Durable>, Poison>> {
        self.poll_progress(context, false)
    }

    /// Like [`Self::poll_durable`], for an owner that may have more changes to submit. While [`Self::may_batch`] is
    /// true, the journal write is deferred until [`Self::end_batching`]. Returns ready, possibly with an empty list,
    /// when a deferral begins, so that the owner never sleeps on a deferred write.
    pub fn poll_batching(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<Durable>, Poison>> {
        self.poll_progress(context, true)
    }

    /// Starts the deferred journal write, if there is one.
    pub fn end_batching(&mut self) {
        if self.may_batch() {
            self.write_group();
        }
    }

    fn poll_progress(&mut self, context: &mut Context<'_>, gathers: bool) -> Poll<Result<Vec<Durable>, Poison>> {
        let was_gathering = self.may_batch();
        self.pager.has_missed = false;
        self.poll_ring(context);
        loop {
            let groups = self.pipeline.groups;
            let mut has_events = false;
            while let Ok(event) = self.events.try_recv() {
                self.on_event(event);
                has_events = true;
            }
            if self.poison().is_none() && !(gathers && self.may_batch()) {
                self.write_group();
            }
            // Submits what these steps have queued, and continues the reads whose rows they have received.
            if has_events || groups != self.pipeline.groups {
                self.poll_ring(context);
            }
            let has_reads = take(&mut self.pager.has_progress) | take(&mut self.readers.small.has_progress);
            if has_reads || !self.pipeline.completed.is_empty() || (self.may_batch() && !was_gathering) {
                let completed = take(&mut self.pipeline.completed);
                return Poll::Ready(Ok(completed.into_iter().map(|(pg, through)| Durable { pg, through }).collect()));
            }
            if let Some(poison) = self.poison.get()
                && !self.poison_reported
            {
                self.poison_reported = true;
                return Poll::Ready(Err(poison.clone()));
            }
            match self.events.poll_recv(context) {
                Poll::Ready(Some(event)) => {
                    self.on_event(event);
                    self.poll_ring(context);
                }
                // The store itself holds a sender of IO completion events, so their channel never ends.
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }

    /// Drives the device's ring, and the small reads.
    fn poll_ring(&mut self, context: &mut Context<'_>) {
        let mut finished = take(&mut self.pipeline.finished_reads);
        self.device.poll_ring(context, &mut finished);
        for (tag, data) in finished.drain(..) {
            match tag.kind {
                ReadKind::Data => self.readers.on_small_read(tag.key(), data),
                ReadKind::Row => self.on_row_read(tag.key(), data),
            }
        }
        self.pipeline.finished_reads = finished;
        let Self { readers, chunks, pager, poison, .. } = self;
        readers.small.on_rows(chunks, |id| pager.is_loading(id) && poison.get().is_none());
        if readers.small.has_progress && self.awaits_readers.load(Ordering::SeqCst) {
            drop(self.sender.send(Event::ReadFinished));
        }
    }

    /// Whether a journal write could start but is worth deferring: the last group had several changes, so more are
    /// likely to arrive.
    pub fn may_batch(&self) -> bool {
        let Pipeline { in_flight, journal, last_group, .. } = &self.pipeline;
        self.poison().is_none() && in_flight.is_none() && !journal.is_empty() && *last_group > 1
    }

    /// [`Self::poll_durable`] as a future. Cancel-safe: what became durable is kept until it is returned.
    ///
    /// # Errors
    /// When the device went out of service; once.
    pub async fn durable(&mut self) -> Result<Vec<Durable>, Poison> {
        std::future::poll_fn(|context| self.poll_durable(context)).await
    }

    /// Waits until all changes are durable and checkpointed, so that the next open has nothing to replay. Changes that
    /// become durable meanwhile are not reported.
    ///
    /// # Errors
    /// When the device went out of service.
    pub async fn close(mut self) -> Result<(), Poison> {
        self.checkpoint.set_forced();
        self.advance();
        std::future::poll_fn(|context| {
            loop {
                if let Some(poison) = self.poison() {
                    return Poll::Ready(Err(poison.clone()));
                }
                if self.pipeline.is_idle() && self.dirty.is_empty() && !self.checkpoint.is_active() {
                    return Poll::Ready(Ok(()));
                }
                match self.poll_durable(context) {
                    Poll::Ready(Ok(_)) => {}
                    Poll::Ready(Err(poison)) => return Poll::Ready(Err(poison)),
                    Poll::Pending if self.is_clean() => {}
                    Poll::Pending => return Poll::Pending,
                }
            }
        })
        .await
    }

    fn is_clean(&self) -> bool {
        self.poison().is_none() && self.pipeline.is_idle() && self.dirty.is_empty() && !self.checkpoint.is_active()
    }

    fn on_event(&mut self, event: Event) {
        match event {
            // Even a poisoned store ends its reads.
            Event::SmallRead(key, data) => self.readers.on_small_read(key, Some(data)),
            _ if self.poison().is_some() => {}
            Event::GroupWritten(Ok(())) => self.group_written(),
            Event::Placed(ticket, Ok(())) => self.pipeline.direct.placed.push(ticket),
            Event::DataSynced(Ok(())) => self.data_synced(),
            Event::CheckpointWritten(Ok(())) => self.checkpoint.written(),
            Event::MetaCommitted(Ok(())) => self.checkpoint_committed(),
            Event::Discarded(took) => self.space.on_discarded(took),
            Event::Preallocated(outcome) => {
                if self.space.on_preallocated(outcome.is_ok())
                    && let Err(error) = outcome
                {
                    tracing::warn!(device = %self.superblock.uuid, %error, "the device's file system is full");
                }
            }
            Event::RelocationRead(moving) => self.move_block(*moving),
            Event::ExtentRead(moving) => self.move_extent(*moving),
            Event::RowsRead => self.receive_rows(),
            Event::RowsCopied(Ok(next)) => self.copied(next),
            Event::ReadFinished | Event::WatermarksCommitted(Ok(())) | Event::ProgressCommitted(Ok(())) => {}
            Event::GroupWritten(Err(error)) => self.fail("a journal write", error),
            Event::Placed(_, Err(error)) => self.fail("a data write", error),
            Event::DataSynced(Err(error)) => self.fail("a data flush", error),
            Event::CheckpointWritten(Err(error)) => self.fail("a checkpoint write", error),
            Event::MetaCommitted(Err(error))
            | Event::RowsCopied(Err(error))
            | Event::WatermarksCommitted(Err(error))
            | Event::ProgressCommitted(Err(error)) => self.fail("a metadata commit", error),
        }
        self.advance();
    }

    /// Starts all background work that can proceed. Idempotent and cheap; runs after each change and each event.
    pub(super) fn advance(&mut self) {
        if self.poison().is_some() {
            return;
        }
        self.awaits_readers.store(false, Ordering::SeqCst);
        self.release_quarantine();
        self.advance_metadata();
        self.preallocate();
        self.admit(Lane::Replication);
        self.admit(Lane::Client);
        self.advance_checkpoint();
        self.sync_data();
        self.discard();
    }

    fn admit(&mut self, lane: Lane) {
        while let Some(work) = self.pipeline.lanes[lane as usize].front() {
            // A PG-wide change waits until the PG's earlier changes are durable, to keep its order in the journal.
            let must_be_alone = !work.record.kind.is_chunk_change();
            let is_next = || self.pgs.get(&work.record.pg).and_then(|pg| pg.oldest()) == Some(work.ticket);
            if (must_be_alone && !is_next()) || (work.record.large_run().is_some() && self.pipeline.direct.is_full()) {
                return;
            }
            let bytes = work.ring_bytes;
            let keep = work.keep_bytes(self.ring.usable());
            if self.has_too_many_unsaved_rows() || !self.ring.reserve(bytes, keep) {
                return self.checkpoint.request();
            }
            let Some(work) = self.pipeline.lanes[lane as usize].pop_front() else { return };
            if let Some(pg) = self.pgs.get_mut(&work.record.pg) {
                pg.queued -= 1;
            }
            self.dispatch_in_order(work);
        }
    }

    /// Group commit: writes all queued records, up to `MAX_GROUP_BYTES`, in one durable write.
    fn write_group(&mut self) {
        if self.pipeline.in_flight.is_some() || self.pipeline.journal.is_empty() {
            return;
        }
        let mut works = Vec::new();
        let mut bytes = HEADER_BYTES;
        let mut reserved = 0;
        while let Some((work, placed)) = self.pipeline.journal.front() {
            let size = work.record.encoded_bytes(placed.is_some());
            if bytes + size > MAX_GROUP_BYTES {
                break;
            }
            bytes += size;
            reserved += work.ring_bytes;
            works.extend(self.pipeline.journal.pop_front());
        }
        let mut buffer = AlignedBuffer::with_capacity(bytes);
        buffer.extend(&[0; HEADER_BYTES]);
        let mut head = Vec::with_capacity(256);
        for (work, placed) in &works {
            head.clear();
            work.record.encode_head(*placed, &mut head);
            buffer.extend(&head);
            work.record.journaled_data(placed.is_some()).for_each(|data| buffer.extend(data));
        }
        debug_assert_eq!(buffer.len(), bytes, "encoded_bytes agrees with the encoding");
        let group_bytes = bytes.next_multiple_of(crate::device::ALIGNMENT) as u64;
        let (at, offset) = self.ring.allocate(group_bytes, reserved);
        let first_record = self.pipeline.next_record;
        self.pipeline.next_record += works.len() as u64;
        let records = (works.len() as u32, first_record);
        ring::seal(&mut buffer, (&self.superblock, &self.pipeline.signer), at, records, self.progress.committed());
        self.pipeline.groups += 1;
        self.pipeline.last_group = works.len();
        self.pipeline.grouped += works.len() as u64;
        self.pipeline.in_flight = Some(InFlight { at, first_record, works });
        let sender = self.sender.clone();
        let done = move |outcome: Outcome| drop(sender.send(Event::GroupWritten(outcome.map(drop))));
        self.device.write_journal(offset, buffer, Box::new(done));
    }

    fn group_written(&mut self) {
        let Some(InFlight { at, first_record, works }) = self.pipeline.in_flight.take() else { return };
        for (number, (work, placed)) in (first_record..).zip(works) {
            self.make_stable(&work, placed, number, at);
        }
        self.pipeline.folded = self.ring.head;
    }

    /// Moves a change that has become durable from the pending to the stable state.
    fn make_stable(&mut self, work: &Work, placed: Option<UnitId>, number: u64, at: Position) {
        let record = &work.record;
        self.pipeline.pending -= 1;
        self.pipeline.pending_bytes -= work.data_bytes();
        self.checkpoint.on_durable(work.data_bytes());
        if record.kind.is_chunk_change() {
            self.stabilize_chunk(work, placed, number, at);
        }
        let key = DirtyKey::Pg(record.pg);
        self.dirty.mark(key, at);
        let Some(pg) = self.pgs.get_mut(&record.pg) else { return };
        pg.durable.apply(record);
        pg.record = number;
        if let Some(through) = pg.finish(work.ticket) {
            self.pipeline.completed.insert(record.pg, through);
        }
        if record.kind == Kind::DropPg {
            self.pgs.remove(&record.pg);
        }
    }

    fn stabilize_chunk(&mut self, work: &Work, placed: Option<UnitId>, number: u64, at: Position) {
        let id = work.record.chunk;
        let mut freed = Vec::new();
        let mut is_overwrite = false;
        self.chunks.change(id, |chunk| {
            let blocks = chunk.stable.blocks_if_only_written(&work.record);
            let first = chunk.apply_oldest(placed, number, &mut freed);
            debug_assert_eq!(first, Some(work.ticket), "changes become durable in call order");
            is_overwrite = blocks.is_some() && blocks == chunk.stable.blocks_if_only_written(&work.record);
        });
        if !is_overwrite && !is_shard_stack(id) {
            self.chunks.changes.add(id);
        }
        self.dirty.mark(DirtyKey::Chunk(id), at);
        let checkpoint = self.checkpoint.current_round();
        self.space.quarantine(freed, checkpoint);
    }

    /// Creates the channel on which the store receives its IO completion events.
    pub(super) fn events() -> (mpsc::UnboundedSender<Event>, mpsc::UnboundedReceiver<Event>) {
        mpsc::unbounded_channel()
    }
}
