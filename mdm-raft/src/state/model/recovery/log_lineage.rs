//! The history of the Raft log: which leadership wrote which revisions, and which missing volumes were really deleted.
//!
//! An MDM cannot tell that its own files were rolled back, for example by a host snapshot or a restored disk. Servers
//! and clients can: they send the newest log position that they followed, and they and an MDM whose history lacks it
//! reject each other (S18). Servers remove data only because a command deleted it, never because the cluster does not
//! know it.

use pflex_proto::{
    history_position::{HistoryPosition, LeadershipMark},
    ids::{ClusterGeneration, Revision, VolumeId},
};

/// A Raft leadership and the revision at which it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    /// The first revision of this leadership.
    pub from: Revision,
    /// A random value that distinguishes two histories that diverged from the same files.
    pub mark: LeadershipMark,
}

/// The recent leaderships of the log, and the volume ids whose fate is unknown.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lineage {
    /// The most recent leaderships, oldest first.
    pub leaderships: Vec<Leadership>,
    /// Sorted, disjoint, inclusive ranges of volume ids that neither exist nor were deleted by a command in this log.
    /// They were deleted before deletions were tracked, or created after the backup that the cluster was restored from.
    /// Ranges are added only when tracking starts and by a restore or its catalogs, so their number is bounded by the
    /// volumes that existed then, plus one per restore.
    pub unaccounted: Vec<(VolumeId, VolumeId)>,
}

/// The result of comparing a caller's log position with this history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HistoryMatch {
    /// The history contains the position, or does not reach back far enough to tell.
    Contains,
    /// The history has not reached that revision.
    Behind,
    /// Another leadership wrote that revision: the histories have diverged.
    Diverged,
}

impl Lineage {
    /// Returns the mark of the leadership that wrote `revision`, or `None` if it is not recorded.
    pub fn leadership_at(&self, revision: Revision) -> Option<LeadershipMark> {
        let after = self.leaderships.partition_point(|leadership| leadership.from <= revision);
        Some(self.leaderships[after.checked_sub(1)?].mark)
    }

    /// Compares `point` with this history, which has the given `generation` and is at revision `at`.
    pub fn compare(&self, generation: ClusterGeneration, at: Revision, point: &HistoryPosition) -> HistoryMatch {
        if point.generation != generation {
            // Generations are checked separately (S19).
            return HistoryMatch::Contains;
        }
        if point.revision > at {
            return HistoryMatch::Behind;
        }
        let known = self.leadership_at(point.revision).filter(|_| point.leadership != LeadershipMark::default());
        if known.is_some_and(|mark| mark != point.leadership) { HistoryMatch::Diverged } else { HistoryMatch::Contains }
    }
}
