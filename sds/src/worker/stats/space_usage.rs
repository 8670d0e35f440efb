//! Usage accounting: computes the space of each volume, tree and replica, scanning a batch of chunk stacks per tick.
//!
//! Volume and tree usage covers only the PGs for which this device is primary, so the MDM's sum counts one copy. Usage
//! is recomputed by each scan rather than kept in counters, which could drift. An idle device does not scan.

use std::{
    collections::{HashMap, HashSet},
    ops::Bound,
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{ChunkId, PgId, PoolId, Revision, VolumeId, VtreeId},
    pb::{DeviceCensus, VolumeCensus},
    sizes_and_chunk_to_pg::pg_of,
};

use crate::{
    store::{ChunkFilter, ChunkStack, Store, VolumeAccumulator},
    worker::{
        data_thread_context::Env,
        snapshot::{merge_layers::LayerMerger, write_layer_and_barrier_gate::HeadLayers},
    },
};

/// Single-layer chunk stacks scanned per tick, in about 0.1 ms (1 TiB a minute). Layered stacks cost more.
const WORK_PER_TICK: usize = 1024;
/// Pause between scans: one second, plus a tick per `VOLUMES_PER_PAUSE_TICK` volumes, since every result goes to the
/// MDM leader.
const PAUSE_TICKS: usize = 20;
const VOLUMES_PER_PAUSE_TICK: usize = 50;

/// The state of the background scan that computes how much space each volume uses on this device.
#[derive(Debug, Default)]
pub(crate) struct UsageAccounting {
    running: Option<UsageScan>,
    pause_ticks: usize,
    /// The cluster map revision and the store's change count when the last usage scan began.
    last_scanned: (Revision, u64),
}

#[cfg(test)]
impl UsageAccounting {
    /// Returns an accounting that never scans, for tests that count reads of chunk rows.
    pub(crate) fn paused() -> Self {
        Self { pause_ticks: usize::MAX, ..Self::default() }
    }
}

#[derive(Debug)]
struct UsageScan {
    map: Arc<ClusterMap>,
    /// The storage pool of the device whose space usage is being scanned.
    pool: Option<PoolId>,
    primary_pgs: HashSet<PgId>,
    next: Bound<ChunkId>,
    /// The volumes of each snapshot layer tree whose space usage has not been scanned yet.
    volumes: HashMap<VtreeId, Vec<VolumeId>>,
    /// The snapshot tree whose space usage is being scanned; its volumes, oldest first; and a total for each.
    tree: Option<VtreeId>,
    tree_volumes: Vec<VolumeId>,
    accumulators: Vec<VolumeAccumulator>,
    usage: DeviceCensus,
}

impl UsageAccounting {
    /// Advances the scan of space usage by one tick's work.
    pub(crate) fn tick(&mut self, env: &Env, store: &Store, heads: &HeadLayers, merger: &mut LayerMerger) {
        let Some(mut scan) = self.running.take().or_else(|| self.begin_scan(env, store, heads)) else { return };
        let mut work = 0;
        for summary in store.summaries((scan.next, Bound::Unbounded), ChunkFilter::All) {
            let Ok(Some(stack)) = store.stack(summary.id) else { return };
            if work >= WORK_PER_TICK {
                scan.next = Bound::Included(stack.id);
                self.running = Some(scan);
                return;
            }
            work += scan.add(stack);
        }
        scan.finish();
        for (tree, _) in scan.usage.trees.iter().filter(|(_, tree)| tree.unmerged_chunks > 0) {
            merger.schedule_rescan(VtreeId(*tree));
        }
        self.pause_ticks = PAUSE_TICKS + scan.map.volumes.len() / VOLUMES_PER_PAUSE_TICK;
        if scan.usage.trees.values().any(|tree| tree.unmerged_chunks > 0) {
            // Force another scan: if all unmerged chunks are busy again, no store change would trigger a retry.
            self.last_scanned = Default::default();
        }
        env.counters.usage.send_replace(scan.usage);
    }

    fn begin_scan(&mut self, env: &Env, store: &Store, heads: &HeadLayers) -> Option<UsageScan> {
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        let (map, stats) = (Arc::clone(heads.map()), store.stats());
        let present = (map.revision, stats.durable_groups);
        if self.pause_ticks > 0 || self.last_scanned == present {
            return None;
        }
        self.last_scanned = present;
        let mut volumes: HashMap<VtreeId, Vec<VolumeId>> = HashMap::new();
        for volume in
            map.volumes.values().take_while(|_| !map.trees.is_empty()).filter(|volume| !volume.layers.is_plain())
        {
            volumes.entry(volume.vtree).or_default().push(volume.id);
        }
        let primary_pgs: HashSet<PgId> = heads.primary_pgs(env.own.device).collect();
        let pool = map.devices.get(&env.own.device).and_then(|device| map.pools.get(&device.pool?));
        let in_sync = map.pgs.values().filter(|config| config.member(env.own.device).is_some());
        let usage = DeviceCensus {
            revision: map.revision.0,
            pgs: primary_pgs.len() as u32,
            pool_pg_count: pool.map_or(0, |pool| pool.pg_count),
            replica_blocks: in_sync.map(|config| (config.pg.index.0, 0)).collect(),
            ..DeviceCensus::default()
        };
        let (pool, next) = (pool.map(|pool| pool.id), Bound::Unbounded);
        Some(UsageScan {
            map,
            pool,
            primary_pgs,
            next,
            volumes,
            tree: None,
            tree_volumes: Vec::new(),
            accumulators: Vec::new(),
            usage,
        })
    }
}

impl UsageScan {
    /// Adds one chunk, with all its snapshot layers, to the space usage. Returns the cost against the tick's budget.
    fn add(&mut self, stack: ChunkStack<'_>) -> usize {
        self.add_to_replica(&stack);
        let (id, is_primary) = (stack.id.vtree, self.primary_pgs.contains(&stack.pg));
        let Some(tree) = self.map.trees.get(&id).cloned() else {
            // A volume tree without snapshot layers has one volume, with the tree's id, unless a volume move took it
            // away.
            if is_primary && self.map.volumes.get(&VolumeId(id.0)).is_some_and(|volume| volume.vtree == id) {
                *self.usage.volumes.entry(id.0).or_default() += stack.blocks();
                let space = self.usage.allocations.entry(id.0).or_default();
                *space = unshared_usage(space.allocated_blocks + stack.allocated_blocks());
            }
            return 1;
        };
        if self.tree != Some(id) {
            self.end_tree();
            self.tree = Some(id);
            let mut volumes = self.volumes.remove(&id).unwrap_or_default();
            volumes.sort_unstable();
            let layers = volumes.iter().filter_map(|id| self.map.volumes.get(id)).map(|volume| &volume.layers);
            let heads: Vec<_> = layers.map(|layers| (layers.head, layers.frozen)).collect();
            (self.tree_volumes, self.accumulators) = (volumes, VolumeAccumulator::all(&tree.layers, &heads));
        }
        let found = self.usage.trees.entry(id.0).or_default();
        found.unmerged_chunks += u64::from(stack.is_unmerged(&tree.layers));
        if is_primary {
            found.blocks += stack.blocks();
            found.snapshot_blocks += stack.add_usage(&tree.layers, &mut self.accumulators);
        }
        // In the usage scan, about 32 (snapshot layer, volume) pairs cost as much as one chunk without snapshots.
        1 + usize::from(is_primary) * stack.layers().count() * self.accumulators.len() / 32
    }

    /// Counts a chunk stack toward its PG's replica. The PG is found by hash, because the stack names its old PG for a
    /// while after a PG split.
    fn add_to_replica(&mut self, stack: &ChunkStack<'_>) {
        let is_own = Some(stack.pg.pool) == self.pool;
        let index = is_own.then(|| pg_of(stack.id.vtree, stack.id.index, self.usage.pool_pg_count).0);
        let replica = index.and_then(|index| self.usage.replica_blocks.get_mut(&index));
        *replica.unwrap_or(&mut self.usage.other_blocks) += stack.allocated_blocks();
    }

    fn end_tree(&mut self) {
        for (id, accumulator) in self.tree_volumes.drain(..).zip(self.accumulators.drain(..)) {
            if accumulator.blocks > 0 || accumulator.space != VolumeCensus::default() {
                self.usage.volumes.insert(id.0, accumulator.blocks);
                self.usage.allocations.insert(id.0, accumulator.space);
            }
        }
    }

    fn finish(&mut self) {
        self.end_tree();
        let DeviceCensus { volumes, allocations, .. } = &mut self.usage;
        allocations.retain(|id, space| volumes.get(id).is_none_or(|written| *space != unshared_usage(*written)));
    }
}

/// Returns the space usage of a volume that shares no blocks with snapshots or clones.
const fn unshared_usage(blocks: u64) -> VolumeCensus {
    VolumeCensus { allocated_blocks: blocks, reclaimable_blocks: blocks, standalone_blocks: blocks }
}
