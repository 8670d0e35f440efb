//! Maintains and queries the Raft log's leadership history, or lineage (`model::recovery::leadership_history`).
//!
//! An MDM of an older build applies the same commands without maintaining the lineage, and writes its position without
//! `keeps_lineage`. After an upgrade, or after installing such an MDM's snapshot, an MDM reports no lineage until the
//! next leadership starts a new one. So lineages may differ between MDMs of different builds, but each is correct.

use std::collections::BTreeSet;

use pflex_base::map::id_ranges::{IdRange, subtract};
use pflex_proto::{
    ids::{Revision, VolumeId, VtreeId},
    mdm_history_position::{HistoryPosition, LeadershipMark},
};

use crate::state::{
    feature,
    model::{Cluster, HistoryMatch, Leadership, Lineage, Position},
    rows::config::ConfigRow,
};

/// Raft leaderships retained: six weeks' worth at one per hour. Earlier log positions cannot be verified.
const MAX_LEADERSHIPS: usize = 1_024;

impl feature::Recovery {
    fn lineage(&self) -> Option<&Lineage> {
        self.cluster().filter(|_| self.position().keeps_lineage).map(|cluster| &cluster.lineage)
    }

    /// Returns the current Raft log position, as sent to watchers of the cluster map.
    pub fn log_point(&self) -> HistoryPosition {
        let leadership = self.leadership().unwrap_or_default();
        let generation = self.cluster().map(|cluster| cluster.generation).unwrap_or_default();
        HistoryPosition { generation, revision: self.revision(), leadership }
    }

    /// Returns the random id of the current Raft leadership, once it is recorded.
    pub fn leadership(&self) -> Option<LeadershipMark> {
        Some(self.newest_leadership()?.mark)
    }

    /// Returns the random id of the Raft leadership that wrote `revision`, if known.
    pub fn leadership_at(&self, revision: Revision) -> Option<LeadershipMark> {
        self.lineage()?.leadership_at(revision)
    }

    /// Compares a caller's Raft log position with this MDM's history.
    pub fn compare_history(&self, point: &HistoryPosition) -> HistoryMatch {
        // An MDM that has just started may not have applied anything yet.
        let Some(cluster) = self.cluster() else { return HistoryMatch::Behind };
        let nothing = Lineage::default();
        self.lineage().unwrap_or(&nothing).compare(cluster.generation, self.revision(), point)
    }

    /// Returns the current Raft leadership, once it is recorded.
    pub fn newest_leadership(&self) -> Option<Leadership> {
        self.lineage()?.leaderships.last().copied()
    }

    /// Returns the last allocated volume id and the id ranges that are neither live nor known to be deleted, or `None`
    /// if this MDM does not track deletions yet.
    pub fn volume_id_accounting(&self) -> Option<(VolumeId, &[(VolumeId, VolumeId)])> {
        Some((self.counters().volume, &self.lineage()?.unaccounted))
    }

    /// Records a new Raft leadership. Idempotent.
    pub(in crate::state) fn record_leadership(&mut self, from: Revision, mark: LeadershipMark) {
        let Some(cluster) = self.cluster().cloned() else { return };
        let mut lineage = match self.position().keeps_lineage {
            true => cluster.lineage.clone(),
            false => Lineage { leaderships: Vec::new(), unaccounted: self.missing_volumes() },
        };
        if lineage.leaderships.last().is_none_or(|last| last.mark != mark) {
            lineage.leaderships.push(Leadership { from, mark });
        }
        let surplus = lineage.leaderships.len().saturating_sub(MAX_LEADERSHIPS);
        lineage.leaderships.drain(..surplus);
        self.put(ConfigRow::Cluster(Cluster { lineage, ..cluster }));
        self.put(ConfigRow::Position(Position { keeps_lineage: true, ..self.position() }));
    }

    /// Returns the log history for a restored cluster. Volume ids above the backup's `last` count as neither live nor
    /// deleted.
    pub(in crate::state) fn lineage_after_restore(&self, last: VolumeId) -> Lineage {
        let unaccounted = match self.lineage() {
            Some(lineage) => {
                let since = (last.next(), self.counters().volume);
                lineage.unaccounted.iter().copied().chain([since]).collect()
            }
            None => self.missing_volumes(),
        };
        Lineage { leaderships: Vec::new(), unaccounted }
    }

    /// Marks volume trees as known again after a restore, so that servers may free their chunks once they are deleted.
    pub(in crate::state) fn account_for(&mut self, trees: &BTreeSet<VtreeId>) {
        let ids = trees.iter().map(|tree| (VolumeId(tree.get()), VolumeId(tree.get())));
        self.update_unaccounted(ids.collect(), Vec::new());
    }

    /// Marks the volume ids in `accounted` as live or deleted, and those in `unknown` as neither, so that servers keep
    /// their data.
    pub(in crate::state) fn update_unaccounted(&mut self, mut accounted: Vec<IdRange>, mut unknown: Vec<IdRange>) {
        let Some(mut cluster) = self.cluster().cloned() else { return };
        unknown.retain(|(first, last)| first <= last);
        accounted.extend(&unknown);
        unknown.extend(subtract(&cluster.lineage.unaccounted, accounted));
        unknown.sort_unstable();
        cluster.lineage.unaccounted = unknown;
        self.put(ConfigRow::Cluster(cluster));
    }

    /// Returns the inclusive ranges of allocated volume ids that have no volume.
    fn missing_volumes(&self) -> Vec<(VolumeId, VolumeId)> {
        let mut missing = Vec::new();
        let mut next = VolumeId(1);
        for id in self.volumes.keys().chain([self.counters().volume.next()]) {
            if next < id {
                missing.push((next, VolumeId(id.get() - 1)));
            }
            next = id.next();
        }
        missing
    }
}
