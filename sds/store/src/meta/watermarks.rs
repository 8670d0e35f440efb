//! Persists watermarks when no further write arrives to carry them.
//!
//! Replicas learn that the last write of a burst is committed only after journaling it, so no journal record says so. A
//! replica that returns with stale files is detected by what the others know to be committed (safety rule S26). So
//! these watermarks are written to `sds_local.db` while the device is idle: only the PG rows, in the format of a
//! checkpoint, and no data blocks.

use pflex_proto::ids::{PgId, Sequence, VolatilityId};

use super::Batch;
use crate::{DirtyKey, MetaTable, Store, journal::checkpoint::persisted, pg, write_pipeline::Event};

/// Maximum PG rows in one commit of watermarks to the metadata database; the same as for a checkpoint round.
const MAX_ROWS: usize = 2048;

impl Store {
    /// Records a PG's newer commit watermark, the write sequence up to which its in-sync replicas are identical. It is
    /// a hint, persisted with the next write or checkpoint, or when the device is idle.
    pub fn set_watermark(&mut self, pg: PgId, watermark: Sequence, volatility: VolatilityId) {
        if let Some(entry) = self.pgs.get_mut(&pg)
            && watermark > entry.visible.watermark().0
        {
            entry.visible.raise_watermark(watermark, volatility);
            entry.durable.raise_watermark(watermark, volatility);
            self.dirty.mark(DirtyKey::Pg(pg), self.pipeline.folded);
            self.dirty_watermarks.insert(pg);
        }
    }

    /// Persists the metadata rows of PGs whose commit watermark is only in memory. Called when the device is idle.
    pub(crate) fn persist_watermarks(&mut self) {
        if self.dirty_watermarks.is_empty() || self.poison().is_some() {
            return;
        }
        let mut batch = Batch::default();
        for _ in 0..MAX_ROWS {
            let Some(id) = self.dirty_watermarks.pop_first() else { break };
            // Do not recreate the row of a PG that was dropped in the meantime.
            if let Some(pg) = self.pgs.get(&id).filter(|pg| !pg.dropping) {
                batch.rows.push((MetaTable::Pgs, pg::row_key(id), Some(persisted(pg).encode_row(pg.record))));
            }
        }
        let sender = self.sender.clone();
        let done = move |result| drop(sender.send(Event::WatermarksCommitted(result)));
        self.commit(batch, Box::new(done));
    }
}
