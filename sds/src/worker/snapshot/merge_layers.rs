//! Reclaims the space of deleted snapshots: merges layers that count as one, and compacts packed units (layer rule
//! L11).
//!
//! New trees pass three steps before they are used for merging:
//! 1. The trees are put in force here, and all requests that were assigned a head layer earlier are answered.
//! 2. This device reports the trees' revision, and the MDM leader distributes the reports of all devices.
//! 3. Every device that serves the pool *in the map in force here* has reported at least that revision. A primary that
//!    this map has deposed is not waited for, because the local replication cores reject its messages.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_proto::ids::{ChunkId, DeviceId, PgId, Revision, VtreeId};

use super::write_layer_and_barrier_gate::HeadLayers;
use crate::{
    replication::RequestId,
    store::Store,
    worker::{
        data_thread_context::Env, io::in_flight_requests::Requests, pg::table::PgTable, pg_split::PgSplit,
        resync_throttle::ResyncThrottle,
    },
};

/// Approximate number of chunk stacks merged per tick. Each costs one small journal record, as in a purge.
const MERGED_PER_TICK: usize = 64;
/// Chunks scanned per tick for snapshot layers to merge or compact: 1 TiB a minute.
const SCANNED_PER_TICK: usize = 1024;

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
    /// The trees whose snapshot layers are merged in the next scan (`due`) and in the current one (`scanning`).
    due: BTreeSet<VtreeId>,
    scanning: BTreeSet<VtreeId>,
    merged_to: Option<ChunkId>,
    compacted_to: Option<ChunkId>,
}

impl LayerMerger {
    pub(crate) const fn trees_changed(&mut self) {
        self.has_new_trees = true;
    }

    pub(crate) fn set_reported_revisions(&mut self, reported: Arc<HashMap<u32, u64>>) {
        self.reported = reported;
    }

    /// Schedules another scan of a tree in which usage accounting found unmerged chunk stacks (busy last time, or
    /// written since).
    pub(crate) fn schedule_rescan(&mut self, tree: VtreeId) {
        self.due.insert(tree);
    }

    /// Advances the merging of deleted snapshots' layers, and compaction. Runs every tick.
    pub(crate) fn tick(&mut self, store: &mut Store, pgs: &PgTable, resync: &ResyncThrottle, split: &PgSplit) {
        if !split.allows_background_work(store) {
            return;
        }
        if self.scanning.is_empty() {
            self.scanning = std::mem::take(&mut self.due);
        }
        let enough = store.stats().pending_changes + MERGED_PER_TICK as u64;
        for _ in 0..SCANNED_PER_TICK / MERGED_PER_TICK {
            if self.scanning.is_empty() || store.stats().pending_changes >= enough {
                break;
            }
            self.merged_to = self.merge_next(store, pgs);
            if self.merged_to.is_none() {
                self.scanning.clear();
            }
        }
        if self.compacted_to.is_some() {
            self.compact(store, resync, split);
        }
    }

    /// Continues compacting partly used allocation units, or starts if wholly free ones are scarce.
    pub(crate) fn compact(&mut self, store: &mut Store, resync: &ResyncThrottle, split: &PgSplit) {
        store.set_spare_units(resync.device_spare_units(store));
        if split.allows_background_work(store) && store.stats().layers > 0 {
            self.compacted_to = store.compact_some(self.compacted_to, SCANNED_PER_TICK);
        }
    }

    /// Merges a chunk stack ahead of a replicated write (layer rule L14). A primary that has already merged the stack
    /// reserves no space for overwriting a merged block, so a replica that lags must merge first.
    pub(crate) fn merge_before_write(&self, store: &mut Store, pgs: &PgTable, stack: ChunkId) {
        let Some(tree) = self.agreed.trees.get(&stack.vtree).filter(|tree| !tree.layers.retired.is_empty()) else {
            return;
        };
        if store.summary(stack).is_some_and(|summary| may_merge(pgs, summary.pg, stack)) {
            // If this fails, the write fails for the same reason.
            drop(store.merge_stack(stack, &tree.layers));
        }
    }

    /// Merges the next chunk stacks of the current scan. Returns the last one visited; `None` at the end.
    fn merge_next(&self, store: &mut Store, pgs: &PgTable) -> Option<ChunkId> {
        let LayerMerger { agreed, scanning, .. } = self;
        let trees = |id| agreed.trees.get(&id).filter(|_| scanning.contains(&id)).map(|tree| tree.layers.as_ref());
        // This fails only if the device is out of service, which is reported elsewhere.
        store.merge_some(trees, |pg, stack| !may_merge(pgs, pg, stack), self.merged_to, MERGED_PER_TICK).ok().flatten()
    }

    /// Reports new snapshot layer trees as applied, once earlier requests have drained (steps 1 and 2). Runs every
    /// tick.
    pub(crate) fn report_trees(&mut self, env: &Env, heads: &HeadLayers, requests: &mut Requests) {
        if self.draining.is_none() && std::mem::take(&mut self.has_new_trees) {
            self.draining = Some((heads.map().revision, requests.next_id()));
        }
        let Some((revision, last)) = self.draining else { return };
        if requests.pending().ids().all(|request| request > last || requests.gate().holds(request)) {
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
            let newest = map.trees.values().map(|tree| tree.changed).max().unwrap_or_default();
            self.candidate = Some((Arc::clone(map), newest));
        }
        let pool = map.devices.get(&env.own.device).and_then(|device| device.pool);
        let of_pool = map.devices.values().filter(|device| device.pool == pool).map(|device| device.id);
        let primaries = pgs.ids().filter_map(|pg| map.pgs.get(pg)?.primary);
        let mut serving = of_pool.filter(|device| map.is_device_up(*device)).chain(primaries);
        let reported = |device: DeviceId| Revision(self.reported.get(&device.0).copied().unwrap_or(0));
        let passed = self.candidate.take_if(|(_, newest)| serving.all(|device| reported(device) >= *newest));
        if let Some((agreed, _)) = passed {
            self.due.extend(agreed.trees.changed_since(&self.agreed.trees));
            self.agreed = agreed;
        }
    }
}

fn may_merge(pgs: &PgTable, pg: PgId, stack: ChunkId) -> bool {
    pgs.get(&pg).is_none_or(|replica| replica.core.may_merge(stack))
}
