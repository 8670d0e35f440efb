//! PG split: reassigns a device's chunks when a pool's PG count grows (safety rule S25).
//!
//! With `n` PGs a chunk belongs to PG `hash & (n - 1)`, so doubling splits PG `i` into `i` and `i + n`. Both inherit
//! the parent's watermark, highest sequence and client low-water marks, the operation ids of their own chunks, and
//! all committed ones.
//!
//! The split is one metadata batch, committed while no change is pending and no checkpoint runs. It holds the row of
//! every PG of the pool, the configurations of the new PGs (data without a configuration counts as a partial replica),
//! and the PG count in the device row. Chunk rows and journal records are not rewritten: the count determines a chunk's
//! PG, whichever PG they name. A shard PG splits like its PG.

use std::{
    collections::{BTreeMap, BTreeSet},
    task::{Context, Poll},
};

use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    ids::{ChunkId, PgId, PoolId},
    wire_fields,
};
use tokio::sync::oneshot;

use super::{
    Store,
    erasure::shard_stack::{owner_pg, pg_of_stack, sibling_pg},
    error::Poison,
    journal::device_row::device_row,
    meta::{Batch, Table, pg_configs::PersistedConfig},
    pg,
    types::{ChunkState, Durable},
};

/// The PG count by which a pool's chunks are assigned to PGs on this device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolPgCount {
    /// The pool whose PG count this device has recorded.
    pub pool: PoolId,
    /// The pool's number of PGs as this device has recorded it; a power of two.
    pub pg_count: u32,
}

impl PoolPgCount {
    /// Returns the current PG of a chunk that was in `pg` before a split. PGs of other pools are returned unchanged.
    pub fn pg_of(&self, pg: PgId, chunk: ChunkId) -> PgId {
        if pg.pool != self.pool {
            return pg;
        }
        PgId { pool: pg.pool, index: pg_of_stack(chunk, self.pg_count) }
    }

    /// Returns the new PGs that split off `pg` when the count grew from `from`, excluding `pg` itself.
    pub fn children(&self, pg: PgId, from: u32) -> impl Iterator<Item = PgId> + use<> {
        let pool = self.pool;
        let to = self.pg_count;
        let parent = owner_pg(pg).index.0;
        let others = (1..).map_while(move |step: u32| from.checked_mul(step)?.checked_add(parent));
        let others = others.take_while(move |index| *index < to);
        others.filter(move |_| pg.pool == pool && parent < from).map(move |index| sibling_pg(pg, index))
    }
}

/// A pool's last PG split, as stored in the device's metadata row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PoolSplit {
    pub(super) into: PoolPgCount,
    /// Number of the first journal record after the PG split. Replay does not use earlier records to recreate a PG that
    /// has no metadata row.
    pub(super) before: u64,
}

wire_fields!(PoolPgCount { pool, pg_count });

/// Maximum pools whose PG count a device's metadata row records: the current pool, and former pools that still have PGs
/// on the device.
const MAX_POOLS: usize = 1024;

/// The last split of each pool that has PGs on this device, with the current pool last. A device may move to another
/// pool and back while its old replicas still exist.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct PoolSplits(Vec<PoolSplit>);

impl PoolSplits {
    pub(super) fn get(&self, pool: PoolId) -> Option<PoolSplit> {
        self.0.iter().find(|split| split.into.pool == pool).copied()
    }

    pub(super) fn last(&self) -> Option<PoolSplit> {
        self.0.last().copied()
    }

    /// Returns a chunk's current PG. Metadata rows and journal records from before a PG split name the parent PG.
    pub(super) fn pg_of(&self, pg: PgId, chunk: ChunkId) -> PgId {
        self.get(pg.pool).map_or(pg, |split| split.into.pg_of(pg, chunk))
    }

    /// Returns the number of the last journal record before the latest PG split, a lower bound for record numbering
    /// after recovery.
    pub(super) fn newest_record(&self) -> u64 {
        self.0.iter().map(|split| split.before - 1).max().unwrap_or_default()
    }

    /// Returns a copy of this list of PG splits with `split` as the last entry, without the pools for which `is_here`
    /// is false.
    fn with(&self, split: PoolSplit, is_here: impl Fn(PoolId) -> bool) -> Self {
        let others = self.0.iter().filter(|other| other.into.pool != split.into.pool && is_here(other.into.pool));
        let others: Vec<_> = others.copied().collect();
        // Drop the oldest pools beyond the limit. This is not expected, because a former pool's stale replicas are
        // removed after a minute.
        let too_many = (others.len() + 1).saturating_sub(MAX_POOLS);
        Self(others.into_iter().skip(too_many).chain([split]).collect())
    }

    /// Appends the pools' PG splits to the device's metadata row and returns the row format that they require.
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> u8 {
        match self.0.as_slice() {
            [] => 1,
            [one] => {
                one.encode(out);
                2
            }
            all => {
                (all.len() as u32).encode(out);
                all.iter().for_each(|split| split.encode(out));
                3
            }
        }
    }

    pub(super) fn decode(format: u8, reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        match format {
            1 => Ok(Self::default()),
            2 => Ok(Self(vec![reader.get()?])),
            3 => Ok(Self(reader.list(MAX_POOLS)?)),
            other => Err(CodecError::BadTag { what: "device row format", value: other.into() }),
        }
    }
}

impl Wire for PoolSplit {
    fn encode(&self, out: &mut Vec<u8>) {
        self.into.encode(out);
        self.before.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let split = Self { into: reader.get()?, before: reader.get()? };
        if !split.into.pg_count.is_power_of_two() {
            let value = u64::from(split.into.pg_count);
            return Err(CodecError::BadTag { what: "number of placement groups", value });
        }
        if split.before == 0 {
            return Err(CodecError::BadTag { what: "first record after a PG split", value: 0 });
        }
        Ok(split)
    }
}

impl Store {
    /// Returns the device's current pool and its PG count, or `None` if not recorded yet.
    pub fn pg_count(&self) -> Option<PoolPgCount> {
        self.splits.last().map(|split| split.into)
    }

    /// Returns the PG count of `pool` on this device, or `None` if not recorded yet.
    pub fn pg_count_of(&self, pool: PoolId) -> Option<PoolPgCount> {
        self.splits.get(pool).map(|split| split.into)
    }

    /// Iterates in order over the PGs that have any state in this store. A shard PG counts as its PG.
    pub fn pg_ids(&self) -> impl Iterator<Item = PgId> {
        self.pgs.keys().copied().map(owner_pg).collect::<BTreeSet<_>>().into_iter()
    }

    /// Sets whether a PG split is pending. While it is, a checkpoint starts only if a change waits for journal space.
    pub const fn set_split_pending(&mut self, due: bool) {
        self.checkpoint.set_paused(due);
    }

    /// Whether no checkpoint is running and no change waits for one, so that all pending changes have journal space.
    pub fn is_checkpoint_idle(&self) -> bool {
        !self.checkpoint.is_active() && !self.pipeline.has_waiting()
    }

    /// Whether no checkpoint is running and all submitted changes are durable.
    pub fn is_quiesced(&self) -> bool {
        self.is_checkpoint_idle() && self.pipeline.is_idle()
    }

    /// Splits a pool's `from` PGs into `into.pg_count` and persists `configs`, the new PGs' configurations. The owner
    /// must hold no space reservations and submit no changes meanwhile. First waits for all earlier changes to become
    /// durable, and returns their reports.
    ///
    /// # Errors
    /// When the device is or goes out of service.
    pub async fn split_pgs(
        &mut self,
        into: PoolPgCount,
        from: u32,
        configs: &[(PgId, PersistedConfig)],
    ) -> Result<Vec<Durable>, Poison> {
        let mut durable = Vec::new();
        self.checkpoint.set_paused(true);
        std::future::poll_fn(|context| self.poll_quiesced(context, &mut durable)).await?;
        let split = PoolSplit { into, before: self.pipeline.records() };
        let split = self.splits.with(split, |pool| self.pgs.keys().any(|pg| pg.pool == pool));
        let tables = self.split_tables(into, from);
        let mut rows = Vec::with_capacity(tables.len() + configs.len() + 1);
        for (id, table) in &tables {
            let record = self.pgs.get(id).or_else(|| self.pgs.get(&parent_pg(*id, from))).map_or(0, |pg| pg.record);
            rows.push((Table::Pgs, pg::row_key(*id), Some(table.encode_row(record))));
        }
        planted!(SplitCountAlone => rows.clear());
        rows.extend(configs.iter().map(|(id, known)| (Table::Configs, pg::row_key(*id), Some(known.encode_row()))));
        let row = device_row(self.superblock.generation, self.ring.tail, &split);
        rows.push((Table::Devices, Vec::new(), Some(row)));
        let (sender, committed) = oneshot::channel();
        self.commit(Batch::of(rows), Box::new(move |result| drop(sender.send(result))));
        match committed.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.fail("a metadata commit", error),
            Err(closed) => self.fail("a metadata commit", closed),
        }
        if let Some(poison) = self.poison() {
            return Err(poison.clone());
        }
        self.splits = split;
        self.reassign_chunks(into, from, tables);
        self.checkpoint.set_paused(false);
        self.advance();
        Ok(durable)
    }

    /// Ready when all submitted changes are durable and no checkpoint is running.
    fn poll_quiesced(&mut self, context: &mut Context<'_>, durable: &mut Vec<Durable>) -> Poll<Result<(), Poison>> {
        loop {
            if let Some(poison) = self.poison() {
                return Poll::Ready(Err(poison.clone()));
            }
            match self.poll_durable(context) {
                Poll::Ready(Ok(more)) => durable.extend(more),
                Poll::Ready(Err(poison)) => return Poll::Ready(Err(poison)),
                #[cfg(test)]
                Poll::Pending if super::tests::is_injected(super::tests::Bug::SplitDuringCheckpoint) => {
                    return Poll::Ready(Ok(()));
                }
                Poll::Pending if self.is_quiesced() => return Poll::Ready(Ok(())),
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    /// Builds the operation table of each PG after the split. Nothing is pending, so the visible and durable tables are
    /// equal. A child PG that already exists keeps its own table and only gains the chunks.
    fn split_tables(&self, into: PoolPgCount, from: u32) -> BTreeMap<PgId, pg::Operations> {
        let mut tables = BTreeMap::new();
        let of_pool: BTreeMap<_, _> = self.pgs.iter().filter(|(id, _)| id.pool == into.pool).collect();
        for (id, entry) in of_pool {
            let children = into.children(*id, from).filter(|child| !self.pgs.contains_key(child));
            for child in children.chain([*id]) {
                let mut table = entry.durable.clone();
                table.retain_inherited(|chunk| into.pg_of(child, chunk) == child);
                tables.insert(child, table);
            }
        }
        tables
    }

    fn reassign_chunks(&mut self, into: PoolPgCount, from: u32, tables: BTreeMap<PgId, pg::Operations>) {
        for (id, table) in tables {
            self.space.release(id);
            match self.pgs.get_mut(&id) {
                Some(entry) => (entry.visible, entry.durable) = (table.clone(), table),
                None => {
                    let record = self.pgs.get(&parent_pg(id, from)).map_or(0, |whole| whole.record);
                    self.pgs.insert(id, pg::Pg::new(record, table));
                }
            }
        }
        self.assign_chunks_to_pgs(|pg, chunk| into.pg_of(pg, chunk));
    }

    /// Moves each chunk to the PG that `pg_of` returns for it, and rebuilds the PGs' lists of chunks.
    pub(super) fn assign_chunks_to_pgs(&mut self, pg_of: impl Fn(PgId, ChunkId) -> PgId) {
        self.pgs.values_mut().for_each(pg::Pg::clear_chunks);
        self.chunks.reassign(pg_of, |summary| {
            self.pgs.entry(summary.pg).or_default().reindex(summary.id, ChunkState::Absent, summary.state);
        });
    }
}

/// Returns the PG from which `pg` was split: its ancestor when the pool had `from` PGs.
pub fn parent_pg(pg: PgId, from: u32) -> PgId {
    sibling_pg(pg, pg.index.0 & (from - 1))
}
