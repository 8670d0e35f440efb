//! Usage accounting: computes the space of each volume, tree and replica in the background.
//!
//! Volume and tree usage covers only the PGs for which this device is primary, so the MDM's sum counts one copy. Usage
//! is counted from the chunks rather than kept in counters, which could drift. The results are kept for each segment of
//! a tree ([`tree_usage`]), so only segments with changed chunks are counted again, and an idle device does no work.
//! The trees take turns, so that a small one does not wait for a large one.
//!
//! **Invariant:** a report's revision is that of a map by which every tree in it was counted.

mod counts;
mod segment_count;
#[cfg(test)]
mod tests;
mod tree_usage;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{DeviceId, PgId, VtreeId},
    pb::DeviceCensus,
};

use self::{
    counts::{Basis, Placement},
    segment_count::Budget,
    tree_usage::{Progress, TreeUsage},
};
use crate::{
    replication::limits::TICK,
    store::views::Reads,
    worker::{context::env::Env, pacing::row_queue::RowQueue, snapshot::merger::LayerMerger},
};

/// The work in one event loop iteration, in chunks without layers: about 0.1 ms.
const WORK_PER_STEP: i64 = 1024;
/// A tick's budget for following writes, which may never end: 1 TiB of chunks a minute, or 1,280 row reads a second.
const UPDATE_BUDGET: Budget = Budget { work: WORK_PER_STEP, row_reads: 64 };
/// A tick's budget for counting a whole tree, whose figures are incomplete meanwhile.
const RECOUNT_BUDGET: Budget = Budget { work: 8 * WORK_PER_STEP, row_reads: 512 };

/// The space that each volume uses on this device, and the background scan that keeps it current.
#[derive(Debug, Default)]
pub(crate) struct UsageAccounting {
    /// The map in force when the current round began; `None` before the first round.
    map: Option<Arc<ClusterMap>>,
    placement: Arc<Placement>,
    trees: BTreeMap<VtreeId, TreeUsage>,
    /// The trees that got their first chunk since the current round began.
    new_trees: BTreeSet<VtreeId>,
    /// The trees with segments to count. The first one has the turn.
    turns: VecDeque<VtreeId>,
    rows: RowQueue,
    /// The blocks of the shards of each PG, when the current round began.
    shards: Vec<(PgId, u64)>,
    budget: Budget,
    /// Whether the scan can continue without waiting for a row or a tick.
    has_work: bool,
    pause_ticks: usize,
    needs_round: bool,
    is_report_due: bool,
    /// The number of primary PGs at the last report in which all trees were counted for the same set of PGs.
    counted_pgs: u32,
}

impl UsageAccounting {
    /// Returns an accounting that never scans, for tests that count reads of chunk rows.
    #[cfg(test)]
    pub(crate) fn paused() -> Self {
        Self { pause_ticks: usize::MAX, ..Self::default() }
    }

    /// Returns whether the event loop should call [`Self::advance`] again without waiting.
    pub(crate) const fn has_work(&self) -> bool {
        self.has_work
    }

    /// Notes the store's changes, begins a round if one is due, and renews the budget. `map` is the map in force.
    pub(crate) fn tick(&mut self, env: &Env, store: &mut Reads, map: &Arc<ClusterMap>, merger: &mut LayerMerger) {
        self.note_changes(store);
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        let is_new_map = self.map.as_ref().is_none_or(|known| !Arc::ptr_eq(known, map));
        if self.pause_ticks == 0
            && (self.needs_round || is_new_map || store.shard_blocks().ne(self.shards.iter().copied()))
        {
            self.shards = store.shard_blocks().collect();
            if self.is_report_due {
                self.report(env, merger);
            }
            self.begin_round(env.own.device, map, is_new_map);
        }
        self.turns.rotate_left(self.turns.len().min(1));
        let first = self.turns.front().and_then(|id| self.trees.get(id));
        self.budget.renew(if first.is_some_and(TreeUsage::is_recounting) { RECOUNT_BUDGET } else { UPDATE_BUDGET });
        self.has_work = self.is_report_due;
    }

    /// Counts the rows that have arrived, and more chunks as far as the budget allows. Runs in every loop iteration.
    pub(crate) fn advance(&mut self, env: &Env, store: &mut Reads, merger: &mut LayerMerger) {
        if !std::mem::take(&mut self.has_work) && !self.rows.has_arrival(store) {
            return;
        }
        let step_end = self.budget.work - WORK_PER_STEP;
        loop {
            // Arrived rows are used even beyond the budget, because the cache evicts them first.
            while let Some(chunk) = self.rows.pop(store) {
                if let Some(tree) = self.trees.get_mut(&chunk.vtree) {
                    tree.add_row(store, chunk, &mut self.budget);
                }
            }
            // A poisoned store cannot read rows. The device is out of service, and its last report stays.
            if store.poison().is_some() {
                return;
            }
            let Some(id) = self.turns.front().copied() else { return self.report(env, merger) };
            if self.budget.work <= step_end.max(0) {
                self.has_work = self.budget.work > 0;
                return;
            }
            let tree = self.trees.get_mut(&id).expect("a tree is removed only at the end of its turns");
            match tree.advance(store, &mut self.rows, &mut self.budget) {
                Progress::More => {}
                Progress::Blocked => return,
                Progress::Done => {
                    self.turns.pop_front();
                    if tree.is_empty() {
                        self.trees.remove(&id);
                    }
                }
            }
        }
    }

    fn note_changes(&mut self, store: &mut Reads) {
        let Some(changed) = store.take_changed_chunks() else {
            self.trees.values_mut().for_each(TreeUsage::mark_all_changed);
            self.new_trees.extend(store.vtrees());
            self.needs_round = true;
            return;
        };
        self.needs_round |= !changed.is_empty();
        for chunk in changed {
            match self.trees.get_mut(&chunk.vtree) {
                Some(tree) => tree.mark_changed(chunk),
                None => drop(self.new_trees.insert(chunk.vtree)),
            }
        }
    }

    /// Adopts `map`, and queues the trees that have something to count.
    fn begin_round(&mut self, device: DeviceId, map: &Arc<ClusterMap>, is_new_map: bool) {
        let before = self.map.replace(Arc::clone(map)).map(|before| before.revision);
        if is_new_map || !self.new_trees.is_empty() || self.trees.values().any(|tree| tree.lags(map.revision)) {
            let placement = Placement::of(map, device);
            if placement != *self.placement {
                self.placement = Arc::new(placement);
            }
            let basis = |id| Basis::of(map, &self.placement, id);
            for (id, tree) in &mut self.trees {
                tree.follow_map(basis(*id), map.revision, &mut self.rows);
            }
            for id in std::mem::take(&mut self.new_trees) {
                self.trees.entry(id).or_insert_with(|| TreeUsage::new(id, basis(id), map.revision, before));
            }
        }
        self.turns.extend(self.trees.iter_mut().filter_map(|(id, tree)| tree.begin_pass().then_some(*id)));
        self.pause_ticks = (map.usage_interval(self.trees.len()).as_millis() / TICK.as_millis()) as usize;
        self.needs_round = !self.turns.is_empty();
        self.is_report_due = true;
    }

    /// Publishes the figures for the MDM leader, and tells the merger where chunks are unmerged.
    fn report(&mut self, env: &Env, merger: &mut LayerMerger) {
        self.is_report_due = false;
        for (id, tree) in &mut self.trees {
            let unmerged = tree.take_unmerged();
            // Force another round: if all unmerged chunks are busy again, no store change would trigger a retry.
            self.needs_round |= !unmerged.is_empty();
            merger.schedule_rescan(*id, unmerged);
        }
        if let Some(census) = self.census(env.own.device) {
            env.counters.usage.send_if_modified(|known| std::mem::replace(known, census) != *known);
        }
    }

    /// Adds up the trees. Returns `None` while a tree has not been counted since the start or since a PG split, because
    /// the MDM plans rebuilds by the sizes of the replicas.
    fn census(&mut self, device: DeviceId) -> Option<DeviceCensus> {
        let map = self.map.as_ref()?;
        // In a coded pool a complete holder counts too, with its shards.
        let in_sync = map.pgs_on(device).filter(|config| {
            config.member(device).is_some() || config.coding.as_ref().is_some_and(|it| it.complete.contains(&device))
        });
        let mut census = DeviceCensus {
            revision: map.revision.0,
            pool_pg_count: self.placement.pg_count,
            replica_blocks: in_sync.map(|config| (config.pg.index.0, 0)).collect(),
            ..DeviceCensus::default()
        };
        for (pg, blocks) in &self.shards {
            let holds = map
                .pgs
                .get(pg)
                .and_then(|config| config.coding.as_ref())
                .is_some_and(|it| it.complete.contains(&device));
            let counted = census.replica_blocks.get_mut(&pg.index.0).filter(|_| holds);
            *counted.unwrap_or(&mut census.other_blocks) += blocks;
        }
        let mut has_same_primaries = true;
        for (id, tree) in &self.trees {
            let count = tree.published().filter(|count| count.basis.placement.has_pgs_of(&self.placement))?;
            has_same_primaries &= count.basis.placement == self.placement;
            count.add_to(*id, &mut census);
        }
        if has_same_primaries {
            self.counted_pgs = self.placement.primary_pgs.len() as u32;
        }
        Some(DeviceCensus { pgs: self.counted_pgs, ..census })
    }
}
