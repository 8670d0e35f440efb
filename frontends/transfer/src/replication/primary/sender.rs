//! Sends one point to the standby.
//!
//! Batches are streamed without acknowledgements, so a transfer takes two round trips whatever its size: `Begin` and
//! `Commit`. TCP provides the flow control.

use std::{future::pending, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream, stream::FuturesOrdered};
use pflex_proto::{
    pb::{RecoveryPoint, ReplicationSide},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use pflex_sdc::block::ByteRange;
use tokio::{sync::watch, time::Instant};

use super::{
    Settings,
    decision::{common_point, is_urgent},
    source::{self, Source},
};
use crate::{
    context::Context,
    pacing::Pacer,
    replication::{
        aged,
        error::{Error, printable},
        join,
        link::{
            batch::{self, MAX_BATCH_BYTES},
            connection::{Connection, Inbox, Outbox},
            message::{Batch, Begin, Counts, Message, PeerSide, Position},
        },
        mdm::Transferred,
        spawn,
    },
    status::Status,
    volume::Extents,
};

/// Batches that are being read or wait to be sent; bounds a transfer's memory.
const BATCHES_IN_FLIGHT: usize = 8;
/// Reads in flight for one batch. The pacer bounds their total.
const READS_PER_BATCH: usize = 64;
/// Counting the total repeats every query for differences, so an incremental transfer does it only once it is long.
const COUNT_AFTER: Duration = Duration::from_secs(15);
const URGENCY_INTERVAL: Duration = Duration::from_millis(100);

pub(in crate::replication) struct Transfer<'a> {
    pub(in crate::replication) context: &'a Context,
    pub(in crate::replication) status: &'a Status,
    pub(in crate::replication) local: &'a ReplicationSide,
    /// The earliest time to which the ages in `local` and `point` can refer.
    pub(in crate::replication) read_at: Instant,
    pub(in crate::replication) peer: &'a PeerSide,
    /// When `peer` was received.
    pub(in crate::replication) answered_at: Instant,
    pub(in crate::replication) point: &'a RecoveryPoint,
    /// How long the previous transfer took. It counts as lag, so that a busy replication does not start by yielding.
    pub(in crate::replication) expected: Duration,
}

impl Transfer<'_> {
    /// Returns once the standby has committed the point, or with `None` when the replication is paused. After `None` or
    /// an error the connection must be closed.
    pub(in crate::replication) async fn run(
        &self,
        connection: &mut Connection,
        settings: &mut watch::Receiver<Settings>,
    ) -> Result<Option<Transferred>, Error> {
        let started = Instant::now();
        let sources = Source::open_all(&self.context.volumes, self.point, self.local, self.peer).await?;
        let reply = connection.call(Message::Begin(self.begin(&sources))).await?;
        let Message::Ready(start) = reply else { return Err(reply.unexpected("Ready")) };
        let size = sources.get(start.volume_index as usize).map_or(0, |source| source.size);
        if start.volume_index as usize > sources.len()
            || start.offset > size
            || start.offset % u64::from(BLOCK_SIZE) != 0
        {
            return Err(Error::protocol(format!("cannot resume at {start:?}")));
        }
        self.status.start_progress(0, None);
        let pacer = Pacer::new(0);
        let Connection { outbox, inbox, .. } = connection;
        let sending = async {
            if sources.iter().any(|source| source.base.is_none()) {
                // The standby refuses what does not fit, before any of it arrives.
                self.send_total(&sources, start, outbox).await?;
                return send_all(&sources, start, &pacer, outbox).await;
            }
            // Counting ends with the last batch, because `Total` must not follow `Commit`.
            tokio::select! {
                counts = send_all(&sources, start, &pacer, outbox) => counts,
                error = self.report_total(&sources, start, outbox) => Err(error),
            }
        };
        let finishing = async { tokio::try_join!(sending, self.await_commit(inbox)) };
        tokio::select! {
            biased;
            () = self.adjust_until_paused(settings, &pacer, outbox) => Ok(None),
            finished = finishing => {
                let bytes = finished?.0.bytes;
                Ok(Some(Transferred { bytes, duration_ms: started.elapsed().as_millis() as u64 }))
            }
        }
    }

    fn begin(&self, sources: &[Source]) -> Begin {
        let members = self.point.volumes.iter().zip(sources).filter(|(_, source)| source.base.is_some());
        let incremental_members: Vec<_> = members.map(|(volume, _)| volume.member).collect();
        let base = common_point(self.local, self.peer).filter(|_| !incremental_members.is_empty());
        let mut point = self.point.clone();
        let held_ms = Some(self.answered_at.elapsed().as_millis() as u64);
        point.age_ms = aged(point.age_ms, self.read_at.elapsed());
        point.volumes.iter_mut().for_each(|volume| (volume.volume_id, volume.tree_id) = (0, 0));
        Begin {
            uuid: self.local.uuid.clone(),
            name: self.local.name.clone(),
            rpo_ms: self.local.rpo_ms,
            bandwidth_limit: self.local.bandwidth_limit,
            point,
            base_point_id: base.map_or(0, |base| base.id),
            incremental_members,
            held_ms,
        }
    }

    /// Reports the receiver's progress until it has committed.
    async fn await_commit(&self, inbox: &mut Inbox) -> Result<(), Error> {
        let mut written = 0;
        loop {
            match inbox.receive().await? {
                Message::Progress(progress) if progress.written_bytes > written => {
                    self.status.advance(progress.written_bytes - written);
                    self.status.clear_problem();
                    written = progress.written_bytes;
                }
                Message::Progress(progress) if !progress.problem.is_empty() => {
                    self.status.set_problem(Error::Refused(printable(&progress.problem)).to_string());
                }
                Message::Progress(_) => {}
                Message::Done(()) => return Ok(()),
                other => return Err(other.unexpected("Progress or Done")),
            }
        }
    }

    /// Applies the bandwidth limit and the urgency as they change.
    async fn adjust_until_paused(&self, changes: &mut watch::Receiver<Settings>, pacer: &Pacer, outbox: &Outbox) {
        // The assignment may be older than `local`, so only its changes count.
        let mut settings = Settings::of(self.local);
        let lag = common_point(self.local, self.peer).map(|point| Duration::from_millis(point.age_ms));
        while !settings.paused || settings.switching_over {
            outbox.set_bandwidth(settings.bandwidth_limit);
            let lag = lag.map(|lag| lag + self.read_at.elapsed() + self.expected);
            pacer.set_urgent(is_urgent(lag, settings.rpo_ms, settings.switching_over));
            tokio::time::sleep(URGENCY_INTERVAL).await;
            if changes.has_changed().unwrap_or(false) {
                settings = *changes.borrow_and_update();
            }
        }
    }

    /// Counts the transfer's size for both sides' progress. Returns only on failure.
    async fn report_total(&self, sources: &[Source], start: Position, outbox: &Outbox) -> Error {
        if start == Position::default() {
            tokio::time::sleep(COUNT_AFTER).await;
        }
        match self.send_total(sources, start, outbox).await {
            Ok(()) => pending().await,
            Err(error) => error,
        }
    }

    async fn send_total(&self, sources: &[Source], start: Position, outbox: &Outbox) -> Result<(), Error> {
        let total = source::count(sources, start).await?;
        self.status.start_progress(self.status.done_bytes() + total.resumed_bytes, Some(total.bytes));
        outbox.send(Message::Total(total)).await;
        Ok(())
    }
}

/// Sends batches that cover everything from `start` on, and then `Commit`.
async fn send_all(sources: &[Source], start: Position, pacer: &Pacer, outbox: &Outbox) -> Result<Counts, Error> {
    let mut counts = Counts::default();
    let mut reading = FuturesOrdered::new();
    let mut planner = Planner { sources, next: start, differences: None, rest: None };
    loop {
        let plan = planner.next().await?;
        let is_last = plan.is_none();
        reading.extend(plan.map(|plan| join(spawn(plan.read(pacer.clone())))));
        while (is_last || reading.len() >= BATCHES_IN_FLIGHT)
            && let Some(batch) = reading.try_next().await?
        {
            counts.add(&batch);
            outbox.send(Message::Batch(Batch { is_urgent: pacer.is_urgent(), ..batch })).await;
        }
        if is_last {
            outbox.send(Message::Commit(counts)).await;
            return Ok(counts);
        }
    }
}

/// Divides the differences into batches.
struct Planner<'a> {
    sources: &'a [Source],
    next: Position,
    /// The remaining differences of the current volume, after `rest`.
    differences: Option<Extents>,
    /// The part of a range that did not fit into the previous batch.
    rest: Option<ByteRange>,
}

struct Plan {
    source: Source,
    start: Position,
    end: u64,
    ranges: Vec<ByteRange>,
}

impl Planner<'_> {
    async fn next(&mut self) -> Result<Option<Plan>, Error> {
        let start = self.next;
        let Some(source) = self.sources.get(start.volume_index as usize) else { return Ok(None) };
        let differences = self.differences.get_or_insert_with(|| source.differences(start.offset));
        let mut ranges = Vec::new();
        let mut space = MAX_BATCH_BYTES;
        let mut end = start.offset;
        while space > 0 {
            let range = match self.rest.take() {
                Some(rest) => Some(rest),
                None => differences.next().await.map_err(Error::Read)?,
            };
            let Some(range) = range else {
                end = source.size;
                break;
            };
            let length = range.length.0.min(space);
            end = range.offset.0 + length;
            space -= length;
            ranges.push(ByteRange::new(range.offset.0, length));
            self.rest = (end < range.end().0).then(|| ByteRange::new(end, range.end().0 - end));
        }
        self.next = start.after(end, source.size);
        if self.next.volume_index != start.volume_index {
            self.differences = None;
        }
        Ok(Some(Plan { source: source.clone(), start, end, ranges }))
    }
}

impl Plan {
    async fn read(self, pacer: Pacer) -> Result<Batch, Error> {
        let Self { source, start, end, ranges } = self;
        let volume = &source.volume.paced(&pacer);
        let read = |range: ByteRange| async move { volume.read(range).await.map(|data| (range.offset.0, data)) };
        let reads = stream::iter(ranges).map(read).buffer_unordered(READS_PER_BATCH).try_collect::<Vec<_>>();
        let mut reads = reads.await.map_err(Error::Read)?;
        reads.sort_unstable_by_key(|(offset, _)| *offset);
        Ok(pacer.cpu(move || batch::pack(start, end, &reads, source.base.is_none())).await)
    }
}
