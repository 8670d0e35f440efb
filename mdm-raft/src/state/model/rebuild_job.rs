//! Job records: the progress of rebuilds, drains and rebalances.

use std::fmt;

use pflex_proto::ids::{LogTime, PoolId, Revision};

/// Id of a rebuild, drain or rebalance job. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct JobId(pub u64);

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a job is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum JobKind {
    /// Resyncs missing replicas.
    Rebuild,
    /// Moves replicas off draining devices.
    Drain,
    /// Moves replicas to devices that hold less than their share.
    Rebalance,
}

impl JobKind {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::Rebuild, Self::Drain, Self::Rebalance];
}

impl fmt::Display for JobKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rebuild => "rebuild",
            Self::Drain => "drain",
            Self::Rebalance => "rebalance",
        })
    }
}

/// The state of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JobState {
    /// No replica is being resynced or moved, for example because its device is down or its placement group (PG) has no
    /// primary.
    Waiting,
    /// At least one replica is being resynced, or is about to be.
    Running,
    /// Every PG of the pool is fully redundant, or all planned moves are complete.
    Done,
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Done => "done",
        })
    }
}

/// When something happened, and by which command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Moment {
    /// The command's revision.
    pub revision: Revision,
    /// The command's log time.
    pub at: LogTime,
    /// The proposer's wall clock time, for display.
    pub wall_ms: u64,
}

/// A rebuild, drain or rebalance of one pool. `apply` opens, updates and finishes jobs from the state of the PGs; only
/// a rebalance also gets its number of pending moves from the planner. A pool has at most one unfinished job of each
/// kind, and that job is the newest of its kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// The job's pool.
    pub pool: PoolId,
    /// The job's id.
    pub id: JobId,
    /// The job's kind.
    pub kind: JobKind,
    /// The current state.
    pub state: JobState,
    /// Number of PGs that lack a replica or have one that must move.
    pub pgs_left: u32,
    /// For a rebalance: number of PGs whose replica moves have not started.
    pub planned: u32,
    /// Number of PGs completed since the job was opened. Never decreases.
    pub pgs_done: u64,
    /// When the job was opened.
    pub opened: Moment,
    /// When the job finished; `None` until then.
    pub finished: Option<Moment>,
    /// When the current `state` began.
    pub since: LogTime,
    /// The value of `pgs_done` when the job's current state began, from which its pace is computed.
    pub done_before: u64,
    /// Human-readable reason for the job.
    pub why: String,
}

impl Job {
    /// Returns whether the job is done and so will not change again.
    pub const fn is_finished(&self) -> bool {
        matches!(self.state, JobState::Done)
    }

    /// Returns the job's duration so far, or its total duration, in log time.
    pub fn duration_ms(&self, now: LogTime) -> u64 {
        self.finished.map_or(now, |finished| finished.at).get().saturating_sub(self.opened.at.get())
    }

    /// Estimates the job's remaining time from the PGs completed in its current state. Returns `None` if none was, or
    /// the job is not running.
    pub fn eta_ms(&self, now: LogTime) -> Option<u64> {
        let done = self.pgs_done.checked_sub(self.done_before).filter(|done| *done > 0)?;
        let took = now.get().saturating_sub(self.since.get());
        (self.state == JobState::Running).then(|| took.saturating_mul(u64::from(self.pgs_left)) / done)
    }
}
