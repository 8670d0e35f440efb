//! Recovery at open: loads a device's rows from `sds_local.db` and replays the journal over them. Writes nothing.

use std::collections::BTreeMap;

use pflex_proto::{
    codec::CodecError,
    ids::{ChunkId, ChunkIndex, DeviceUuid, LayerId, PgId, PgIndex, PoolId, VtreeId},
};

use super::{
    record::{Kind, Record, UnitId},
    ring_format_and_scan::{Identity, Position, Replay},
    rollback_detection::ProgressRecord,
};
use crate::{
    device::Device,
    store::{
        DirtyIndex, DirtyKey, MetaTable, Superblock,
        durable_and_pending_chunk::{self, Stable},
        error::OpenError,
        meta::MetaStore,
        pg_op_ids_and_versions::{self, Operations},
        pg_split::PoolSplits,
    },
};

/// A device's state after journal replay.
pub(crate) struct Recovered {
    pub(in crate::store) chunks: BTreeMap<ChunkId, (PgId, Stable)>,
    pub(in crate::store) pgs: BTreeMap<PgId, (u64, Operations)>,
    pub(in crate::store) splits: PoolSplits,
    pub(in crate::store) dirty: DirtyIndex,
    pub(in crate::store) tail: Position,
    pub(in crate::store) head: Position,
    pub(in crate::store) next_record: u64,
    pub(in crate::store) groups: u64,
    pub(in crate::store) progress: ProgressRecord,
}

impl Recovered {
    pub(in crate::store) fn load(
        device: &dyn Device,
        meta: &dyn MetaStore,
        superblock: &Superblock,
        tail: Position,
        splits: PoolSplits,
    ) -> Result<Self, OpenError> {
        let identity =
            Identity { uuid: superblock.uuid, generation: superblock.generation, incarnation: superblock.incarnation };
        let mut replay = Replay::new(device, superblock.geometry, &identity, tail)?;
        let progress = load_progress(meta, superblock)?;
        // Check before replay that the metadata database is not outdated: its journal tail could point at space that
        // has been overwritten.
        let incomplete = |what| OpenError::Incomplete { superblock: Box::new(*superblock), what };
        progress.check_batches(replay.maxima.batches).map_err(incomplete)?;
        let mut recovered = Self::load_rows(meta, superblock.uuid, tail, splits, progress)?;
        while let Some(group) = replay.next_group()? {
            recovered.groups += 1;
            let mut payload = group.payload;
            for number in (group.first_record..).take(group.records as usize) {
                let (record, placed) = Record::decode(&mut payload).map_err(codec("journal record"))?;
                recovered.replay(&record, placed, number, group.at);
            }
            if !payload.is_empty() {
                return Err(inconsistent(format!(
                    "journal group {} has trailing bytes after its records",
                    group.at.sequence
                )));
            }
        }
        progress.check_journal(replay.maxima.group.min(replay.next.sequence - 1)).map_err(incomplete)?;
        recovered.head = replay.next;
        for (id, (_, stable)) in &recovered.chunks {
            if stable.unit.is_none() && !stable.written.is_empty() {
                return Err(inconsistent(format!("chunk {id} has data but no space allocated on the device")));
            }
        }
        Ok(recovered)
    }

    fn load_rows(
        meta: &dyn MetaStore,
        uuid: DeviceUuid,
        tail: Position,
        splits: PoolSplits,
        progress: ProgressRecord,
    ) -> Result<Self, OpenError> {
        let (mut chunks, mut pgs, mut last) = (BTreeMap::new(), BTreeMap::new(), 0);
        for (key, row) in meta.rows(uuid, MetaTable::Chunks)? {
            let (pg, stable) = Stable::decode_row(&row).map_err(codec("chunk row"))?;
            last = stable.record.max(last);
            let id = chunk_of_key(&key).ok_or_else(|| inconsistent(format!("chunk key {key:?}")))?;
            chunks.insert(id, (splits.pg_of(pg, id), stable));
        }
        for (key, row) in meta.rows(uuid, MetaTable::Pgs)? {
            let (record, table) = Operations::decode_row(&row).map_err(codec("placement group row"))?;
            last = record.max(last);
            let id = pg_of_key(&key).ok_or_else(|| inconsistent(format!("placement group key {key:?}")))?;
            pgs.insert(id, (record, table));
        }
        let dirty = DirtyIndex::default();
        let last = last.max(splits.newest_record());
        Ok(Self { chunks, pgs, splits, dirty, tail, head: tail, next_record: last + 1, groups: 0, progress })
    }

    /// Replays a journal record as the write pipeline applies a durable one, but skips chunks and PGs whose
    /// checkpointed state already includes it.
    fn replay(&mut self, record: &Record, placed: Option<UnitId>, number: u64, at: Position) {
        self.next_record = self.next_record.max(number + 1);
        let mut id = record.pg;
        if record.kind.is_chunk_change() {
            id = self.splits.pg_of(record.pg, record.chunk);
            let (pg, stable) = self.chunks.entry(record.chunk).or_insert((id, Stable::default()));
            if number > stable.record {
                *pg = id;
                stable.apply(record, placed, number, &mut Vec::new());
                self.dirty.mark(DirtyKey::Chunk(record.chunk), at);
                if !stable.exists {
                    self.chunks.remove(&record.chunk);
                }
            }
        }
        if self.splits.get(id.pool).is_some_and(|splits| number < splits.before) && !self.pgs.contains_key(&id) {
            return;
        }
        let (last, table) = self.pgs.entry(id).or_default();
        if number > *last {
            *last = number;
            table.apply(record);
            self.dirty.mark(DirtyKey::Pg(id), at);
            if record.kind == Kind::DropPg {
                self.pgs.remove(&id);
            }
        }
    }
}

/// Loads the record of how far the journal and the metadata database had advanced, for rollback detection. Returns zero
/// counts if this store generation has none.
fn load_progress(meta: &dyn MetaStore, superblock: &Superblock) -> Result<ProgressRecord, OpenError> {
    let row = meta.rows(superblock.uuid, MetaTable::Notes)?.into_iter().find(|(key, _)| key.is_empty());
    let progress =
        row.map(|(_, row)| ProgressRecord::decode_row(&row)).transpose().map_err(codec("progress record"))?;
    let generation = superblock.generation;
    Ok(progress.filter(|progress| progress.generation == generation).unwrap_or(ProgressRecord {
        generation,
        batches: 0,
        group: 0,
    }))
}

fn chunk_of_key(key: &[u8]) -> Option<ChunkId> {
    let (vtree, rest) = key.split_first_chunk()?;
    let (layer, rest) = rest.split_first_chunk()?;
    let index = rest.try_into().ok()?;
    let chunk = ChunkId {
        vtree: VtreeId(u64::from_be_bytes(*vtree)),
        layer: LayerId(u32::from_be_bytes(*layer)),
        index: ChunkIndex(u64::from_be_bytes(index)),
    };
    debug_assert_eq!(durable_and_pending_chunk::row_key(chunk), key);
    Some(chunk)
}

pub(crate) fn pg_of_key(key: &[u8]) -> Option<PgId> {
    let (pool, rest) = key.split_first_chunk()?;
    let index = rest.try_into().ok()?;
    let pg = PgId { pool: PoolId(u32::from_be_bytes(*pool)), index: PgIndex(u32::from_be_bytes(index)) };
    debug_assert_eq!(pg_op_ids_and_versions::row_key(pg), key);
    Some(pg)
}

pub(crate) fn codec(what: &'static str) -> impl FnOnce(CodecError) -> OpenError {
    move |source| OpenError::Codec { what, source }
}

pub(crate) const fn inconsistent(reason: String) -> OpenError {
    OpenError::Inconsistent { reason }
}
