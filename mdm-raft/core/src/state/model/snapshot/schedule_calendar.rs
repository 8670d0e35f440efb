//! The time of day, weekdays and time zone of a snapshot schedule.
//!
//! The state holds only the zone's name. The leader looks it up (`planner::schedules`), so applying a
//! command never depends on a host's time zone database.

/// Number of minutes in a day.
const DAY: u32 = 24 * 60;
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const EVERY_DAY: u8 = 0x7f;
/// Maximum length of a time zone's name. IANA names are at most about half as long.
const MAX_ZONE_BYTES: usize = 64;

/// Aligns the runs of a snapshot schedule with local time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Calendar {
    /// The time of day of a scheduled snapshot, in minutes after local midnight.
    pub at_minute: u32,
    /// The weekdays on which the schedule runs, as a bit mask. Bit 0 is Monday. At least one is set.
    pub weekdays: u8,
    /// The snapshot schedule's time zone, as an IANA name.
    pub time_zone: String,
}

impl Calendar {
    /// Reads `02:30`, `mon-fri,sun` and `Europe/Berlin`. Empty texts mean midnight, every day and UTC.
    ///
    /// # Errors
    /// A sentence that names the wrong part and its right form.
    pub fn parse(at: &str, on: &str, time_zone: &str) -> Result<Self, String> {
        let at_minute = if at.is_empty() { Some(0) } else { minute_of_day(at) }
            .ok_or_else(|| format!("{at:.20?} is not a time of day; give 00:00 to 23:59"))?;
        let weekdays = if on.is_empty() { Some(EVERY_DAY) } else { weekdays(on) }
            .ok_or_else(|| format!("{on:.80?} are not weekdays; give for example sun, mon,thu or mon-fri"))?;
        if time_zone.len() > MAX_ZONE_BYTES {
            return Err(format!("the name of a time zone has at most {MAX_ZONE_BYTES} bytes"));
        }
        let time_zone = if time_zone.is_empty() { "UTC" } else { time_zone }.to_owned();
        Ok(Self { at_minute, weekdays, time_zone })
    }

    /// Refuses a snapshot interval whose runs would drift through the day or the week.
    ///
    /// # Errors
    /// A sentence that names the intervals that fit.
    pub fn check_interval(&self, every_minutes: u32) -> Result<(), String> {
        if !DAY.is_multiple_of(every_minutes) && !every_minutes.is_multiple_of(DAY) {
            return Err(format!(
                "an interval of {every_minutes} minutes cannot be aligned to a time of day; give whole days, \
                     or an interval that divides a day, like 15m or 6h"
            ));
        }
        let is_weekly = every_minutes.is_multiple_of(7 * DAY) && self.weekdays.count_ones() == 1;
        if every_minutes > DAY && self.has_weekdays() && !is_weekly {
            return Err("weekdays need an interval of at most one day, or whole weeks and a single weekday".to_owned());
        }
        Ok(())
    }

    /// Whether the snapshot schedule skips some days of the week.
    pub const fn has_weekdays(&self) -> bool {
        self.weekdays != EVERY_DAY
    }

    /// Returns the time of day of the snapshot schedule as `HH:MM`.
    pub fn at(&self) -> String {
        format!("{:02}:{:02}", self.at_minute / 60, self.at_minute % 60)
    }

    /// Returns the weekdays on which the snapshot schedule runs, as `mon,thu`; empty for every day.
    pub fn on(&self) -> String {
        let chosen = (0..7).filter(|day| self.has_weekdays() && self.weekdays & (1 << day) != 0);
        chosen.map(|day| &WEEKDAYS[day][..3]).collect::<Vec<_>>().join(",")
    }
}

fn minute_of_day(text: &str) -> Option<u32> {
    let (hour, minute) = text.split_once(':').filter(|(_, minute)| minute.len() == 2)?;
    let hour: u32 = hour.parse().ok()?;
    let minute: u32 = minute.parse().ok()?;
    (hour < 24 && minute < 60).then(|| hour * 60 + minute)
}

fn weekdays(text: &str) -> Option<u8> {
    let day = |word: &str| {
        let word = word.trim().to_ascii_lowercase();
        WEEKDAYS.iter().position(|name| word.len() >= 3 && name.starts_with(&word))
    };
    text.split(',').try_fold(0, |mask, range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first = day(first)?;
        let last = day(last)?;
        // A range of weekdays may wrap around the weekend, like fri-mon.
        Some((0..=(last + 7 - first) % 7).fold(mask, |mask, step| mask | (1 << ((first + step) % 7))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_weekdays_are_parsed() {
        let read = |at, on| Calendar::parse(at, on, "").map(|it| (it.at(), it.on(), it.time_zone));
        let expected = |at: &str, on: &str| Ok((at.to_owned(), on.to_owned(), "UTC".to_owned()));
        assert_eq!(read("", ""), expected("00:00", ""));
        assert_eq!(read("2:30", "Sunday"), expected("02:30", "sun"));
        assert_eq!(read("23:59", "fri-mon, wed"), expected("23:59", "mon,wed,fri,sat,sun"));
        assert_eq!(read("12:00", "mon-sun"), expected("12:00", ""));
        for (at, on) in [("24:00", ""), ("2:60", ""), ("2:3", ""), ("2", ""), ("", "t"), ("", "mon,"), ("", "1")] {
            assert!(read(at, on).is_err(), "{at:?} {on:?}");
        }
    }

    #[test]
    fn an_interval_must_fit_the_day_and_the_weekdays() {
        let fits = |on, every| Calendar::parse("", on, "").unwrap().check_interval(every).is_ok();
        assert!(fits("", 15) && fits("", 3 * DAY) && fits("mon-fri", 60) && fits("sun", 14 * DAY));
        assert!(!fits("", 7) && !fits("", DAY + 60) && !fits("sun", 2 * DAY) && !fits("sat,sun", 7 * DAY));
    }
}
