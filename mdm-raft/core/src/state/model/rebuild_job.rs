//! Job records: the progress of rebuilds, drains and rebalances.

use std::fmt;

use pflex_proto::ids::{LogTime, PoolId, Revision};

/// Id of a rebuild, drain, rebalance or backup job. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct JobId(pub u64);

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

pflex_proto::spelled! {
    /// Whether a pool's background job is a rebuild, a drain or a rebalance.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum JobKind {
        /// A job that resyncs a pool's missing replicas.
        Rebuild = "rebuild",
        /// A job that moves replicas off draining devices.
        Drain = "drain",
        /// A job that moves replicas to devices that hold less than their share.
        Rebalance = "rebalance",
    }
}

pflex_proto::spelled! {
    /// The state of a rebuild, drain or rebalance job.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum JobState {
        /// No replica is being resynced or moved, for example because its device is down or its placement group (PG)
        /// has no primary.
        Waiting = "waiting",
        /// The job is running: at least one replica is being resynced, or is about to be.
        Running = "running",
        /// The job is done: every PG of the pool is fully redundant, or all planned replica moves are complete.
        Done = "done",
    }
}

/// When a change to the MDM state (such as the start of a drain) happened, and by which command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Moment {
    /// The revision (Raft log index) of the command that made the recorded change.
    pub revision: Revision,
    /// The log time of the command that made the recorded change.
    pub at: LogTime,
    /// When the recorded change was made, by the proposing MDM's wall clock, for display.
    pub wall_ms: u64,
}

/// A rebuild, drain or rebalance of one pool. `apply` opens, updates and finishes jobs from the state of the PGs; only
/// a rebalance also gets its number of pending moves from the planner. A pool has at most one unfinished job of each
/// kind, and that job is the newest of its kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// The pool that the job rebuilds, drains or rebalances.
    pub pool: PoolId,
    /// The id of the rebuild, drain or rebalance job.
    pub id: JobId,
    /// Whether the job is a rebuild, a drain or a rebalance.
    pub kind: JobKind,
    /// Whether the rebuild, drain or rebalance job is waiting, running or done.
    pub state: JobState,
    /// Number of PGs that the job has yet to complete: they lack a replica or have one that must move.
    pub pgs_left: u32,
    /// For a rebalance: number of PGs whose replica moves have not started.
    pub planned: u32,
    /// Number of PGs that the rebuild, drain or rebalance job has completed. Never decreases.
    pub pgs_done: u64,
    /// When the rebuild, drain or rebalance job was opened.
    pub opened: Moment,
    /// When the rebuild, drain or rebalance job finished; `None` until then.
    pub finished: Option<Moment>,
    /// When the rebuild, drain or rebalance job entered its current `state`.
    pub since: LogTime,
    /// The value of `pgs_done` when the job's current state began, from which its pace is computed.
    pub done_before: u64,
    /// Human-readable reason for the rebuild, drain or rebalance job.
    pub why: String,
}

impl Job {
    /// Returns whether the rebuild, drain or rebalance job is done and so will not change again.
    pub const fn is_finished(&self) -> bool {
        matches!(self.state, JobState::Done)
    }

    /// Returns how long the rebuild, drain or rebalance job has taken so far or in total, in log time.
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
