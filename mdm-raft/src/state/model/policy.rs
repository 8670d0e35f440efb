//! Schedules of snapshots: how often, and how many stay.

use std::fmt;

use super::Calendar;

/// A policy. It has its number from the same space as cuts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PolicyId(pub u64);

impl fmt::Display for PolicyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A minute of log time at which a policy was due. It rises whatever is changed in between, so no two ticks have one
/// name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Minute(pub u64);

impl Minute {
    /// That a moment is in.
    pub const fn of(now: pflex_proto::ids::LogTime) -> Self {
        Self(now.get() / 60_000)
    }
}

/// Takes snapshots of the volumes that follow it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    /// Its id.
    pub id: PolicyId,
    /// Unique. Its snapshots are called after it.
    pub name: String,
    /// From one tick to the next.
    pub every_minutes: u32,
    /// How many snapshots stay of each level. Every tick is of level 0, but for each so many-th, which is of the next
    /// one.
    pub keep: Vec<u32>,
    /// The tick that ran last. None runs twice, whoever leads.
    pub last: Minute,
    /// Aligns the ticks with local time.
    pub calendar: Option<Calendar>,
}

/// The tick that took a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tick {
    /// Of which policy.
    pub policy: PolicyId,
    /// When it was due.
    pub minute: Minute,
}

impl Policy {
    /// The newest tick that is due, if it did not run. Those before it are left out: a snapshot of now is not one of
    /// then.
    pub fn due(&self, now: Minute) -> Option<Minute> {
        let newest = Minute(now.0 - now.0 % u64::from(self.every_minutes));
        (newest > self.last).then_some(newest)
    }

    /// The level of a tick.
    pub fn level(&self, minute: Minute) -> usize {
        let (tick, mut period) = (minute.0 / u64::from(self.every_minutes), 1_u64);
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
    fn each_level_has_every_so_many_th_tick_of_the_one_below() {
        let policy = Policy {
            id: PolicyId(1),
            name: "h".into(),
            every_minutes: 60,
            keep: vec![24, 7, 4],
            last: Minute(0),
            calendar: None,
        };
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
            calendar: None,
        };
        assert_eq!(
            [30, 44, 45, 59, 200].map(|now| policy.due(Minute(now))),
            [None, None, Some(Minute(45)), Some(Minute(45)), Some(Minute(195))]
        );
    }
}
