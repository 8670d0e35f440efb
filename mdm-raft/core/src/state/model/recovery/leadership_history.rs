//! The history of the Raft log: which leadership wrote which revisions, and which missing volumes were really deleted.
//!
//! An MDM cannot tell that its own files were rolled back, for example by a host snapshot or a restored disk. Servers
//! and clients can: they send the newest log position that they followed, and they and an MDM whose history lacks it
//! reject each other (safety rule S18). Servers remove data only because a command deleted it, never because the
//! cluster does not know it.

use pflex_proto::{
    ids::{ClusterGeneration, Revision, VolumeId},
    mdm_history_position::{HistoryPosition, LeadershipMark},
};

/// A Raft leadership and the revision at which it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    /// The first revision of this Raft leadership.
    pub from: Revision,
    /// A random value that distinguishes two Raft log histories that diverged from the same files.
    pub mark: LeadershipMark,
}

/// The recent leaderships of the Raft log, and the volume ids whose fate is unknown.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lineage {
    /// The most recent Raft leaderships, oldest first.
    pub leaderships: Vec<Leadership>,
    /// Sorted, disjoint, inclusive ranges of volume ids that neither exist nor were deleted by a command in this log.
    /// They were deleted before deletions were tracked, or created after the backup that the cluster was restored from.
    /// Ranges are added only when tracking starts and by a restore or its catalogs, so their number is bounded by the
    /// volumes that existed then, plus one per restore.
    pub unaccounted: Vec<(VolumeId, VolumeId)>,
}

/// The result of comparing a caller's Raft log position with this MDM's log history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HistoryMatch {
    /// This MDM's log history contains the caller's position, or does not reach back far enough to tell.
    Contains,
    /// This MDM's log has not reached the caller's revision.
    Behind,
    /// In this MDM's log, another Raft leadership wrote the caller's revision: the histories have diverged.
    Diverged,
}

impl Lineage {
    /// Returns the random id of the Raft leadership that wrote `revision`, or `None` if it is not recorded.
    pub fn leadership_at(&self, revision: Revision) -> Option<LeadershipMark> {
        let after = self.leaderships.partition_point(|leadership| leadership.from <= revision);
        Some(self.leaderships[after.checked_sub(1)?].mark)
    }

    /// Compares a caller's log position with this Raft log history, which has the given `generation` and is at revision
    /// `at`.
    pub fn compare(&self, generation: ClusterGeneration, at: Revision, point: &HistoryPosition) -> HistoryMatch {
        if point.generation != generation {
            // A position from another cluster generation, across a restore from backup, is checked separately (safety
            // rule S19).
            return HistoryMatch::Contains;
        }
        if point.revision > at {
            return HistoryMatch::Behind;
        }
        let known = self.leadership_at(point.revision).filter(|_| point.leadership != LeadershipMark::default());
        if known.is_some_and(|mark| mark != point.leadership) { HistoryMatch::Diverged } else { HistoryMatch::Contains }
    }
}
