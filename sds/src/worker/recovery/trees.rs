//! Decides which layer tree records must be persisted before a map is put in force (layer rule L13). Pure.
//!
//! A record holds one tree of this device's pool with all its volumes, as of a map revision. A deleted tree keeps a
//! tombstone: a record without volumes. Otherwise a server that missed the deletion would resurrect the tree when the
//! MDMs are restored.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{DeviceId, PoolId, Revision, VtreeId},
    layer_tree::Tree,
    pb::KnownTree,
};

/// Maximum number of tombstones of deleted volume trees, about 30 bytes each. The oldest are dropped first. Only
/// a restore of the MDMs reads them: the purge of a deleted tree's data depends on the map alone.
const MAX_TOMBSTONES: usize = if cfg!(test) { 2 } else { 1024 };

/// The snapshot layer trees, with their volumes, that this device keeps on disk so that lost MDMs can be rebuilt.
#[derive(Debug)]
pub(crate) struct PersistedTrees {
    /// The snapshot layer tree records that are on disk or being written.
    records: BTreeMap<VtreeId, KnownTree>,
    /// The records without volumes, oldest first.
    tombstones: BTreeSet<(Revision, VtreeId)>,
    /// The cluster map that the persisted layer trees were last compared with.
    map: Arc<ClusterMap>,
}

impl PersistedTrees {
    pub(crate) fn new(records: Vec<KnownTree>) -> Self {
        let by_id = records.into_iter().filter_map(|record| Some((VtreeId(record.tree.as_ref()?.id), record)));
        let mut trees = Self { records: BTreeMap::new(), tombstones: BTreeSet::new(), map: Arc::default() };
        by_id.for_each(|(id, record)| trees.put(id, record));
        trees
    }

    /// Returns the layer tree records that `map` changes. `None` means that the tree's record is to be deleted.
    pub(crate) fn apply_map(&mut self, map: &Arc<ClusterMap>, own: DeviceId) -> Vec<(VtreeId, Option<KnownTree>)> {
        let before = std::mem::replace(&mut self.map, Arc::clone(map));
        if map.trees.is_empty() && self.records.is_empty() {
            return Vec::new();
        }
        let pool = |map: &ClusterMap| map.devices.get(&own).and_then(|device| device.pool);
        let changed: BTreeSet<VtreeId> = if pool(map) == pool(&before) {
            let volumes = map.volumes.changed_since(&before.volumes);
            let volumes = volumes.iter().flat_map(|id| [before.volumes.get(id), map.volumes.get(id)]).flatten();
            volumes.map(|volume| volume.vtree).chain(map.trees.changed_since(&before.trees)).collect()
        } else {
            map.trees.keys().chain(self.records.keys()).copied().collect()
        };
        let mut rows = Vec::new();
        for (id, record) in self.records_of(changed, pool(map)) {
            if self.records.get(&id).is_none_or(|kept| supersedes(&record, kept)) {
                self.put(id, record.clone());
                rows.push((id, Some(record)));
            }
        }
        if !rows.is_empty() {
            rows.extend(self.drop_oldest_tombstones().into_iter().map(|id| (id, None)));
        }
        rows
    }

    /// Builds the records to persist, from the cluster map, for those of the layer `trees` that concern this device.
    fn records_of(&self, trees: BTreeSet<VtreeId>, pool: Option<PoolId>) -> BTreeMap<VtreeId, KnownTree> {
        let map = &self.map;
        let record = |id| {
            let tree = match map.trees.get(&id) {
                Some(tree) => (Some(tree.pool) == pool).then(|| tree.layers.to_message(id, tree.pool, map.revision)),
                None => {
                    let pool = PoolId(self.records.get(&id)?.tree.as_ref()?.pool_id);
                    map.is_tree_deleted(id).then(|| Tree::new().to_message(id, pool, map.revision))
                }
            };
            let volumes = map.volumes.of_tree(id).filter_map(|volume| volume.layers.record.as_deref().cloned());
            Some((id, KnownTree { tree: Some(tree?), volumes: volumes.collect() }))
        };
        trees.into_iter().filter_map(record).collect()
    }

    fn put(&mut self, id: VtreeId, record: KnownTree) {
        if let Some(before) = self.records.get(&id) {
            self.tombstones.remove(&(revision(before), id));
        }
        if record.volumes.is_empty() {
            self.tombstones.insert((revision(&record), id));
        }
        self.records.insert(id, record);
    }

    fn drop_oldest_tombstones(&mut self) -> Vec<VtreeId> {
        let excess = self.tombstones.len().saturating_sub(MAX_TOMBSTONES);
        let oldest = std::iter::from_fn(|| self.tombstones.pop_first()).take(excess);
        oldest.filter_map(|(_, id)| self.records.remove(&id).map(|_| id)).collect()
    }
}

/// Returns whether the snapshot layer tree `record` is newer than the persisted one, `kept`, and differs from it.
fn supersedes(record: &KnownTree, kept: &KnownTree) -> bool {
    let layers = |record: &KnownTree| record.tree.as_ref().and_then(|tree| Tree::try_from(tree).ok());
    revision(record) > revision(kept) && (record.volumes != kept.volumes || layers(record) != layers(kept))
}

fn revision(record: &KnownTree) -> Revision {
    Revision(record.tree.as_ref().map_or(0, |tree| tree.changed))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb;

    use super::*;
    use crate::{store::Store, worker::testing};

    const OWN: DeviceId = DeviceId(1);

    fn without_trees(revision: u64) -> pb::ClusterMap {
        pb::ClusterMap {
            cluster_id: vec![1; 16],
            revision,
            devices: vec![pb::Device { id: 1, uuid: vec![1; 16], pool_id: 1, ..Default::default() }],
            last_volume_id: Some(9),
            ..Default::default()
        }
    }

    /// Returns a map in which tree 1 of the pool has these snapshots, or is deleted if there are none.
    fn map(revision: u64, pool_id: u32, snapshots: &[u64]) -> Arc<ClusterMap> {
        let snapshot = |id: &u64| pb::Volume { id: *id, vtree_id: 1, pool_id, frozen: true, ..Default::default() };
        let tree = Tree::new().to_message(VtreeId(1), PoolId(pool_id), Revision(2));
        let full = pb::ClusterMap {
            volumes: snapshots.iter().map(snapshot).collect(),
            trees: snapshots.first().map(|_| tree).into_iter().collect(),
            ..without_trees(revision)
        };
        Arc::new(ClusterMap::from_full(full).unwrap())
    }

    /// Returns the revision and the volume count of each record that `map` causes to be written.
    fn written(known: &mut PersistedTrees, map: &Arc<ClusterMap>) -> Vec<(u64, usize)> {
        let records = known.apply_map(map, OWN).into_iter().filter_map(|(_, record)| record);
        records.map(|record| (revision(&record).0, record.volumes.len())).collect()
    }

    #[test]
    fn a_new_volume_makes_a_newer_record_though_the_layers_stay() {
        let mut known = PersistedTrees::new(Vec::new());
        assert_eq!(written(&mut known, &map(3, 1, &[2])), [(3, 1)]);
        assert_eq!(written(&mut known, &map(4, 1, &[2])), []);
        assert_eq!(written(&mut known, &map(5, 1, &[2, 3])), [(5, 2)]);
    }

    #[test]
    fn a_tree_that_was_deleted_during_a_restart_is_recorded_as_deleted_but_not_by_an_older_map() {
        let mut known = PersistedTrees::new(Vec::new());
        known.apply_map(&map(5, 1, &[2]), OWN);
        let restarted = || PersistedTrees::new(known.records.values().cloned().collect());
        assert_eq!(written(&mut restarted(), &map(4, 1, &[])), []);
        assert_eq!(written(&mut restarted(), &map(6, 1, &[])), [(6, 0)]);
    }

    #[test]
    fn more_deletions_during_an_absence_than_there_are_tombstones_leave_no_record_of_a_deleted_volume() {
        let with_trees = |revision, ids: &[u64]| {
            let volume =
                |id: &u64| pb::Volume { id: *id, vtree_id: *id, pool_id: 1, frozen: true, ..Default::default() };
            let tree = |id: &u64| Tree::new().to_message(VtreeId(*id), PoolId(1), Revision(2));
            let full = pb::ClusterMap {
                volumes: ids.iter().map(volume).collect(),
                trees: ids.iter().map(tree).collect(),
                ..without_trees(revision)
            };
            Arc::new(ClusterMap::from_full(full).unwrap())
        };
        let (device, meta) = testing::disk();
        let open = || Store::open(device.clone(), meta.clone(), testing::store_config(1)).unwrap();
        // Each start of the device sees one map. Its records are listed with their numbers of volumes.
        let records_after = |map: Arc<ClusterMap>| {
            let (store, opened) = open();
            let rows = PersistedTrees::new(opened.trees).apply_map(&map, OWN);
            store.persist_configs_and_trees(&[], &rows, Box::new(Result::unwrap));
            drop(store);
            Vec::from_iter(open().1.trees.into_iter().map(|known| (known.tree.unwrap().id, known.volumes.len())))
        };
        assert_eq!(records_after(with_trees(3, &[1, 2, 3, 4, 5, 6])).len(), 6);
        let returned = with_trees(4, &[1, 2]);
        assert!((3..=6).all(|id| returned.is_tree_deleted(VtreeId(id))), "the data is purged without a tombstone");
        assert_eq!(records_after(returned), [(1, 1), (2, 1), (5, 0), (6, 0)]);
        assert_eq!(records_after(with_trees(5, &[2])), [(1, 0), (2, 1), (6, 0)], "the oldest tombstone goes");
    }

    #[test]
    fn trees_of_other_pools_are_not_kept() {
        assert_eq!(written(&mut PersistedTrees::new(Vec::new()), &map(3, 2, &[2])), []);
    }
}
