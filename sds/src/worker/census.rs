//! Counts what each volume sees and what each tree holds, a slice of the places with each tick.
//!
//! A device counts the groups that it leads, so the leader's sum is that of one copy. The figures are computed from the
//! places each time and never kept as counters, which could drift. An idle device counts nothing.

use std::{
    collections::{HashMap, HashSet},
    ops::Bound,
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{ChunkId, PgId, Revision, VolumeId, VtreeId},
    pb::DeviceCensus,
};

use super::worker::Worker;
use crate::store::{Place, Viewer};

/// A tick looks at so many places without layers, in about 0.1 ms: a TiB in a minute. Places with layers count more.
const WORK_PER_TICK: usize = 1024;
/// Between two counts: a second, and a tick more for so many volumes of the cluster, because the leader hears every count.
const REST_TICKS: usize = 20;
const VOLUMES_PER_REST_TICK: usize = 50;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Census {
    running: Option<Count>,
    rest_ticks: usize,
    /// The map and the number of the store's changes when the last count began.
    counted: (Revision, u64),
}

#[derive(Debug)]
struct Count {
    map: Arc<ClusterMap>,
    led: HashSet<PgId>,
    next: Bound<ChunkId>,
    /// The volumes of each tree with layers that is still to come.
    volumes: HashMap<VtreeId, Vec<VolumeId>>,
    /// Those of the tree that it is at.
    viewers: Vec<(VolumeId, Viewer)>,
    found: DeviceCensus,
}

impl Worker {
    /// Every tick.
    pub(super) fn count_places(&mut self) {
        let Some(mut count) = self.census.running.take().or_else(|| self.begin_count()) else { return };
        let mut work = 0;
        for place in self.store.places(count.next) {
            if work >= WORK_PER_TICK {
                count.next = Bound::Included(place.id);
                self.census.running = Some(count);
                return;
            }
            work += count.add(place);
        }
        count.end_tree();
        for (tree, _) in count.found.trees.iter().filter(|(_, tree)| tree.unmerged_chunks > 0) {
            self.merging.sweep_again(VtreeId(*tree));
        }
        self.census.rest_ticks = REST_TICKS + count.map.volumes.len() / VOLUMES_PER_REST_TICK;
        if count.found.trees.values().any(|tree| tree.unmerged_chunks > 0) {
            // If all of them are busy again, nothing changes, and they must still be tried once more.
            self.census.counted = Default::default();
        }
        self.counters.census.send_replace(count.found);
    }

    fn begin_count(&mut self) -> Option<Count> {
        self.census.rest_ticks = self.census.rest_ticks.saturating_sub(1);
        let (map, stats) = (Arc::clone(self.heads.map()), self.store.stats());
        let present = (map.revision, stats.durable_groups);
        if self.census.rest_ticks > 0 || self.census.counted == present {
            return None;
        }
        self.census.counted = present;
        let mut volumes: HashMap<VtreeId, Vec<VolumeId>> = HashMap::new();
        for volume in
            map.volumes.values().take_while(|_| !map.trees.is_empty()).filter(|volume| !volume.layers.is_plain())
        {
            volumes.entry(volume.vtree).or_default().push(volume.id);
        }
        let led: HashSet<PgId> = self.led_groups().collect();
        let found = DeviceCensus { revision: map.revision.0, pgs: led.len() as u32, ..DeviceCensus::default() };
        Some(Count { map, led, next: Bound::Unbounded, volumes, viewers: Vec::new(), found })
    }
}

impl Count {
    /// Returns how much work it was.
    fn add(&mut self, place: Place<'_>) -> usize {
        let (id, is_led) = (place.id.vtree, self.led.contains(&place.pg));
        let Some(tree) = self.map.trees.get(&id).cloned() else {
            // A tree without layers has one volume, of the same number, unless that has left it.
            if is_led && self.map.volumes.get(&VolumeId(id.0)).is_some_and(|volume| volume.vtree == id) {
                *self.found.volumes.entry(id.0).or_default() += place.blocks();
            }
            return 1;
        };
        if let Some(volumes) = self.volumes.remove(&id) {
            self.end_tree();
            for volume in volumes.iter().filter_map(|id| self.map.volumes.get(id)) {
                let view = tree.layers.view(volume.layers.head);
                self.viewers.push((volume.id, Viewer { view, frozen: volume.layers.frozen, blocks: 0 }));
            }
        }
        let found = self.found.trees.entry(id.0).or_default();
        found.unmerged_chunks += u64::from(place.is_unmerged(&tree.layers));
        if is_led {
            found.blocks += place.blocks();
            found.snapshot_blocks += place.count(self.viewers.iter_mut().map(|(_, viewer)| viewer));
        }
        // Some 32 pairs of a layer and a volume take as long as a place without layers.
        1 + usize::from(is_led) * place.layers().count() * self.viewers.len() / 32
    }

    fn end_tree(&mut self) {
        let with_data = self.viewers.drain(..).filter(|(_, viewer)| viewer.blocks > 0);
        self.found.volumes.extend(with_data.map(|(id, viewer)| (id.0, viewer.blocks)));
    }
}
