//! Finds a volume's first byte of data beyond an offset, in the PGs whose primary is this device (safety rule S16).
//!
//! The search takes short steps and reads rows ahead, so it does not block the data thread. It starts again if the
//! primaries change, so its answer holds for the map in force when it ends.

use std::{collections::BTreeSet, sync::Arc, task::Poll};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{ByteOffset, ChunkId, DeviceId, LayerId, PgIndex, VolumeId, VtreeId},
    layer_tree::{Tree, View},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE, locate, pg_of},
};

use crate::{
    store::{ChunkFilter, RowError, views::Reads},
    worker::{io::candidate_query::may_have_data, pacing::row_queue::RowQueue},
};

/// Chunks examined in one event loop iteration.
const CHUNKS_PER_STEP: usize = 256;

/// A running search for a volume's data.
#[derive(Debug)]
pub(crate) struct DataSearch {
    volume: VolumeId,
    from: ByteOffset,
    /// The map of the last step, and the volume's view in it.
    view: Option<(Arc<ClusterMap>, View)>,
    scope: Scope,
    /// The next chunk to list; `None` once all are listed.
    next: Option<ChunkId>,
    rows: RowQueue,
    has_work: bool,
}

/// The chunks that a search covers.
#[derive(PartialEq, Eq, Debug, Default)]
struct Scope {
    tree: VtreeId,
    pg_count: u32,
    primary_pgs: BTreeSet<PgIndex>,
}

impl DataSearch {
    pub(crate) fn new(volume: VolumeId, from: ByteOffset) -> Self {
        let (scope, rows) = Default::default();
        Self { volume, from, view: None, scope, next: None, rows, has_work: false }
    }

    /// Returns whether the next step can run without waiting for a row.
    pub(crate) const fn has_work(&self) -> bool {
        self.has_work
    }

    /// Takes one step by `map`, the map in force. A poisoned store never answers, because "no data" permits a shrink.
    pub(crate) fn advance(&mut self, store: &mut Reads, map: &Arc<ClusterMap>, device: DeviceId) -> Poll<Option<u64>> {
        self.has_work = false;
        if self.view.as_ref().is_none_or(|(known, _)| !Arc::ptr_eq(known, map)) {
            self.follow_map(map, device);
        }
        let Some((_, view)) = &self.view else { return Poll::Ready(None) };
        if let Some(from) = self.next.filter(|_| !self.rows.is_full()) {
            let of_tree = store.summaries_of_tree(from, ChunkFilter::All);
            let batch: Vec<_> = of_tree.take(CHUNKS_PER_STEP + 1).collect();
            let stop = batch.iter().enumerate().find(|(at, summary)| {
                *at == CHUNKS_PER_STEP
                    || (self.scope.contains(summary.id)
                        && may_have_data(summary, Some(view))
                        && !self.rows.push(store, summary.id))
            });
            self.has_work = stop.is_some_and(|(at, _)| at > 0);
            self.next = stop.map(|(_, summary)| summary.id);
        }
        let (first_index, first_offset) = locate(self.from);
        while let Some(chunk) = self.rows.pop(store) {
            let first = if chunk.index == first_index { (first_offset / BLOCK_SIZE) as u16 } else { 0 };
            let found = match store.stack(chunk) {
                Ok(stack) => stack.and_then(|stack| stack.first_data(view, first)),
                Err(RowError::Damaged { .. }) => Some(first),
                Err(RowError::Poisoned(_)) => break,
            };
            if let Some(block) = found {
                return Poll::Ready(Some(
                    chunk.index.0 * u64::from(CHUNK_SIZE) + u64::from(block) * u64::from(BLOCK_SIZE),
                ));
            }
            self.has_work = true;
        }
        if store.poison().is_some() {
            self.has_work = false;
            return Poll::Pending;
        }
        if self.next.is_none() && self.rows.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    }

    fn follow_map(&mut self, map: &Arc<ClusterMap>, device: DeviceId) {
        self.view = None;
        let Some(volume) = map.volumes.get(&self.volume) else { return };
        let head = volume.layers.head;
        // The map has no tree for a volume that has only ever had one layer.
        let view = map.trees.get(&volume.vtree).map_or_else(|| Tree::new().view(head), |tree| tree.layers.view(head));
        self.view = Some((Arc::clone(map), view));
        let primaries = map.pgs_led_by(device).filter(|pg| pg.pool == volume.pool);
        let scope = Scope {
            tree: volume.vtree,
            pg_count: map.pools.get(&volume.pool).map_or(1, |pool| pool.pg_count),
            primary_pgs: primaries.map(|pg| pg.index).collect(),
        };
        if scope != self.scope {
            self.next = Some(ChunkId { vtree: scope.tree, layer: LayerId(0), index: locate(self.from).0 });
            self.scope = scope;
            self.rows = RowQueue::default();
        }
    }
}

impl Scope {
    /// Computes the chunk's PG by hash, because the store splits its PGs before the map with the new ones is in force.
    fn contains(&self, chunk: ChunkId) -> bool {
        self.primary_pgs.contains(&pg_of(chunk.vtree, chunk.index, self.pg_count))
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::{
        ids::ChunkIndex,
        pb::{DataQuery, layers_report::Report},
    };
    use tokio::sync::mpsc;

    use super::*;
    use crate::{
        store::BlockRange,
        worker::testing::paged_device::{PG_COUNT, PagedDevice},
    };

    const MIB: u64 = CHUNK_SIZE as u64;

    /// Returns a volume whose snapshot has data in 400 chunks. The volume has trimmed all but block 5 of chunk 390.
    fn trimmed() -> (PagedDevice, VolumeId) {
        let mut device = PagedDevice::new(64);
        let volume = device.create();
        device.snapshot(volume);
        device.fill(volume, 0..400, 5);
        device.snapshot(volume);
        (0..400).filter(|index| *index != 390).for_each(|index| device.write(volume, index, BlockRange::WHOLE, false));
        device.evict_all();
        device.publish();
        device.meta.set_manual_reads(true);
        (device, volume)
    }

    /// Returns the answer to a query, if there is one, with `meanwhile` called after the search's first step.
    fn ask(
        device: &mut PagedDevice,
        volume: VolumeId,
        from_byte: u64,
        meanwhile: fn(&mut PagedDevice),
    ) -> Option<Option<u64>> {
        let (leader, mut reports) = mpsc::channel(1);
        let query = DataQuery { volume_id: volume.0, from_byte, ..DataQuery::default() };
        device.worker.barriers.add_query(&device.worker.env, query, leader);
        device.worker.advance_barriers();
        meanwhile(device);
        device.run_until_idle();
        let Some(Report::Data(answer)) = reports.try_recv().ok()?.report else { panic!("another report") };
        Some(answer.data_at_byte)
    }

    #[test]
    fn a_search_finds_the_first_visible_block_without_blocking() {
        let (mut device, volume) = trimmed();
        let data = 390 * MIB + 5 * u64::from(BLOCK_SIZE);
        let blocking_loads = device.worker.store.stats().blocking_loads;
        assert_eq!(ask(&mut device, volume, 0, |_| ()), Some(Some(data)));
        assert_eq!(device.worker.store.stats().blocking_loads, blocking_loads);
        assert_eq!(ask(&mut device, volume, data, |_| ()), Some(Some(data)));
        assert_eq!(ask(&mut device, volume, data + u64::from(BLOCK_SIZE), |_| ()), Some(None));
    }

    #[test]
    fn a_search_covers_the_primaries_of_the_map_in_which_it_ends() {
        let (mut device, volume) = trimmed();
        device.fill(volume, 0..1, 0);
        device.primaries.remove(&pg_of(VtreeId(volume.0), ChunkIndex(0), PG_COUNT).0);
        device.publish();
        let gain_all = |device: &mut PagedDevice| {
            device.primaries.extend(0..PG_COUNT);
            device.publish();
        };
        assert_eq!(ask(&mut device, volume, 0, gain_all), Some(Some(0)));
    }

    #[test]
    fn a_failed_row_read_gives_no_answer() {
        let (mut device, volume) = trimmed();
        device.meta.set_failing_reads(true);
        assert_eq!(ask(&mut device, volume, 0, |_| ()), None);
    }
}
