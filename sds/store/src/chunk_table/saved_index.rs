//! The saved copy of the index, which lets a device open without reading its chunk rows.
//!
//! It is a snapshot plus a log of deltas. Each checkpoint batch has one delta, with the summaries of the rows in that
//! batch. When the log has grown to a fraction of the index, checkpoints also write the next snapshot, a segment each,
//! and the batch with its last segment deletes the old snapshot and the deltas from before the new one began.
//!
//! **Invariant:** snapshot and deltas give the right summary for every chunk that the journal does not change. A
//! segment may be newer than a chunk's row, but then the journal still holds that change, and replay recomputes the
//! summary from the row.
//!
//! The table is derived data, and earlier releases ignore it. Every batch writes a stamp, so a batch from such a
//! release leaves a stamp that differs from the progress record. The table is then rebuilt from the rows, as it is when
//! it is missing or damaged. The rebuild deletes the header first and writes it last, so a crash only repeats it.
//!
//! Rows in [`MetaTable::Index`], by the first byte of their key ([`Key`]); numbers in keys are big-endian u64:
//! - header: format u8, then the fields of [`Header`] as u64
//! - stamp: a copy of the progress record
//! - segment, by snapshot and position: leaves ([`Leaf::encode`]) in ascending order
//! - delta, by number: one leaf, in which a removed chunk has the state "absent"

use std::ops::Bound;

use pflex_proto::{
    codec::{CodecError, Reader, Wire as _},
    ids::{ChunkId, DeviceUuid},
};

use super::{
    ChunkSummary,
    index::{Leaf, SummaryIndex},
    slot_map::SlotToggles,
};
use crate::{
    MetaTable,
    chunk::{Stable, chunk_of_key},
    error::{MetaError, OpenError},
    journal::{
        replay::{codec, inconsistent},
        rollback_detection::ProgressRecord,
    },
    meta::{Batch, MetaStore, commit_blocking},
};

const FORMAT: u8 = 1;
/// A new snapshot begins when the deltas have 1/n as many summaries as the index. Applying a delta's summary at open
/// costs about ten times as much as loading one from a segment.
const LOG_DIVISOR: usize = 16;
/// No new snapshot begins until the deltas have this many summaries, however small the index is.
const MIN_LOG: usize = if cfg!(test) { 8 } else { 16_384 };
/// The cost of reading one delta row at open, in summaries.
const ROW_COST: usize = if cfg!(test) { 1 } else { 8 };
/// A segment has this many summaries for each one in its batch's delta, so that the log grows little meanwhile.
const SNAPSHOT_PACE: usize = if cfg!(test) { 1 } else { 32 };
/// Summaries per segment, and rows of the slot bitmap per batch, when the table is rebuilt.
const REBUILD_BATCH: usize = if cfg!(test) { 4 } else { 65_536 };

/// The first byte of a key in [`MetaTable::Index`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Key {
    Header = 0,
    Stamp = 1,
    Segment = 2,
    Delta = 3,
    Slots = 4,
}

impl Key {
    pub(crate) fn with(self, rest: &[u8]) -> Vec<u8> {
        [&[self as u8], rest].concat()
    }

    fn segment(snapshot: u64, position: u64) -> Vec<u8> {
        Self::Segment.with([snapshot.to_be_bytes(), position.to_be_bytes()].as_flattened())
    }

    fn delta(number: u64) -> Vec<u8> {
        Self::Delta.with(&number.to_be_bytes())
    }
}

/// Names the rows that make up the saved index.
#[derive(Clone, Copy, Debug, Default)]
struct Header {
    /// The number of the complete snapshot, and how many segments it has.
    snapshot: u64,
    segments: u64,
    /// The numbers of the deltas to apply to it: `first_delta..next_delta`.
    first_delta: u64,
    next_delta: u64,
    /// No chunk row includes a journal record with a higher number.
    last_record: u64,
}

impl Header {
    fn encode(self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        let fields = [self.snapshot, self.segments, self.first_delta, self.next_delta, self.last_record];
        fields.iter().for_each(|field| field.encode(&mut out));
        out
    }

    fn decode(row: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::new(row);
        let format: u8 = reader.get()?;
        if format != FORMAT {
            return Err(CodecError::BadTag { what: "chunk index format", value: format.into() });
        }
        let snapshot = reader.get()?;
        let segments = reader.get()?;
        let first_delta = reader.get()?;
        let header = Self { snapshot, segments, first_delta, next_delta: reader.get()?, last_record: reader.get()? };
        reader.finish()?;
        Ok(header)
    }
}

/// A snapshot that is being written.
#[derive(Debug)]
struct NextSnapshot {
    from: Bound<ChunkId>,
    segments: u64,
    /// The first delta that this snapshot needs, and the cost of the deltas before it.
    first_delta: u64,
    obsolete_cost: usize,
}

/// Writes the saved index, and knows which rows it consists of.
#[derive(Debug, Default)]
pub(crate) struct SavedIndex {
    header: Header,
    /// The cost of applying the deltas at open, in summaries.
    log_cost: usize,
    next: Option<NextSnapshot>,
}

impl SavedIndex {
    /// Loads the index. Returns `None` if the table is missing or outdated.
    pub(crate) fn load(
        meta: &dyn MetaStore,
        device: DeviceUuid,
        progress: ProgressRecord,
    ) -> Result<Option<(Self, SummaryIndex)>, OpenError> {
        let get = |key: Key| meta.get(device, MetaTable::Index, &key.with(&[]));
        let is_current = get(Key::Stamp)? == Some(progress.encode_row());
        planted!(IgnoreStamp => let is_current = true);
        let Some(header) = get(Key::Header)?.filter(|_| is_current) else { return Ok(None) };
        let header = Header::decode(&header).map_err(codec("chunk index header"))?;
        let mut index = SummaryIndex::default();
        let mut log_cost = 0;
        let segments = (0..header.segments).map(|position| Key::segment(header.snapshot, position));
        read_leaves(meta, device, &Key::Segment.with(&header.snapshot.to_be_bytes()), segments, |leaf| {
            index.push_leaf(leaf)
        })?;
        let deltas = (header.first_delta..header.next_delta).map(Key::delta);
        read_leaves(meta, device, &Key::Delta.with(&[]), deltas, |leaf| {
            (0..leaf.len()).for_each(|at| index.update(leaf.get(at)));
            log_cost += leaf.len() + ROW_COST;
            true
        })?;
        Ok(Some((Self { header, log_cost, next: None }, index)))
    }

    /// Builds the index and the slot bitmap from all chunk rows, one row at a time. Writes nothing. Adds the chunks
    /// whose rows read as empty to `unreadable`.
    pub(crate) fn rebuild(
        meta: &dyn MetaStore,
        device: DeviceUuid,
        unreadable: &mut Vec<ChunkId>,
    ) -> Result<(Self, SummaryIndex, SlotToggles), OpenError> {
        let mut saved = Self::default();
        let mut index = SummaryIndex::default();
        let mut slots = SlotToggles::default();
        let mut add = |key: &[u8], row: &[u8]| {
            let id = chunk_of_key(key).ok_or_else(|| inconsistent(format!("chunk key {key:?}")))?;
            if row.is_empty() {
                unreadable.push(id);
                return Ok(());
            }
            let (pg, stable) = Stable::decode_row(row).map_err(codec("chunk row"))?;
            saved.header.last_record = saved.header.last_record.max(stable.record);
            index.update(ChunkSummary::of(id, pg, &stable));
            slots.toggle_difference(&[], &stable.slots());
            Ok::<_, OpenError>(())
        };
        let mut result = Ok(());
        meta.scan_unordered(device, MetaTable::Chunks, &mut |key, row| {
            result = add(key, row);
            result.is_ok()
        })?;
        unreadable.sort_unstable();
        result.map(|()| (saved, index, slots))
    }

    /// Replaces the whole table with the result of [`Self::rebuild`]. `index` may include replayed changes; `slots`
    /// must be those of the rows. The first commit includes `batch`.
    pub(crate) fn save_rebuilt(
        &mut self,
        meta: &dyn MetaStore,
        device: DeviceUuid,
        (index, slots): (&SummaryIndex, &SlotToggles),
        progress: ProgressRecord,
        mut batch: Batch,
    ) -> Result<(), MetaError> {
        batch.clear(meta, device, MetaTable::Index)?;
        planted!(RebuildOverOldTable => batch.deleted.clear());
        let mut from = Bound::Unbounded;
        while let Some(segment) = next_segment(index, &mut from, REBUILD_BATCH) {
            if self.header.segments > 0 {
                commit_blocking(meta, device, std::mem::take(&mut batch))?;
            }
            batch.rows.push((
                MetaTable::Index,
                Key::segment(self.header.snapshot, self.header.segments),
                Some(segment),
            ));
            self.header.segments += 1;
        }
        for (key, row) in slots.rows() {
            if batch.rows.len() >= REBUILD_BATCH {
                commit_blocking(meta, device, std::mem::take(&mut batch))?;
            }
            batch.rows.push((MetaTable::Index, key, Some(row)));
        }
        batch.rows.push((MetaTable::Index, Key::Header.with(&[]), Some(self.header.encode())));
        batch.rows.push(stamp(progress));
        commit_blocking(meta, device, batch)
    }

    /// Returns a header row with which all numbers of an empty index continue from `first`.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn header_from(&self, first: u64) -> (MetaTable, Vec<u8>, Option<Vec<u8>>) {
        let header =
            Header { snapshot: first, first_delta: first, next_delta: first, last_record: first, ..self.header };
        (MetaTable::Index, Key::Header.with(&[]), Some(header.encode()))
    }

    /// Returns a number that no journal record included in a chunk row exceeds.
    pub(crate) const fn last_record(&self) -> u64 {
        self.header.last_record
    }

    /// Adds to a checkpoint's batch the delta for the chunks whose rows it writes, and the next part of a snapshot if
    /// one is due. `last_record` is the newest durable journal record.
    pub(crate) fn add_to_batch(
        &mut self,
        batch: &mut Batch,
        mut changed: Vec<ChunkSummary>,
        index: &SummaryIndex,
        last_record: u64,
    ) {
        if changed.is_empty() {
            return;
        }
        if self.next.is_none() && self.log_cost > MIN_LOG.max(index.len() / LOG_DIVISOR) {
            // Delete the segments of a snapshot that a restart has interrupted.
            let number = self.header.snapshot + 1;
            batch.deleted.push((MetaTable::Index, Key::segment(number, 0)..Key::segment(number + 1, 0)));
            planted!(KeepInterruptedSnapshot => batch.deleted.clear());
            let first_delta = self.header.next_delta;
            let obsolete_cost = self.log_cost;
            self.next = Some(NextSnapshot { from: Bound::Unbounded, segments: 0, first_delta, obsolete_cost });
        }
        changed.sort_unstable_by_key(|summary| summary.id);
        let mut delta = Leaf::default();
        let mut row = Vec::new();
        changed.into_iter().for_each(|summary| delta.insert(delta.len(), summary));
        delta.encode(&mut row);
        batch.rows.push((MetaTable::Index, Key::delta(self.header.next_delta), Some(row)));
        self.header.next_delta += 1;
        self.header.last_record = last_record;
        self.log_cost += delta.len() + ROW_COST;
        self.continue_snapshot(batch, index, (delta.len() + ROW_COST) * SNAPSHOT_PACE);
        batch.rows.push((MetaTable::Index, Key::Header.with(&[]), Some(self.header.encode())));
    }

    fn continue_snapshot(&mut self, batch: &mut Batch, index: &SummaryIndex, summaries: usize) {
        let Some(next) = &mut self.next else { return };
        let snapshot = self.header.snapshot + 1;
        if let Some(segment) = next_segment(index, &mut next.from, summaries) {
            batch.rows.push((MetaTable::Index, Key::segment(snapshot, next.segments), Some(segment)));
            next.segments += 1;
            return;
        }
        planted!(DeleteNeededDeltas => next.first_delta = self.header.next_delta - 1);
        batch.deleted.push((MetaTable::Index, Key::segment(self.header.snapshot, 0)..Key::segment(snapshot, 0)));
        batch.deleted.push((MetaTable::Index, Key::delta(self.header.first_delta)..Key::delta(next.first_delta)));
        self.header = Header { snapshot, segments: next.segments, first_delta: next.first_delta, ..self.header };
        self.log_cost -= next.obsolete_cost;
        self.next = None;
    }
}

/// Returns the row that marks the table as current in a batch with this progress record.
pub(crate) fn stamp(progress: ProgressRecord) -> (MetaTable, Vec<u8>, Option<Vec<u8>>) {
    (MetaTable::Index, Key::Stamp.with(&[]), Some(progress.encode_row()))
}

/// Returns a batch that makes the next open rebuild the table.
pub(crate) fn invalidation() -> Batch {
    Batch::of(vec![(MetaTable::Index, Key::Header.with(&[]), None)])
}

/// Encodes whole leaves with at least `summaries` chunks, or all that are left, and advances `from` past them. Returns
/// `None` at the end of the index.
fn next_segment(index: &SummaryIndex, from: &mut Bound<ChunkId>, summaries: usize) -> Option<Vec<u8>> {
    let mut row = Vec::new();
    let mut count = 0;
    for leaf in index.copy_leaves(*from) {
        leaf.encode(&mut row);
        *from = Bound::Excluded(leaf.id(leaf.len() - 1));
        count += leaf.len();
        if count >= summaries {
            break;
        }
    }
    (count > 0).then_some(row)
}

/// Passes the leaves of all rows under `prefix` to `accept`. Fails unless the rows' keys are exactly `expected`, and
/// each leaf is accepted.
fn read_leaves(
    meta: &dyn MetaStore,
    device: DeviceUuid,
    prefix: &[u8],
    mut expected: impl Iterator<Item = Vec<u8>>,
    mut accept: impl FnMut(Leaf) -> bool,
) -> Result<(), OpenError> {
    let mut is_valid = true;
    meta.scan(device, MetaTable::Index, prefix, &mut |key, row| {
        is_valid = expected.next().as_deref() == Some(key) && !row.is_empty();
        let mut reader = Reader::new(row);
        while is_valid && reader.remaining() > 0 {
            is_valid = Leaf::decode(&mut reader).is_ok_and(&mut accept);
        }
        is_valid
    })?;
    if is_valid && expected.next().is_none() {
        return Ok(());
    }
    Err(inconsistent("a row of the saved chunk index is damaged or missing".into()))
}
