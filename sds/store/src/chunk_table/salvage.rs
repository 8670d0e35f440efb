//! Decides at open what becomes of the chunks whose rows a rebuild of the index could not read.
//!
//! - The journal removes or replaces the chunk: its row is not needed.
//! - Its summary is known, it has no slots, and the journal does not change it: it stays as it is, damaged.
//! - Otherwise its space is unknown or its row is outdated. It is *given up*: its row is erased and its space is freed.
//!   It stays damaged, with its version if that is known, until it is replaced.
//!
//! A read error may pass, so a chunk is given up for one only if the caller allows it.

use std::collections::BTreeMap;

use pflex_proto::ids::{ChunkId, DeviceUuid, PgId};

use super::{
    ChunkSummary, ChunkTable,
    damage::{MAX_DAMAGED, mark, mark_deletion},
};
use crate::{
    MetaTable,
    chunk::row_key,
    journal::record::{Kind, Record},
    meta::{Batch, MetaStore},
    types::ChunkState,
};

/// The chunks with unreadable rows, during an open.
#[derive(Debug, Default)]
pub(crate) struct Salvage(BTreeMap<ChunkId, Unreadable>);

#[derive(Debug)]
struct Unreadable {
    /// The summary of the row, unless it is unknown or the journal changes the chunk.
    summary: Option<ChunkSummary>,
    pg: Option<PgId>,
    state: ChunkState,
    /// A second read has also returned a damaged record, and not an error.
    is_certain: bool,
    is_replaced: bool,
}

impl Salvage {
    /// `known` returns what the saved index or a mark says about a chunk.
    pub(crate) fn new(
        meta: &dyn MetaStore,
        device: DeviceUuid,
        chunks: Vec<ChunkId>,
        known: impl Fn(ChunkId) -> Option<ChunkSummary>,
    ) -> Self {
        let unreadable = |id| {
            let summary = known(id);
            let row = meta.get(device, MetaTable::Chunks, &row_key(id));
            let is_certain = matches!(row, Ok(Some(row)) if row.is_empty());
            let state = summary.map_or(ChunkState::Unsynced, |summary| summary.state);
            (id, Unreadable { summary, pg: summary.map(|summary| summary.pg), state, is_certain, is_replaced: false })
        };
        Self(chunks.into_iter().map(unreadable).collect())
    }

    /// Whether a chunk's row is unreadable.
    pub(crate) fn has(&self, id: ChunkId) -> bool {
        self.0.contains_key(&id)
    }

    /// Follows a chunk's journal record. Returns `false` if it cannot be replayed without the row.
    pub(crate) fn follow(&mut self, record: &Record) -> bool {
        let Some(chunk) = self.0.get_mut(&record.chunk) else { return true };
        chunk.is_replaced |= record.drops_content();
        planted!(ReplayWithoutRow => chunk.is_replaced = true);
        chunk.summary = None;
        chunk.pg = Some(record.pg);
        match record.kind {
            Kind::Write | Kind::Fix | Kind::SetVersion => chunk.state = ChunkState::At(record.version),
            Kind::MarkUnsynced => chunk.state = ChunkState::Unsynced,
            Kind::Blocks | Kind::Remove | Kind::Replace | Kind::ReplaceOperations | Kind::DropPg => {}
        }
        chunk.is_replaced
    }

    /// Adds the chunks that stay damaged to the index and to `marks`. Returns the batch that must be durable before the
    /// device is used, or why the device lacks data. `pg_of` places a chunk of which only the id is known.
    pub(crate) fn finish(
        self,
        chunks: &mut ChunkTable,
        marks: &mut BTreeMap<ChunkId, ChunkSummary>,
        pg_of: impl Fn(ChunkId) -> Option<PgId>,
        may_give_up: bool,
    ) -> Result<Batch, String> {
        if self.0.len() > MAX_DAMAGED {
            return Err(format!("the metadata of {} chunks on the device is unreadable", self.0.len()));
        }
        let mut batch = Batch::default();
        for (id, Unreadable { summary, pg, state, is_certain, is_replaced }) in self.0 {
            if is_replaced {
                // The rebuilt bitmap lacks the row's slots, so the row must never be read again.
                batch.rows.extend([(MetaTable::Chunks, row_key(id), None), mark_deletion(id)]);
                marks.remove(&id);
                continue;
            }
            let summary = match summary.filter(|summary| summary.slots() == 0 || summary.is_given_up()) {
                Some(summary) => summary,
                None if !is_certain && !may_give_up => {
                    return Err(format!("the disk fails to read the metadata of chunk {id}"));
                }
                None => {
                    let pg = pg.or_else(|| pg_of(id));
                    let pg = pg.ok_or_else(|| format!("the metadata of chunk {id} and its index entry are damaged"))?;
                    tracing::error!(%pg, chunk = %id, "a chunk's row is unreadable; freeing its space");
                    batch.rows.push((MetaTable::Chunks, row_key(id), Some(Vec::new())));
                    ChunkSummary::given_up(id, pg, state)
                }
            };
            chunks.index.update(summary);
            batch.rows.push(mark(summary));
            marks.insert(id, summary);
        }
        Ok(batch)
    }
}
