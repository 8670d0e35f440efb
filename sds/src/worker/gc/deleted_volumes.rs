//! Garbage collection of deleted volumes, including those whose deletion this server missed.
//!
//! Pure: the inputs are the map, the time and the trees in the store. A volume's absence from the map is not enough:
//! the map may predate the volume (a secondary can receive writes before it learns of their volume), or come from MDMs
//! that lost it. Only volumes that a command deleted are purged. The map records those ([`ClusterMap::is_deleted`]),
//! however long this server was down.
//!
//! A tree found by the periodic scan is purged once maps have shown it as deleted for a minute ([`GRACE`]). In a
//! cluster that was ever restored the delay is `restore_grace_s`, by default a day.
//! Nothing is purged during a restore (safety rule S19). Trees that the map neither
//! contains nor marks deleted are kept and reported ([`DeletedVolumeGc::unknown_volumes_warning`]).
//!
//! Space is freed in small batches ([`PURGE_BATCH`]), so that IO is not delayed.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    time::Duration,
};

use pflex_common::{
    clock::MonotonicTime,
    map::{ClusterMap, Volumes},
};
use pflex_proto::ids::{ClusterGeneration, Revision, VtreeId};

/// The cluster generation, which each restore from backup raises, of a cluster that was never restored.
const FIRST_GENERATION: ClusterGeneration = ClusterGeneration(1);
/// Interval between scans of the store for the data of deleted volumes.
pub(crate) const GC_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// How long the cluster map must show a volume as deleted before its data is purged. Gives an operator time to notice a
/// mistake.
const GRACE: Duration = Duration::from_secs(60);
/// Chunks removed in one event loop iteration. `BackgroundPace` limits the batches in a tick.
pub(crate) const PURGE_BATCH: usize = 64;

/// The volume trees (a volume with its snapshots and clones) that are deleted and wait to be purged.
#[derive(Debug, Default)]
pub(crate) struct DeletedVolumeGc {
    deleted_since: HashMap<VtreeId, MonotonicTime>,
    to_purge: BTreeSet<VtreeId>,
    /// The volume table against which `to_purge` was last checked. The check is repeated only when either changes.
    checked_volumes: Option<Volumes>,
    unaccounted: usize,
    /// How long a deleted volume's data is kept in a cluster that was ever restored from a backup.
    restore_grace: Duration,
}

impl DeletedVolumeGc {
    pub(crate) fn new(restore_grace: Duration) -> Self {
        Self { restore_grace, ..Self::default() }
    }

    /// Scans the volume trees in the store (`held`), and schedules the purge of those that have been deleted for the
    /// grace period.
    pub(crate) fn scan(&mut self, now: MonotonicTime, map: &ClusterMap, held: &[VtreeId]) {
        if !is_map_trusted(map) {
            return;
        }
        let targets: HashSet<VtreeId> = map.moves().map(|(_, moving)| moving.to_tree).collect();
        let missing = held.iter().copied().filter(|tree| !map.volumes.any_of_tree(*tree) && !targets.contains(tree));
        let (deleted, unknown): (Vec<_>, Vec<_>) = missing.partition(|tree| map.is_tree_deleted(*tree));
        let deleted: HashSet<VtreeId> = deleted.into_iter().collect();
        self.unaccounted = unknown.len();
        self.deleted_since.retain(|tree, _| deleted.contains(tree));
        let grace = if map.generation <= FIRST_GENERATION { GRACE } else { GRACE.max(self.restore_grace) };
        for tree in deleted {
            let since = *self.deleted_since.entry(tree).or_insert(now);
            if now.since(since) >= grace {
                self.schedule_purge(tree);
            }
        }
    }

    /// Returns a warning for the operator if the last scan found data of volumes that the cluster map neither contains
    /// nor marks deleted.
    pub(crate) fn unknown_volumes_warning(&self) -> Option<String> {
        let volumes = match self.unaccounted {
            0 => return None,
            1 => "1 volume".to_owned(),
            more => format!("{more} volumes"),
        };
        Some(format!(
            "keeping the data of {volumes} that the cluster does not know and no command deleted: created \
                 after the backup that the cluster was restored from, or deleted by a release that did not record \
                 deletions"
        ))
    }

    /// Schedules a tree for purging at once because one of its volumes was just deleted. The tree is kept if it has
    /// other volumes.
    pub(crate) fn schedule_purge(&mut self, tree: VtreeId) {
        self.to_purge.insert(tree);
        self.checked_volumes = None;
    }

    /// Returns a deleted volume tree to purge, after checking again that no volume in the cluster map uses it.
    pub(crate) fn next_to_purge(&mut self, map: &ClusterMap) -> Option<VtreeId> {
        if !is_map_trusted(map) {
            self.to_purge.clear();
        }
        if self.to_purge.is_empty() {
            self.checked_volumes = None;
        } else if !self.checked_volumes.as_ref().is_some_and(|checked| checked.is_same(&map.volumes)) {
            self.checked_volumes = Some(map.volumes.clone());
            self.to_purge.retain(|tree| !map.volumes.any_of_tree(*tree));
        }
        self.to_purge.first().copied()
    }

    /// Records that all data of a deleted volume tree has been purged.
    pub(crate) fn mark_purged(&mut self, tree: VtreeId) {
        self.to_purge.remove(&tree);
        self.deleted_since.remove(&tree);
    }
}

/// Returns whether deletions may be based on `map`: it has been received, and no restore is in progress.
pub(crate) fn is_map_trusted(map: &ClusterMap) -> bool {
    map.revision != Revision(0) && !map.recovering
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb;

    use super::*;

    /// Returns a cluster map with these volumes. Other volume ids up to `last`, except 2 and 3, count as deleted.
    fn map(generation: u64, last: Option<u64>, volumes: &[u64]) -> ClusterMap {
        let volume = |id: &u64| pb::Volume { id: *id, name: format!("v{id}"), vtree_id: *id, ..Default::default() };
        ClusterMap::from_full(pb::ClusterMap {
            cluster_id: vec![1; 16],
            cluster_generation: generation,
            revision: 10,
            volumes: volumes.iter().map(volume).collect(),
            last_volume_id: last,
            unaccounted_volumes: vec![pb::VolumeIds { first: 2, last: 3 }],
            ..Default::default()
        })
        .unwrap()
    }

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime::from_start(Duration::from_secs(seconds))
    }

    /// Scans against one map for two days. Returns the tree to purge and the number of unaccounted trees that are kept.
    fn purged(map: &ClusterMap, held: &[u64]) -> (Option<u64>, usize) {
        let mut deleted_volumes = DeletedVolumeGc::new(crate::worker::RESTORE_GRACE);
        let held = held.iter().copied().map(VtreeId).collect::<Vec<_>>();
        (0..48).for_each(|hour| deleted_volumes.scan(at(hour * 3_600), map, &held));
        (deleted_volumes.next_to_purge(map).map(|tree| tree.0), deleted_volumes.unaccounted)
    }

    #[test]
    fn only_what_a_command_deleted_is_purged() {
        assert_eq!(purged(&map(1, Some(7), &[5]), &[5, 7]), (Some(7), 0), "the id was assigned and the volume deleted");
        assert_eq!(purged(&map(1, Some(6), &[5]), &[5, 7]), (None, 1), "newer than the map, or than the MDMs' files");
        assert_eq!(purged(&map(1, Some(7), &[5]), &[2, 3, 5]), (None, 2), "unaccounted volume ids are kept");
        assert_eq!(purged(&map(1, None, &[5, 9]), &[5, 7]), (None, 1), "an MDM that does not record deletions");
        assert_eq!(purged(&map(1, Some(7), &[5, 7]), &[5, 7]), (None, 0));
        assert_eq!(purged(&ClusterMap::default(), &[5, 7]), (None, 0), "there is no map yet");
    }

    #[test]
    fn in_a_restored_cluster_deleted_volumes_stay_for_a_day() {
        let restored = map(2, Some(7), &[5]);
        let mut deleted_volumes = DeletedVolumeGc::new(crate::worker::RESTORE_GRACE);
        deleted_volumes.scan(at(0), &restored, &[VtreeId(7)]);
        deleted_volumes.scan(at(3_600), &restored, &[VtreeId(7)]);
        assert_eq!(deleted_volumes.next_to_purge(&restored), None);
        deleted_volumes.scan(at(24 * 3_600), &restored, &[VtreeId(7)]);
        assert_eq!(deleted_volumes.next_to_purge(&restored), Some(VtreeId(7)));
    }

    #[test]
    fn the_grace_period_after_a_restore_can_be_shortened_to_the_usual_one() {
        let restored = map(2, Some(7), &[5]);
        let mut deleted_volumes = DeletedVolumeGc::new(Duration::ZERO);
        let purged = [0, 59, 60].map(|second| {
            deleted_volumes.scan(at(second), &restored, &[VtreeId(7)]);
            deleted_volumes.next_to_purge(&restored)
        });
        assert_eq!(purged, [None, None, Some(VtreeId(7))]);
    }

    #[test]
    fn a_tree_that_reappears_or_a_restore_cancels_the_purge() {
        let mut deleted_volumes = DeletedVolumeGc::new(crate::worker::RESTORE_GRACE);
        let lacks = map(1, Some(7), &[5]);
        deleted_volumes.scan(at(0), &lacks, &[VtreeId(7)]);
        deleted_volumes.scan(at(59), &lacks, &[VtreeId(7)]);
        assert_eq!(deleted_volumes.next_to_purge(&lacks), None, "not yet");
        deleted_volumes.scan(at(60), &lacks, &[VtreeId(7)]);
        assert_eq!(deleted_volumes.next_to_purge(&map(1, Some(7), &[5, 7])), None);
        deleted_volumes.scan(at(61), &lacks, &[VtreeId(7)]);
        assert_eq!(deleted_volumes.next_to_purge(&lacks), Some(VtreeId(7)));
        let restored = ClusterMap { recovering: true, ..map(2, Some(7), &[5]) };
        assert_eq!(deleted_volumes.next_to_purge(&restored), None);
        deleted_volumes.mark_purged(VtreeId(7));
        assert_eq!(deleted_volumes.next_to_purge(&lacks), None);
        deleted_volumes.schedule_purge(VtreeId(5));
        deleted_volumes.schedule_purge(VtreeId(6));
        assert_eq!(deleted_volumes.next_to_purge(&lacks), Some(VtreeId(6)), "tree 5 has another volume");
    }
}
