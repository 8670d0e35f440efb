//! Keeping the lineage (`model::lineage`), and what it says to others.
//!
//! A member of an older build applies the same commands without keeping it. It writes the position without the word that the
//! lineage is complete, so a member that was updated, or took such a member's snapshot, begins a new one with the next
//! leadership, and until then says nothing. So lineages of members may differ while builds do; each is true.

use std::collections::BTreeSet;

use pflex_common::map::id_ranges::{IdRange, subtract};
use pflex_proto::{
    followed::{Followed, LeadershipMark},
    ids::{Revision, VolumeId, VtreeId},
};

use super::{
    State,
    model::{Cluster, Leadership, Lineage, Position, Verdict},
    rows::cluster::ConfigRow,
};

/// Leaderships kept: six weeks of them, if each lasts an hour. Of a point before them nothing can be said.
const MAX_LEADERSHIPS: usize = 1_024;

impl State {
    fn lineage(&self) -> Option<&Lineage> {
        self.cluster().filter(|_| self.position().keeps_lineage).map(|cluster| &cluster.lineage)
    }

    /// The newest point of the cluster's history, as watchers are told.
    pub fn reached(&self) -> Followed {
        let leadership = self.leadership().unwrap_or_default();
        let generation = self.cluster().map(|cluster| cluster.generation).unwrap_or_default();
        Followed { generation, revision: self.revision(), leadership }
    }

    /// The mark of the present leadership, once it has begun.
    pub fn leadership(&self) -> Option<LeadershipMark> {
        Some(self.newest_leadership()?.mark)
    }

    /// The mark of the leadership that a revision belongs to, if that is known.
    pub fn leadership_at(&self, revision: Revision) -> Option<LeadershipMark> {
        self.lineage()?.leadership_at(revision)
    }

    /// Whether the history has what somebody followed.
    pub fn judge_followed(&self, point: &Followed) -> Verdict {
        // A member that has just started may not have applied anything yet.
        let Some(cluster) = self.cluster() else { return Verdict::Behind };
        let nothing = Lineage::default();
        self.lineage().unwrap_or(&nothing).judge(cluster.generation, self.revision(), point)
    }

    /// The present leadership, once it has begun.
    pub fn newest_leadership(&self) -> Option<Leadership> {
        self.lineage()?.leaderships.last().copied()
    }

    /// The last volume id that was given out, and which ids up to it are neither alive nor deleted; none if that is not known.
    pub fn accounts_of_volumes(&self) -> Option<(VolumeId, &[(VolumeId, VolumeId)])> {
        Some((self.counters().volume, &self.lineage()?.unaccounted))
    }

    /// Notes a new leadership. Said again it changes nothing.
    pub(super) fn note_leadership(&mut self, from: Revision, mark: LeadershipMark) {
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
        self.config.put(ConfigRow::Cluster(Cluster { lineage, ..cluster }));
        self.config.put(ConfigRow::Position(Position { keeps_lineage: true, ..self.position() }));
    }

    /// What a restored cluster knows of volumes: as much as the backup, whose last id was `last`, and nothing of those that came
    /// after it.
    pub(super) fn lineage_after_restore(&self, last: VolumeId) -> Lineage {
        let unaccounted = match self.lineage() {
            Some(lineage) => {
                let since = (last.next(), self.counters().volume);
                lineage.unaccounted.iter().copied().chain([since]).collect()
            }
            None => self.missing_volumes(),
        };
        Lineage { leaderships: Vec::new(), unaccounted }
    }

    /// These trees are known again after a restore, so servers may free their chunks once they are deleted.
    pub(super) fn account_for(&mut self, trees: &BTreeSet<VtreeId>) {
        let ids = trees.iter().map(|tree| (VolumeId(tree.get()), VolumeId(tree.get())));
        self.update_unaccounted(ids.collect(), Vec::new());
    }

    /// From now on the ids in `accounted` are alive or deleted, and nothing is known of those in `unknown`.
    pub(super) fn update_unaccounted(&mut self, mut accounted: Vec<IdRange>, mut unknown: Vec<IdRange>) {
        let Some(mut cluster) = self.cluster().cloned() else { return };
        unknown.retain(|(first, last)| first <= last);
        accounted.extend(&unknown);
        unknown.extend(subtract(&cluster.lineage.unaccounted, accounted));
        unknown.sort_unstable();
        cluster.lineage.unaccounted = unknown;
        self.config.put(ConfigRow::Cluster(cluster));
    }

    /// Every id that was given out and is not alive, from one to another.
    fn missing_volumes(&self) -> Vec<(VolumeId, VolumeId)> {
        let (mut missing, mut next) = (Vec::new(), VolumeId(1));
        for id in self.volumes.keys().chain([self.counters().volume.next()]) {
            if next < id {
                missing.push((next, VolumeId(id.get() - 1)));
            }
            next = id.next();
        }
        missing
    }
}
