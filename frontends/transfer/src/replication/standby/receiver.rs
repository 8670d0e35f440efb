//! Receives one point into its staging volumes.
//!
//! A checkpoint or commit covers only batches whose writes have returned and were then flushed. A write that outlives
//! its connection is harmless: staging volumes belong to one point, so it repeats the bytes that belong there.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream, stream::FuturesOrdered};
use pflex_common::display::format_duration;
use pflex_proto::{ids::VolumeId, pb::ReplicationSide};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::coverage::Coverage;
use crate::{
    pacing::Pacer,
    replication::{
        error::Error,
        join,
        link::{
            batch::{self, Change},
            connection::Connection,
            message::{Batch, Begin, Message, Position, Progress},
        },
        mdm::{OpenTransfer, Transferred},
        peer::Peer,
        spawn,
    },
    status::Status,
    volume::Volume,
};

/// Batches that are being written; bounds a transfer's memory.
const BATCHES_IN_FLIGHT: usize = 16;
/// Writes in flight for one batch. The pacer bounds their total.
const WRITES_PER_BATCH: usize = 64;
const CONCURRENT_VOLUMES: usize = 16;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3);
/// Writes that make no progress for this long are reported. In a full pool they wait much longer before they fail.
const STALL_REPORT_AFTER: Duration = Duration::from_secs(5);
/// How long an interrupted transfer waits for its writes and its last checkpoint.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Receiver<'a> {
    peer: &'a Peer,
    status: &'a Status,
    transfer: OpenTransfer,
    volumes: Vec<Volume>,
    pacer: Pacer,
    coverage: Coverage,
    /// The batches being written, in order. Each yields the position after it.
    writing: FuturesOrdered<BoxFuture<'static, Result<Position, Error>>>,
    written_bytes: Arc<AtomicU64>,
    /// Everything before this position is written.
    written: Position,
    /// Everything before this position is flushed, and the MDMs know it.
    checkpointed: Position,
    /// The bytes that this connection will bring; `None` if all volumes are incremental.
    expected_bytes: Option<u64>,
}

impl<'a> Receiver<'a> {
    /// Opens the staging volumes that the MDM has prepared for `begin`, whose point is at most `max_age_ms` old.
    pub(super) async fn open(
        peer: &'a Peer,
        status: &'a Status,
        begin: &Begin,
        side: ReplicationSide,
        max_age_ms: u64,
    ) -> Result<Self, Error> {
        let incoming = side.incoming.unwrap_or_default();
        let point = incoming.point.unwrap_or_default();
        let layout = |point: &pflex_proto::pb::RecoveryPoint| {
            (point.id, point.volumes.iter().map(|volume| (volume.member, volume.size_bytes)).collect::<Vec<_>>())
        };
        if layout(&point) != layout(&begin.point) {
            return Err(Error::Other("the standby volumes were prepared for another recovery point".to_owned()));
        }
        let ids: Vec<_> = point.volumes.iter().map(|volume| VolumeId(volume.volume_id)).collect();
        let first_volume_id = ids.first().map_or(0, |id| id.0);
        let opens = stream::iter(ids).map(|id| peer.context.volumes.open(id)).buffered(CONCURRENT_VOLUMES);
        let volumes: Vec<_> = opens.try_collect().await.map_err(Error::Write)?;
        let pacer = Pacer::new(0);
        let late_ms = max_age_ms.saturating_sub(point.age_ms);
        let position = incoming.position.unwrap_or_default();
        let start = Position { volume_index: position.volume_index, offset: position.offset };
        Ok(Self {
            peer,
            status,
            transfer: OpenTransfer { uuid: begin.uuid.clone(), point_id: point.id, first_volume_id, late_ms },
            volumes: volumes.into_iter().map(|volume| volume.paced(&pacer)).collect(),
            pacer,
            coverage: Coverage::new(point.volumes.iter().map(|volume| volume.size_bytes).collect(), start),
            writing: FuturesOrdered::new(),
            written_bytes: Arc::default(),
            written: start,
            checkpointed: start,
            expected_bytes: (begin.incremental_members.len() < point.volumes.len()).then_some(0),
        })
    }

    /// Writes the batches, and commits the point if they are complete.
    pub(super) async fn run(&mut self, connection: &mut Connection) -> Result<(), Error> {
        let started = Instant::now();
        connection.outbox.send(Message::Ready(self.written)).await;
        self.status.start_progress(0, None);
        let mut ticks = interval_at(started + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reported = (0, started);
        let mut checkpointed_at = started;
        let mut complete = None;
        let bytes = loop {
            if let Some(bytes) = complete.filter(|_| self.writing.is_empty()) {
                break bytes;
            }
            tokio::select! {
                message = connection.inbox.receive(), if self.writing.len() < BATCHES_IN_FLIGHT => match message? {
                    Message::Batch(batch) => self.start_writing(batch)?,
                    Message::Total(total) => {
                        self.status.start_progress(reported.0 + total.resumed_bytes.min(1 << 62), Some(total.bytes));
                        if let Some(expected) = &mut self.expected_bytes {
                            *expected = total.bytes.saturating_sub(total.resumed_bytes);
                            self.record(self.checkpointed).await?;
                        }
                    }
                    Message::Commit(counts) => {
                        self.coverage.check_complete(counts)?;
                        complete = Some(counts.bytes);
                    }
                    other => return Err(other.unexpected("Batch or Commit")),
                },
                Some(written) = self.writing.next() => self.advance(written)?,
                _ = ticks.tick() => {
                    let progress = self.report_progress(&mut reported);
                    connection.outbox.send(Message::Progress(progress)).await;
                    if checkpointed_at.elapsed() >= CHECKPOINT_INTERVAL {
                        self.checkpoint().await?;
                        checkpointed_at = Instant::now();
                    }
                }
            }
        };
        self.flush().await?;
        let received = Transferred { bytes, duration_ms: started.elapsed().as_millis() as u64 };
        Ok(self.peer.mdm.commit_receive(&self.transfer, received).await?)
    }

    /// Saves what has arrived of an interrupted transfer. If that fails, it resumes at the previous checkpoint.
    pub(super) async fn suspend(mut self) {
        let saving = async {
            while let Some(written) = self.writing.next().await {
                self.advance(written)?;
            }
            self.checkpoint().await
        };
        drop(timeout(SUSPEND_TIMEOUT, saving).await);
    }

    fn start_writing(&mut self, batch: Batch) -> Result<(), Error> {
        let after = self.coverage.add(&batch)?;
        self.pacer.set_urgent(batch.is_urgent);
        let volume = self.volumes[batch.start.volume_index as usize].clone();
        let pacer = self.pacer.clone();
        let written_bytes = Arc::clone(&self.written_bytes);
        let task = spawn(async move {
            let changes = pacer.cpu(move || batch::unpack(batch)).await?;
            let writes = stream::iter(changes).map(|change| apply(&volume, change, &written_bytes));
            writes.buffer_unordered(WRITES_PER_BATCH).try_collect::<()>().await.map(|()| after)
        });
        self.writing.push_back(Box::pin(join(task)));
        Ok(())
    }

    fn advance(&mut self, written: Result<Position, Error>) -> Result<(), Error> {
        // After a failed batch, the later ones must not move the position past the gap.
        self.written = written.inspect_err(|_| self.writing.clear())?;
        Ok(())
    }

    /// `reported` is the previous count of written bytes, and the time since which writes may have been waiting.
    fn report_progress(&self, reported: &mut (u64, Instant)) -> Progress {
        let written_bytes = self.written_bytes.load(Ordering::Relaxed);
        if written_bytes > reported.0 {
            self.status.advance(written_bytes - reported.0);
            self.status.clear_problem();
        }
        if written_bytes > reported.0 || self.writing.is_empty() {
            *reported = (written_bytes, Instant::now());
        }
        let mut problem = String::new();
        if reported.1.elapsed() >= STALL_REPORT_AFTER {
            problem = format!(
                "writes to the standby volumes have been stalled for over {}; their pool may be full or unavailable",
                format_duration(STALL_REPORT_AFTER)
            );
            self.status.set_problem(problem.clone());
        }
        Progress { written_bytes, problem }
    }

    async fn checkpoint(&mut self) -> Result<(), Error> {
        if self.written > self.checkpointed {
            self.flush().await?;
            self.record(self.written).await?;
            self.checkpointed = self.written;
        }
        Ok(())
    }

    /// Fails if the rest of the transfer does not fit into the pool.
    async fn record(&mut self, flushed: Position) -> Result<(), Error> {
        let remaining = self.expected_bytes.unwrap_or(0).saturating_sub(self.written_bytes.load(Ordering::Relaxed));
        Ok(self.peer.mdm.checkpoint_receive(&self.transfer, flushed, remaining).await?)
    }

    /// Flushes the volumes that were written since the last checkpoint.
    async fn flush(&mut self) -> Result<(), Error> {
        let volumes = self.volumes.iter().take(self.written.volume_index as usize + 1);
        let flushes: Vec<_> = volumes.skip(self.checkpointed.volume_index as usize).map(Volume::flush).collect();
        stream::iter(flushes).buffer_unordered(CONCURRENT_VOLUMES).try_collect().await.map_err(Error::Write)
    }
}

async fn apply(volume: &Volume, change: Change, written_bytes: &AtomicU64) -> Result<(), Error> {
    let (length, outcome) = match change {
        Change::Write { offset, data } => (data.len() as u64, volume.write(offset, data).await),
        Change::Zero(range) => (range.length.0, volume.zero(range).await),
    };
    outcome.map_err(Error::Write)?;
    written_bytes.fetch_add(length, Ordering::Relaxed);
    Ok(())
}
