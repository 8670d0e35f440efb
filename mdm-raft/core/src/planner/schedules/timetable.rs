//! When the ticks of a schedule are, and which retention level a tick has.
//!
//! Times are *schedule time*: milliseconds since the wall-clock moment at which log time was zero. It equals log time
//! until the whole cluster is switched off. Log time stands still during such an outage, and schedule time does not.

use jiff::{Timestamp, tz::TimeZone};
use pflex_proto::ids::LogTime;

use crate::state::model::{Calendar, Policy};

pub(super) const MINUTE_MS: u64 = 60_000;
/// Intervals stay on log time until the wall clock is further ahead, so a clock correction or a quick restart moves no
/// tick.
const TOLERANCE_MS: u64 = 30_000;
/// The length of a day in minutes.
const DAY: i64 = 24 * 60;
/// Monday 1970-01-05 in minutes since 1970, from which snapshot calendars count local minutes.
const FIRST_MONDAY: i64 = 4 * DAY;
/// More minutes than any change of daylight saving time shifts the clock.
const MAX_SHIFT: i64 = 180;

/// The leader's cluster clock and wall clock, from which snapshot schedules compute their due times.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// Log time, the cluster clock that advances with the Raft log and stops during an outage.
    pub log: LogTime,
    /// The leader's wall-clock time, in milliseconds since 1970.
    pub wall_ms: u64,
}

/// One tick: a moment at which a schedule's snapshots are due.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Slot {
    /// When the snapshots are due, in schedule time (log time plus the length of cluster outages).
    pub(super) at_ms: u64,
    /// Numbers the schedule's due times consecutively. A retention level, such as daily, begins at multiples of its
    /// period.
    pub(super) index: i64,
}

/// The times (ticks) at which one schedule's snapshots are due.
#[derive(Debug)]
pub(super) struct Timetable {
    every_minutes: u32,
    origin_ms: u64,
    local: Option<(Calendar, TimeZone)>,
}

impl Timetable {
    /// `origin_ms` is the wall clock at schedule time zero.
    ///
    /// # Errors
    /// If this host does not know the time zone.
    pub(super) fn new(policy: &Policy, origin_ms: u64) -> Result<Self, String> {
        let with_zone = |calendar: &Calendar| time_zone(&calendar.time_zone).map(|zone| (calendar.clone(), zone));
        let local = policy.calendar.as_ref().map(with_zone).transpose()?;
        Ok(Self { every_minutes: policy.every_minutes, origin_ms, local })
    }

    /// The current schedule time: the Raft log's clock plus the length of cluster outages, during which that clock
    /// stops.
    pub(super) fn now(&self, clocks: Clocks) -> u64 {
        let by_wall = clocks.wall_ms.saturating_sub(self.origin_ms);
        if self.local.is_some() || by_wall > clocks.log.get() + TOLERANCE_MS { by_wall } else { clocks.log.get() }
    }

    /// The snapshot schedule's latest due time at or before `time_ms`.
    pub(super) fn latest(&self, time_ms: u64) -> Slot {
        let Some(ticks) = self.local_ticks(time_ms, -1) else {
            let index = time_ms / self.period_ms();
            return Slot { at_ms: index * self.period_ms(), index: index.cast_signed() };
        };
        let (at_ms, index) = ticks.filter(|(at_ms, _)| *at_ms <= time_ms.cast_signed()).max().unwrap_or_default();
        Slot { at_ms: at_ms.try_into().unwrap_or(0), index }
    }

    /// The snapshot schedule's first due time after `time_ms`.
    pub(super) fn next(&self, time_ms: u64) -> u64 {
        let Some(ticks) = self.local_ticks(time_ms, 1) else {
            return (time_ms / self.period_ms() + 1) * self.period_ms();
        };
        let later = ticks.filter_map(|(at_ms, _)| u64::try_from(at_ms).ok().filter(|at_ms| *at_ms > time_ms));
        later.min().unwrap_or(time_ms)
    }

    fn period_ms(&self) -> u64 {
        u64::from(self.every_minutes) * MINUTE_MS
    }

    /// Time and index of the schedule's due times (ticks) around `time_ms`, far enough in `direction` to include the
    /// nearest one on that side.
    fn local_ticks(&self, time_ms: u64, direction: i64) -> Option<impl Iterator<Item = (i64, i64)>> {
        let (calendar, zone) = self.local.as_ref()?;
        let every = i64::from(self.every_minutes);
        let origin_ms = self.origin_ms.cast_signed();
        let now = Timestamp::from_millisecond(origin_ms.saturating_add_unsigned(time_ms)).unwrap_or_default();
        let local_now = (now.as_second() + i64::from(zone.to_offset(now).seconds())) / 60 - FIRST_MONDAY;
        let weekday = if every > DAY { calendar.weekdays.trailing_zeros() } else { 0 };
        let first = i64::from(calendar.at_minute) + i64::from(weekday) * DAY;
        let start = (local_now - direction * MAX_SHIFT - first).div_euclid(every);
        let ticks = (0..).map(move |step| start + direction * step).filter_map(move |count| {
            let minute = first + count * every;
            Some((minute, if every > DAY { count } else { index_on_weekdays(calendar, every, minute)? }))
        });
        let enough = usize::try_from(2 * MAX_SHIFT / every + 3).unwrap_or(0);
        Some(ticks.take(enough).flat_map(move |(minute, index)| {
            instants(zone, minute, every).map(move |wall_ms| (wall_ms - origin_ms, index))
        }))
    }
}

/// The zone of this IANA name, from the host's database or else from the one in the binary.
///
/// # Errors
/// If neither has it.
pub fn time_zone(name: &str) -> Result<TimeZone, String> {
    let zone = TimeZone::get(name).or_else(|_| jiff::tz::TimeZoneDatabase::bundled().get(name));
    zone.ok()
        .filter(|zone| !zone.is_unknown())
        .ok_or_else(|| format!("time zone {name:.64?} is unknown; give an IANA name like Europe/Berlin or UTC"))
}

/// The level of a snapshot taken at tick `to` when the previous one was taken at tick `from`: the highest level whose
/// period has begun in between. A snapshot that makes up for a missed daily one is therefore a daily one.
pub(super) fn level(keep: &[u32], from: i64, to: i64) -> usize {
    let periods = keep.iter().take(keep.len().saturating_sub(1)).scan(1_i64, |period, keep| {
        *period = period.saturating_mul(i64::from(*keep).max(1));
        Some(*period)
    });
    periods.take_while(|period| to.div_euclid(*period) > from.div_euclid(*period)).count()
}

/// The index of a schedule's due time, counting only those on the calendar's weekdays; `None` if the local `minute` is
/// on another day.
fn index_on_weekdays(calendar: &Calendar, every: i64, minute: i64) -> Option<i64> {
    let day = minute.div_euclid(DAY);
    let today = 1_u8 << day.rem_euclid(7);
    let days_before = day.div_euclid(7) * i64::from(calendar.weekdays.count_ones())
        + i64::from((calendar.weekdays & (today - 1)).count_ones());
    let in_day = (minute.rem_euclid(DAY) - i64::from(calendar.at_minute)).div_euclid(every);
    (calendar.weekdays & today != 0).then_some(days_before * (DAY / every) + in_day)
}

/// The wall-clock times of a local minute. A skipped one is shifted by the length of the gap. A repeated one counts
/// twice only for intervals of up to an hour, which would otherwise pause.
fn instants(zone: &TimeZone, minute: i64, every: i64) -> impl Iterator<Item = i64> + use<> {
    let local = Timestamp::from_second((minute + FIRST_MONDAY) * 60).ok().map(|time| TimeZone::UTC.to_datetime(time));
    let first = local.and_then(|local| zone.to_ambiguous_timestamp(local).compatible().ok());
    let second = local.filter(|_| every <= 60).and_then(|local| zone.to_ambiguous_timestamp(local).later().ok());
    first.into_iter().chain(second).map(Timestamp::as_millisecond)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timetable(every_minutes: u32, at: &str, on: &str, zone: &str) -> Timetable {
        let calendar = Some(Calendar::parse(at, on, zone).unwrap());
        let policy = Policy { every_minutes, keep: vec![1], calendar, ..Policy::default() };
        Timetable::new(&policy, 0).unwrap()
    }

    /// The schedule's next due times (ticks) after a time in UTC. Each is also the latest one until the next is due.
    fn ticks(timetable: &Timetable, after: &str, count: usize) -> Vec<Slot> {
        let mut time_ms = format!("{after}Z").parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned();
        let next = |_| {
            time_ms = timetable.next(time_ms);
            let slot = timetable.latest(timetable.next(time_ms) - 1);
            assert_eq!((slot.at_ms, timetable.latest(time_ms)), (time_ms, slot));
            slot
        };
        (0..count).map(next).collect()
    }

    /// The schedule's next due times, as `MM-DDTHH:MM` in UTC.
    fn times(timetable: &Timetable, after: &str, count: usize) -> String {
        let text = |slot: Slot| pflex_base::clock::rfc3339(slot.at_ms)[5..16].to_owned();
        ticks(timetable, after, count).into_iter().map(text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_daily_time_that_is_skipped_or_repeated_runs_once() {
        let berlin = timetable(1_440, "02:30", "", "Europe/Berlin");
        assert_eq!(times(&berlin, "2024-03-30T00:00", 3), "03-30T01:30 03-31T01:30 04-01T00:30");
        assert_eq!(times(&berlin, "2024-10-26T00:00", 3), "10-26T00:30 10-27T00:30 10-28T01:30");
        let half_hour_shift = timetable(1_440, "02:15", "", "Australia/Lord_Howe");
        assert_eq!(times(&half_hour_shift, "2024-10-04T00:00", 3), "10-04T15:45 10-05T15:45 10-06T15:15");
    }

    #[test]
    fn short_intervals_go_on_evenly_through_both_changes() {
        let timetable = timetable(15, "02:05", "", "America/New_York");
        for day in ["2024-03-10T00:00", "2024-11-03T00:00"] {
            let ticks = ticks(&timetable, day, 96);
            assert!(ticks.windows(2).all(|pair| pair[1].at_ms - pair[0].at_ms == 15 * MINUTE_MS), "{day}");
        }
    }

    #[test]
    fn the_daily_level_of_an_hourly_schedule_stays_at_its_local_time() {
        let timetable = timetable(60, "02:00", "", "Europe/Berlin");
        for (after, expected) in [
            ("2024-03-29T12:00", ["03-30T01", "03-31T01", "04-01T00"]),
            ("2024-10-25T12:00", ["10-26T00", "10-27T00", "10-28T01"]),
        ] {
            let ticks = ticks(&timetable, after, 72);
            let daily = ticks.windows(2).filter(|pair| level(&[24, 7], pair[0].index, pair[1].index) == 1);
            let daily: Vec<_> = daily.map(|pair| pflex_base::clock::rfc3339(pair[1].at_ms)[5..13].to_owned()).collect();
            assert_eq!(daily, expected);
        }
    }

    #[test]
    fn weekdays_are_those_of_the_zone_and_only_their_ticks_count() {
        let weekend = timetable(1_440, "01:00", "sat,sun", "Asia/Tokyo");
        assert_eq!(times(&weekend, "2024-06-03T00:00", 3), "06-07T16:00 06-08T16:00 06-14T16:00");
        let ticks = ticks(&weekend, "2024-06-03T00:00", 5);
        assert!(ticks.windows(2).all(|pair| pair[1].index == pair[0].index + 1), "{ticks:?}");
        let weekly = timetable(7 * 1_440, "09:00", "sun", "Europe/London");
        assert_eq!(times(&weekly, "2024-03-20T00:00", 2), "03-24T09:00 03-31T08:00");
        assert_eq!(times(&timetable(1, "", "mon", ""), "2024-06-03T23:58", 2), "06-03T23:59 06-10T00:00");
    }

    #[test]
    fn a_snapshot_has_the_highest_level_that_was_missed() {
        let levels = [(0, 1), (23, 24), (22, 30), (24, 47), (100, 200), (5, 5)].map(|(a, b)| level(&[24, 7, 4], a, b));
        assert_eq!(levels, [0, 1, 1, 0, 2, 0]);
    }

    #[test]
    fn an_unknown_zone_is_named() {
        for name in ["Mars/Olympus", "Etc/Unknown", "+02:00"] {
            assert!(time_zone(name).unwrap_err().contains(name));
        }
    }
}
