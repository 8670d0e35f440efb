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
    geometry::pg_of,
    ids::{ChunkId, PgId, PoolId, Revision, VolumeId, VtreeId},
    pb::{DeviceCensus, VolumeCensus},
};

use super::{env::Env, heads::Heads, merging::Merging};
use crate::store::{Place, Store, Viewer};

/// Single-layer chunk stacks scanned per tick, in about 0.1 ms (1 TiB a minute). Layered stacks cost more.
const WORK_PER_TICK: usize = 1024;
/// Pause between scans: one second, plus a tick per `VOLUMES_PER_REST_TICK` volumes, since every result goes to the MDM
/// leader.
const REST_TICKS: usize = 20;
const VOLUMES_PER_REST_TICK: usize = 50;

/// The usage accounting state of one device.
#[derive(Debug, Default)]
pub(super) struct Census {
    running: Option<Count>,
    rest_ticks: usize,
    /// The map revision and the store's change count when the last scan began.
    counted: (Revision, u64),
}

#[derive(Debug)]
struct Count {
    map: Arc<ClusterMap>,
    /// The device's pool.
    pool: Option<PoolId>,
    led: HashSet<PgId>,
    next: Bound<ChunkId>,
    /// The volumes of each layered tree not yet scanned.
    volumes: HashMap<VtreeId, Vec<VolumeId>>,
    /// The tree being scanned; its volumes, oldest first; and an accumulator for each.
    tree: Option<VtreeId>,
    viewed: Vec<VolumeId>,
    viewers: Vec<Viewer>,
    found: DeviceCensus,
}

impl Census {
    /// Advances the scan by one tick's work.
    pub(super) fn tick(&mut self, env: &Env, store: &Store, heads: &Heads, merging: &mut Merging) {
        let Some(mut count) = self.running.take().or_else(|| self.begin_scan(env, store, heads)) else { return };
        let mut work = 0;
        for place in store.places(count.next) {
            if work >= WORK_PER_TICK {
                count.next = Bound::Included(place.id);
                self.running = Some(count);
                return;
            }
            work += count.add(place);
        }
        count.finish();
        for (tree, _) in count.found.trees.iter().filter(|(_, tree)| tree.unmerged_chunks > 0) {
            merging.sweep_again(VtreeId(*tree));
        }
        self.rest_ticks = REST_TICKS + count.map.volumes.len() / VOLUMES_PER_REST_TICK;
        if count.found.trees.values().any(|tree| tree.unmerged_chunks > 0) {
            // Force another scan: if all unmerged chunks are busy again, no store change would trigger a retry.
            self.counted = Default::default();
        }
        env.counters.census.send_replace(count.found);
    }

    fn begin_scan(&mut self, env: &Env, store: &Store, heads: &Heads) -> Option<Count> {
        self.rest_ticks = self.rest_ticks.saturating_sub(1);
        let (map, stats) = (Arc::clone(heads.map()), store.stats());
        let present = (map.revision, stats.durable_groups);
        if self.rest_ticks > 0 || self.counted == present {
            return None;
        }
        self.counted = present;
        let mut volumes: HashMap<VtreeId, Vec<VolumeId>> = HashMap::new();
        for volume in
            map.volumes.values().take_while(|_| !map.trees.is_empty()).filter(|volume| !volume.layers.is_plain())
        {
            volumes.entry(volume.vtree).or_default().push(volume.id);
        }
        let led: HashSet<PgId> = heads.primary_pgs(env.own.device).collect();
        let pool = map.devices.get(&env.own.device).and_then(|device| map.pools.get(&device.pool?));
        let in_sync = map.pgs.values().filter(|config| config.member(env.own.device).is_some());
        let found = DeviceCensus {
            revision: map.revision.0,
            pgs: led.len() as u32,
            pool_pg_count: pool.map_or(0, |pool| pool.pg_count),
            replica_blocks: in_sync.map(|config| (config.pg.index.0, 0)).collect(),
            ..DeviceCensus::default()
        };
        let (pool, next) = (pool.map(|pool| pool.id), Bound::Unbounded);
        Some(Count { map, pool, led, next, volumes, tree: None, viewed: Vec::new(), viewers: Vec::new(), found })
    }
}

impl Count {
    /// Counts one chunk stack and returns the work units spent.
    fn add(&mut self, place: Place<'_>) -> usize {
        self.add_to_replica(place);
        let (id, is_led) = (place.id.vtree, self.led.contains(&place.pg));
        let Some(tree) = self.map.trees.get(&id).cloned() else {
            // A tree without layers has one volume, of the same number, unless that has left it.
            if is_led && self.map.volumes.get(&VolumeId(id.0)).is_some_and(|volume| volume.vtree == id) {
                *self.found.volumes.entry(id.0).or_default() += place.blocks();
                let space = self.found.allocations.entry(id.0).or_default();
                *space = unshared(space.allocated_blocks + place.allocated_blocks());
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
            (self.viewed, self.viewers) = (volumes, Viewer::all(&tree.layers, &heads));
        }
        let found = self.found.trees.entry(id.0).or_default();
        found.unmerged_chunks += u64::from(place.is_unmerged(&tree.layers));
        if is_led {
            found.blocks += place.blocks();
            found.snapshot_blocks += place.count(&tree.layers, &mut self.viewers);
        }
        // About 32 (layer, volume) pairs cost as much as one single-layer chunk stack.
        1 + usize::from(is_led) * place.layers().count() * self.viewers.len() / 32
    }

    /// Finds the PG by hash, because a chunk stack names its old PG for a while after a PG split.
    fn add_to_replica(&mut self, place: Place<'_>) {
        let is_own = Some(place.pg.pool) == self.pool;
        let index = is_own.then(|| pg_of(place.id.vtree, place.id.index, self.found.pool_pg_count).0);
        let replica = index.and_then(|index| self.found.replica_blocks.get_mut(&index));
        *replica.unwrap_or(&mut self.found.other_blocks) += place.allocated_blocks();
    }

    fn end_tree(&mut self) {
        for (id, viewer) in self.viewed.drain(..).zip(self.viewers.drain(..)) {
            if viewer.blocks > 0 || viewer.space != VolumeCensus::default() {
                self.found.volumes.insert(id.0, viewer.blocks);
                self.found.allocations.insert(id.0, viewer.space);
            }
        }
    }

    fn finish(&mut self) {
        self.end_tree();
        let DeviceCensus { volumes, allocations, .. } = &mut self.found;
        allocations.retain(|id, space| volumes.get(id).is_none_or(|written| *space != unshared(*written)));
    }
}

/// The space of a volume that shares nothing.
const fn unshared(blocks: u64) -> VolumeCensus {
    VolumeCensus { allocated_blocks: blocks, reclaimable_blocks: blocks, standalone_blocks: blocks }
}
