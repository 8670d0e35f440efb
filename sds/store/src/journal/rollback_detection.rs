//! Rollback detection between a device's journal and its metadata. Each records the other's progress, which reveals
//! that one of them was restored from a snapshot or lost writes that its disk had acknowledged.
//!
//! Every metadata batch includes a progress record (`ProgressRecord`): the batch's number and the newest durable
//! journal group. While the journal is being written and no other batch is committed, a progress record is committed on
//! its own about once a second; that of a self-contained device goes to its `progress_copy`. Every journal group's
//! header records how many batches were durable when it was written, at no extra cost.
//!
//! So at open the journal must reach the group in the progress record, and no journal header may count more batches
//! than that record. Two losses go undetected: journal groups since the last progress record (about one second), and
//! batches after the last journal group.
//!
//! Row in `progress`: format u8, generation u64, batches u64, journal group u64. A device of an earlier release has no
//! row and a batch count of zero in its journal, so both checks pass.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use pflex_proto::codec::{CodecError, Reader, Wire as _};

use crate::{
    Store,
    chunk_table::saved_index,
    meta::{Batch, Committed, Table},
    write_pipeline::Event,
};

const ROW_FORMAT: u8 = 1;

/// How far the journal and the metadata database have advanced. Stored with each metadata batch, to detect that one of
/// them was rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProgressRecord {
    /// The store's generation, as in the device row. A record of another generation is ignored.
    pub(crate) generation: u64,
    /// The number of batches committed to the metadata database, this one included.
    pub(crate) batches: u64,
    /// The newest journal group that was durable when the metadata batch was committed.
    pub(crate) group: u64,
}

impl ProgressRecord {
    pub(crate) fn encode_row(&self) -> Vec<u8> {
        let mut out = vec![ROW_FORMAT];
        [self.generation, self.batches, self.group].iter().for_each(|number| number.encode(&mut out));
        out
    }

    pub(crate) fn decode_row(row: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::new(row);
        let format: u8 = reader.get()?;
        if format != ROW_FORMAT {
            return Err(CodecError::BadTag { what: "progress record format", value: format.into() });
        }
        let progress = Self { generation: reader.get()?, batches: reader.get()?, group: reader.get()? };
        reader.finish()?;
        Ok(progress)
    }

    /// Fails if the journal, whose last valid group is `last`, ends before the recorded group.
    pub(crate) fn check_journal(&self, last: u64, place: &str) -> Result<(), String> {
        if last >= self.group {
            return Ok(());
        }
        Err(format!(
            "the device's files are older than {place}, or its disk has lost writes: the journal ends at \
                 group {last}, but {place} recorded group {}",
            self.group
        ))
    }

    /// Fails if the journal's batch count `known` exceeds the recorded one, which means that the metadata is stale.
    pub(crate) fn check_batches(&self, known: u64, place: &str) -> Result<(), String> {
        if known <= self.batches {
            return Ok(());
        }
        Err(format!(
            "{place} is older than the device's journal, or its disk has lost writes: it ends at batch {} for this \
                 device, but the journal recorded batch {known}",
            self.batches
        ))
    }
}

/// Counters of journal and metadata progress, from which the next record for rollback detection is built.
#[derive(Debug)]
pub(crate) struct ProgressCounters {
    submitted: AtomicU64,
    committed: Arc<AtomicU64>,
    recorded_group: AtomicU64,
}

impl ProgressCounters {
    /// Continues counting from the journal and metadata progress that was recorded before the device was opened.
    pub(crate) fn resume(progress: ProgressRecord) -> Self {
        let ProgressRecord { batches, group, .. } = progress;
        Self { submitted: batches.into(), committed: Arc::new(batches.into()), recorded_group: group.into() }
    }

    /// Returns the number of batches that are durable in the metadata database.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Whether no batch is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.committed() == self.submitted.load(Ordering::Relaxed)
    }
}

impl Store {
    /// Commits a batch together with a progress record. All rows of an open store go through here.
    /// Batches commit in call order.
    pub(crate) fn commit(&self, mut batch: Batch, done: Committed) {
        let group = self.durable_group();
        let batches = self.progress.submitted.fetch_add(1, Ordering::Relaxed) + 1;
        let progress = ProgressRecord { generation: self.superblock.generation, batches, group };
        batch.rows.push((Table::Notes, Vec::new(), Some(progress.encode_row())));
        batch.rows.push(saved_index::stamp(progress));
        self.progress.recorded_group.store(group, Ordering::Relaxed);
        let committed = Arc::clone(&self.progress.committed);
        let done = move |result: Result<(), _>| {
            if result.is_ok() {
                committed.store(batches, Ordering::Release);
            }
            done(result);
        };
        self.meta.commit(self.superblock.uuid, batch, Box::new(done));
    }

    /// Records the journal's position in the metadata database if it has advanced, for rollback detection. Runs about
    /// once a second, from [`Self::housekeeping`].
    pub(crate) fn record_journal_progress(&self) {
        let generation = self.superblock.generation;
        let batches = self.progress.committed();
        let group = self.durable_group();
        if self.superblock.self_contained {
            self.databases.update_progress_copy(self.superblock.uuid, ProgressRecord { generation, batches, group });
        } else if self.poison().is_none() && group > self.progress.recorded_group.load(Ordering::Relaxed) {
            let sender = self.sender.clone();
            self.commit(Batch::default(), Box::new(move |result| drop(sender.send(Event::ProgressCommitted(result)))));
        }
    }

    /// Returns the sequence number of the newest durable journal group, or 0 if none was ever written.
    fn durable_group(&self) -> u64 {
        planted!(RecordInFlightProgress => return self.ring.head.sequence - 1);
        self.pipeline.folded.sequence - 1
    }
}
