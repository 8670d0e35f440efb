//! Reclaims the space of deleted snapshots: merges layers that count as one, and compacts packed units (layer rule
//! L11).
//!
//! New trees pass three steps before they are used for merging:
//! 1. The trees are put in force here, and all requests that were assigned a head layer earlier are answered.
//! 2. This device reports the trees' revision, and the MDM leader distributes the reports of all devices.
//! 3. Every device that serves the pool *in the map in force here* has reported at least that revision. A primary that
//!    this map has deposed is not waited for, because the local replication cores reject its messages.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_proto::ids::{ChunkId, ChunkIndex, DeviceId, PgId, Revision, VtreeId};

use crate::{
    replication::RequestId,
    store::{
        Store, just_before,
        views::{Changes, Merges},
    },
    worker::{
        context::env::Env,
        io::{heads::HeadLayers, requests::Requests},
        pacing::{resync_throttle::ResyncThrottle, scan_budget::ScanBudget},
        pg::{split::PgSplit, table::PgTable},
    },
};

/// Chunk stacks examined for merging in one event loop iteration. Each merge is one small journal record.
const MERGED_PER_STEP: usize = 64;
/// Layered chunk stacks that compaction scans in one event loop iteration if their rows are cached.
const COMPACTED_PER_STEP: usize = 1024;
const WHOLE_TREE: RangeInclusive<ChunkIndex> = ChunkIndex(0)..=ChunkIndex(u64::MAX);

/// The state of the background merging of deleted snapshots' layers, and of compacting the freed space.
#[derive(Debug, Default)]
pub(crate) struct LayerMerger {
    /// Snapshot layer trees have changed since this device last began to drain requests for a new map (step 1).
    has_new_trees: bool,
    /// The cluster map revision to report as applied, and the request id up to which requests must drain first (step
    /// 1).
    draining: Option<(Revision, RequestId)>,
    /// The revision of the snapshot layer trees that each device has reported as applied, by device id (step 2).
    reported: Arc<HashMap<u32, u64>>,
    /// A cluster map, and the revision of its newest layer tree, that waits for all devices to apply it (step 3). It is
    /// not replaced until they have, so that a stream of changes cannot starve merging.
    candidate: Option<(Arc<ClusterMap>, Revision)>,
    /// The newest cluster map whose layer trees all devices of the pool have applied, so that merging may use them.
    agreed: Arc<ClusterMap>,
    /// The running scans for layers to merge. The trees take turns, so that a small one does not wait for a large one.
    scans: BTreeMap<VtreeId, MergeScan>,
    next_turn: VtreeId,
    merge_budget: ScanBudget,
    compacted_to: Option<ChunkId>,
    /// Whether the pacer lets compaction run in this tick.
    may_compact: bool,
    /// Each such tick has one step of compaction, even if other work keeps the disk busy.
    is_compaction_due: bool,
}

/// The part of one tree that is still to be scanned for layers to merge.
#[derive(Debug)]
struct MergeScan {
    ranges: VecDeque<RangeInclusive<ChunkIndex>>,
    /// More layers were retired during the scan, so a scan of the whole tree follows.
    repeats: bool,
}

impl LayerMerger {
    pub(crate) const fn trees_changed(&mut self) {
        self.has_new_trees = true;
    }

    pub(crate) fn set_reported_revisions(&mut self, reported: Arc<HashMap<u32, u64>>) {
        self.reported = reported;
    }

    /// Schedules another scan of the ranges in which usage accounting found unmerged chunk stacks (busy last time, or
    /// written since). Does nothing during a scan of the tree: usage accounting reports any stacks that remain.
    pub(crate) fn schedule_rescan(&mut self, tree: VtreeId, ranges: Vec<RangeInclusive<ChunkIndex>>) {
        if !ranges.is_empty() {
            self.scans.entry(tree).or_insert_with(|| MergeScan { ranges: ranges.into(), repeats: false });
        }
    }

    /// Renews the budgets of merging and compaction. Runs every tick.
    pub(crate) fn tick(&mut self, store: &Store, is_paused: bool) {
        self.merge_budget.renew(store, is_paused);
        self.may_compact = !is_paused || store.is_compaction_urgent();
        self.is_compaction_due = true;
    }

    /// Returns whether the event loop should call [`Self::advance`] again without waiting.
    pub(crate) fn has_work(&self, store: &Store) -> bool {
        self.merge_budget.has_work() || self.continues_compaction(store)
    }

    fn continues_compaction(&self, store: &Store) -> bool {
        self.compacted_to.is_some() && self.may_compact && (self.is_compaction_due || store.is_ready_to_compact())
    }

    /// Advances the merging of deleted snapshots' layers, and compaction. Runs in every loop iteration.
    pub(crate) fn advance(&mut self, store: &mut Merges, pgs: &PgTable, resync: &ResyncThrottle, split: &PgSplit) {
        if self.merge_budget.begin_step(store) {
            let has_more = split.allows_background_work(store) && self.merge_next(store, pgs);
            self.merge_budget.end_step(store, has_more);
        }
        if self.continues_compaction(store) {
            self.is_compaction_due = false;
            self.compact(store, resync, split);
        }
    }

    /// Continues compacting partly used allocation units, or starts if wholly free ones are scarce.
    pub(crate) fn compact(&mut self, store: &mut Merges, resync: &ResyncThrottle, split: &PgSplit) {
        store.set_spare_units(resync.device_spare_units(store));
        store.set_pressure_units(resync.pressure_units(store));
        if split.allows_background_work(store) && store.stats().blocks_packed > 0 {
            self.compacted_to = store.compact_some(self.compacted_to, COMPACTED_PER_STEP);
        } else {
            self.may_compact = false;
        }
    }

    /// Merges a chunk stack ahead of a replicated write (layer rule L14). A primary that has already merged the stack
    /// reserves no space for overwriting a merged block, so a replica that lags must merge first.
    pub(crate) fn merge_before_write(&self, store: &mut Changes, pgs: &PgTable, stack: ChunkId) {
        let Some(tree) = self.agreed.trees.get(&stack.vtree).filter(|tree| !tree.layers.retired.is_empty()) else {
            return;
        };
        if store.summary(stack).is_some_and(|summary| may_merge(pgs, summary.pg, stack)) {
            // If this fails, the write fails for the same reason.
            drop(store.merge_stack(stack, &tree.layers));
        }
    }

    /// Merges the next chunk stacks of the tree whose turn it is. Returns `false` if no scan is running.
    fn merge_next(&mut self, store: &mut Merges, pgs: &PgTable) -> bool {
        let next = self.scans.range(self.next_turn..).chain(&self.scans).next().map(|(id, _)| *id);
        let Some((id, mut scan)) = next.and_then(|id| self.scans.remove_entry(&id)) else { return false };
        self.next_turn = VtreeId(id.0.wrapping_add(1));
        let tree = self.agreed.trees.get(&id).filter(|tree| !tree.layers.retired.is_empty());
        let Some((tree, range)) = tree.zip(scan.ranges.pop_front()) else { return true };
        let chunk = |index: &ChunkIndex| ChunkId { vtree: id, index: *index, ..ChunkId::default() };
        let first = chunk(range.start());
        let last = chunk(range.end());
        // The step runs into the next tree and skips its chunks, instead of searching all trees for one to merge.
        let is_excluded = |pg, stack| !(first..=last).contains(&stack) || !may_merge(pgs, pg, stack);
        let after = Some(just_before(first));
        // This fails only if the device is out of service, which is reported elsewhere.
        let reached = store.merge_some(|_| Some(&*tree.layers), is_excluded, after, MERGED_PER_STEP).ok().flatten();
        if let Some(reached) = reached.filter(|reached| *reached < last) {
            let start = if reached < first { first.index } else { ChunkIndex(reached.index.0 + 1) };
            scan.ranges.push_front(start..=last.index);
        }
        if scan.ranges.is_empty() && std::mem::take(&mut scan.repeats) {
            scan.ranges.push_back(WHOLE_TREE);
        }
        if !scan.ranges.is_empty() {
            self.scans.insert(id, scan);
        }
        true
    }

    /// Reports new snapshot layer trees as applied, once earlier requests have drained (steps 1 and 2). Runs every
    /// tick. The oldest `seal` counts as such a request (E4).
    pub(crate) fn report_trees(
        &mut self,
        env: &Env,
        heads: &HeadLayers,
        requests: &mut Requests,
        seal: Option<RequestId>,
    ) {
        if self.draining.is_none() && std::mem::take(&mut self.has_new_trees) {
            self.draining = Some((heads.map().revision, requests.next_id()));
        }
        let Some((revision, last)) = self.draining else { return };
        if requests.pending().ids().chain(seal).all(|request| request > last || requests.gate().holds(request)) {
            self.draining = None;
            env.counters.layers.send_modify(|layers| layers.trees_revision = revision.0);
        }
    }

    /// Allows merging by new layer trees once all devices of the pool have applied them (step 3). Runs every tick.
    pub(crate) fn agree_on_trees(&mut self, env: &Env, heads: &HeadLayers, pgs: &PgTable) {
        let map = heads.map();
        // Do not merge while the pool is not served: after an MDM restore, late reports from servers may still replace
        // its layer trees (layer rule L13).
        let is_served = || pgs.ids().any(|pg| map.pgs.get(pg).is_some_and(|it| it.primary.is_some()));
        if self.candidate.is_none() && !map.trees.is_same(&self.agreed.trees) && is_served() {
            self.candidate = Some((Arc::clone(map), map.trees.newest_change()));
        }
        let pool = map.devices.get(&env.own.device).and_then(|device| device.pool);
        let of_pool = map.devices.values().filter(|device| device.pool == pool).map(|device| device.id);
        let primaries = pgs.ids().filter_map(|pg| map.pgs.get(pg)?.primary);
        let mut serving = of_pool.filter(|device| map.is_device_up(*device)).chain(primaries);
        let reported = |device: DeviceId| Revision(self.reported.get(&device.0).copied().unwrap_or(0));
        let passed = self.candidate.take_if(|(_, newest)| serving.all(|device| reported(device) >= *newest));
        if let Some((agreed, _)) = passed {
            for id in agreed.trees.changed_since(&self.agreed.trees) {
                // Taking a snapshot changes the tree too, but allows no merge.
                let retired = [&self.agreed, &agreed].map(|map| map.trees.get(&id).map(|tree| &tree.layers.retired));
                if retired[1].is_some_and(|now| !now.is_empty() && retired[0] != Some(now)) {
                    let scan = self.scans.entry(id).and_modify(|scan| scan.repeats = true);
                    scan.or_insert_with(|| MergeScan { ranges: [WHOLE_TREE].into(), repeats: false });
                }
            }
            self.agreed = agreed;
        }
    }
}

fn may_merge(pgs: &PgTable, pg: PgId, stack: ChunkId) -> bool {
    pgs.get(&pg).is_none_or(|replica| replica.core.may_merge(stack))
}

#[cfg(test)]
mod tests {
    use pflex_proto::{ids::PoolId, layer_tree::Tree, pb};

    use super::*;
    use crate::worker::testing::{self, paged_device::PagedDevice};

    /// Late reports may still replace the trees of restored MDMs, and a merge cannot be undone (L13).
    #[test]
    fn trees_allow_no_merge_while_the_pool_is_not_served() {
        let mut device = PagedDevice::new(16);
        for (revision, is_served) in [(1, false), (2, true)] {
            let pg = pb::Pg {
                id: Some(pb::PgId { pool_id: 1, index: 0 }),
                epoch: revision,
                primary_device_id: is_served.into(),
                in_sync: vec![pb::Member { device_id: 1, sds_id: 1, incarnation: 1 }],
                replica_device_ids: vec![1],
                volatility: 1,
                ..Default::default()
            };
            let full = pb::ClusterMap {
                cluster_id: testing::CLUSTER.as_bytes().to_vec(),
                revision,
                pools: vec![pb::Pool { id: 1, copies: 1, pg_count: 1, ..Default::default() }],
                devices: vec![pb::Device { id: 1, sds_id: 1, uuid: vec![1; 16], pool_id: 1, ..Default::default() }],
                pgs: vec![pg],
                trees: vec![Tree::new().to_message(VtreeId(1), PoolId(1), Revision(1))],
                ..Default::default()
            };
            device.worker.heads.apply_map(Arc::new(ClusterMap::from_full(full).unwrap()));
            device.allow_merging();
            assert_eq!(device.worker.merger.agreed.trees.get(&VtreeId(1)).is_some(), is_served);
        }
    }
}
