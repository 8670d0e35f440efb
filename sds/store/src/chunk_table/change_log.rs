//! Lists the chunks whose blocks or layers have changed, so that usage accounting counts only those again.

use pflex_proto::ids::ChunkId;

use crate::{
    Store,
    chunk::Stable,
    journal::record::{Kind, Record},
};

/// Limit on the listed changes: far more than a device makes durable in one tick of the data thread.
const MAX_CHANGES: usize = if cfg!(test) { 64 } else { 1 << 16 };

/// The chunks changed since the log was last taken; `None` if any chunk may have changed.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog(Option<Vec<ChunkId>>);

impl ChangeLog {
    pub(crate) fn add(&mut self, id: ChunkId) {
        match &mut self.0 {
            Some(changed) if changed.last() == Some(&id) => {}
            Some(changed) if changed.len() < MAX_CHANGES => changed.push(id),
            Some(_) | None => self.0 = None,
        }
    }
}

impl Stable {
    /// Returns the chunk's number of local blocks if `record` only writes data. If that number is the same after the
    /// record, the record has only overwritten blocks, as most writes do.
    pub(crate) fn blocks_if_only_written(&self, record: &Record) -> Option<usize> {
        let upper = record.upper.iter().flat_map(|upper| &upper.runs).map(|change| &change.run);
        let only_writes = matches!(record.kind, Kind::Write | Kind::Blocks)
            && record.runs.iter().chain(upper).all(|run| run.data.is_some())
            && record.upper.as_ref().is_none_or(|upper| upper.merges.is_empty() && upper.stripes.is_none());
        let layers = self.layers.iter().flat_map(|layers| &layers.all);
        (only_writes && self.exists && !self.unsynced)
            .then(|| self.written.len() + layers.map(|layer| layer.mappings().len()).sum::<usize>())
    }
}

impl Store {
    /// Returns the chunks whose blocks, layers or PG have durably changed since the last call, with duplicates and
    /// without those that were only overwritten. `None` means that any chunk may have changed, as in the first call.
    /// Shard stacks are not listed.
    pub fn take_changed_chunks(&mut self) -> Option<Vec<ChunkId>> {
        self.chunks.changes.0.replace(Vec::new())
    }
}
