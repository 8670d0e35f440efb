//! Snapshot schedules: their interval and retention.

use std::fmt;

use crate::state::model::{BarrierId, Calendar};

/// The id of a snapshot schedule, from the same id space as snapshot barriers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PolicyId(pub u64);

impl fmt::Display for PolicyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The minute of log time at which a scheduled run (tick) was due. It increases even if the schedule is edited, so
/// snapshot names never repeat.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Minute(pub u64);

impl Minute {
    /// Returns the minute of log time that contains `now`, the unit in which snapshots are scheduled.
    pub const fn containing(now: pflex_proto::ids::LogTime) -> Self {
        Self(now.get() / 60_000)
    }
}

/// A snapshot schedule, which periodically snapshots the volumes assigned to it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Policy {
    /// The snapshot schedule's id.
    pub id: PolicyId,
    /// The snapshot schedule's unique name, from which its snapshots' names are derived.
    pub name: String,
    /// The interval between the snapshot schedule's runs.
    pub every_minutes: u32,
    /// The number of snapshots kept per retention level. Runs are at level 0, except that every `keep[n]`-th run of
    /// level n belongs to level n + 1.
    pub keep: Vec<u32>,
    /// The minute of the schedule's last run. It is replicated, so that no run repeats after a leader change.
    pub last: Minute,
    /// Aligns the snapshot schedule's runs with local time.
    pub calendar: Option<Calendar>,
    /// The schedule neither takes nor deletes snapshots.
    pub paused: bool,
    /// Each new snapshot is protected for its [retention period](Self::retention_minutes).
    pub secure: bool,
    /// The earlier names that its snapshots still carry, oldest first.
    pub former_names: Vec<FormerName>,
    /// The project that owns the schedule and all its volumes; empty if none does.
    pub project: String,
}

/// A name that a schedule had before it was renamed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormerName {
    /// The name, which its snapshots from that time keep.
    pub name: String,
    /// The last snapshot barrier that began before the rename.
    pub last_barrier: BarrierId,
}

/// The scheduled run that took a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tick {
    /// The snapshot schedule whose run took the snapshot.
    pub policy: PolicyId,
    /// The minute of log time at which the snapshot schedule's run was due.
    pub minute: Minute,
}

impl Policy {
    /// Returns the name that the schedule had when this snapshot barrier began.
    pub fn name_at(&self, barrier: Option<BarrierId>) -> &str {
        let former = barrier.and_then(|barrier| self.former_names.iter().find(|it| barrier <= it.last_barrier));
        former.map_or(&self.name, |it| &it.name)
    }

    /// Returns how long the schedule keeps a snapshot of this retention level, at least, if no run is missed.
    pub fn retention_minutes(&self, level: usize) -> u64 {
        let counts = self.keep.iter().take(level + 1).map(|keep| u64::from(*keep));
        counts.fold(self.every_minutes.into(), u64::saturating_mul)
    }

    /// Returns the snapshot schedule's newest due run, unless it has already happened. Missed earlier runs are skipped,
    /// because a snapshot taken now cannot stand in for them.
    pub fn due(&self, now: Minute) -> Option<Minute> {
        let newest = Minute(now.0 - now.0 % u64::from(self.every_minutes));
        (newest > self.last).then_some(newest)
    }

    /// Returns the retention level (such as hourly or daily) of the snapshot scheduled at `minute`.
    pub fn level(&self, minute: Minute) -> usize {
        let tick = minute.0 / u64::from(self.every_minutes);
        let mut period = 1_u64;
        let periods = self.keep.iter().map(|keep| {
            period = period.saturating_mul((*keep).into());
            period
        });
        let longer = periods.take(self.keep.len() - 1).take_while(|period| tick.is_multiple_of(*period));
        longer.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_takes_every_nth_tick_of_the_level_below() {
        let policy =
            Policy { id: PolicyId(1), name: "h".into(), every_minutes: 60, keep: vec![24, 7, 4], ..Policy::default() };
        let level = |hour: u64| policy.level(Minute(hour * 60));
        assert_eq!([1, 23, 24, 25, 48, 167, 168, 336].map(level), [0, 0, 1, 0, 1, 0, 2, 2]);
        let plain = Policy { keep: vec![3], ..policy };
        assert_eq!([1, 3, 9].map(|hour: u64| plain.level(Minute(hour * 60))), [0; 3]);
    }

    #[test]
    fn after_an_outage_only_the_newest_tick_is_due() {
        let policy = Policy {
            id: PolicyId(1),
            name: "h".into(),
            every_minutes: 15,
            keep: vec![2],
            last: Minute(30),
            ..Policy::default()
        };
        assert_eq!(
            [30, 44, 45, 59, 200].map(|now| policy.due(Minute(now))),
            [None, None, Some(Minute(45)), Some(Minute(45)), Some(Minute(195))]
        );
    }
}
