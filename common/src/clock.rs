//! Time values that are passed as arguments: monotonic time that includes suspend, and extrapolated log time (S20).

use std::{
    fmt::Write as _,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use pflex_proto::ids::LogTime;

/// Time since boot, suspend included (CLOCK_BOOTTIME), so that a machine that slept does not think a lease still holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct MonotonicTime(Duration);

impl MonotonicTime {
    /// Now.
    pub fn now() -> Self {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let seconds = u64::try_from(time.tv_sec).expect("time since boot is not negative");
        let nanoseconds = u32::try_from(time.tv_nsec).expect("a second has 10^9 ns");
        Self(Duration::new(seconds, nanoseconds))
    }

    /// A made-up time, for tests and simulation.
    pub const fn from_start(since: Duration) -> Self {
        Self(since)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Since boot.
    pub const fn since_boot(self) -> Duration {
        self.0
    }
}

/// The MDM leader issues log-time stamps only while a quorum has acknowledged a message sent within this period. A
/// deposed leader that is unaware of it therefore stops at most this long after its successor's first command: a
/// majority accepted that command, and those members reject the old leader.
///
/// Followers start an election after 0.8 to 1 s of silence, and the new leader gives servers 3 s to reconnect. A
/// shorter period would drive servers away from a merely slow leader; a longer one would use up more of the 3 s.
pub const LEADS_UNANSWERED: Duration = Duration::from_secs(1);

/// Milliseconds since 1970 in UTC as RFC 3339.
pub fn rfc3339(ms: u64) -> String {
    let (days, in_day) = (ms / 86_400_000, ms % 86_400_000);
    let (year, month, day) = civil(days);
    let mut text = String::new();
    let (hour, minute, second) = (in_day / 3_600_000, in_day / 60_000 % 60, in_day / 1_000 % 60);
    write!(text, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", in_day % 1_000)
        .expect("writing to a string does not fail");
    text
}

/// Year, month and day of a day counted from 1970-01-01, by the proleptic Gregorian calendar: years begin in March, so
/// that the leap day is the last of a year, and 400 years always have 146,097 days.
fn civil(days: u64) -> (u64, u64, u64) {
    let shifted = days + 719_468; // days from 0000-03-01
    let (era, day_of_era) = (shifted / 146_097, shifted % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    (year_of_era + era * 400 + u64::from(month <= 2), month, day)
}

/// What the wall clock shows, in milliseconds since 1970. For people, and for the expiry of credentials; never for data.
pub fn wall_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Tracks and extrapolates the newest leader's log time (S20). Never runs backwards. Before the first stamp the time is
/// unknown and no IO is admitted.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogTimeFollower {
    newest: Option<Stamp>,
}

#[derive(Clone, Copy, Debug)]
struct Stamp {
    term: u64,
    log_time: LogTime,
    at: MonotonicTime,
}

impl LogTimeFollower {
    /// Records a leader's stamp received at `now`. A stamp from an older term is ignored; one behind the extrapolated
    /// time is raised to that time.
    pub fn observe(&mut self, term: u64, log_time: LogTime, now: MonotonicTime) {
        if self.newest.is_some_and(|stamp| term < stamp.term) {
            return;
        }
        let reached = self.now(now).unwrap_or_default();
        self.newest = Some(Stamp { term, log_time: log_time.max(reached), at: now });
    }

    /// Returns the newest stamp (at least the time extrapolated on its arrival) and when it arrived.
    pub fn newest(&self) -> Option<(LogTime, MonotonicTime)> {
        self.newest.map(|stamp| (stamp.log_time, stamp.at))
    }

    /// Log time at `now`; none without a stamp since this process started.
    pub fn now(&self, now: MonotonicTime) -> Option<LogTime> {
        let stamp = self.newest?;
        let elapsed_ms = u64::try_from(now.since(stamp.at).as_millis()).unwrap_or(u64::MAX);
        Some(LogTime(stamp.log_time.0.saturating_add(elapsed_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::from_start(Duration::from_millis(ms))
    }

    #[test]
    fn log_time_is_unknown_before_the_first_stamp_then_extrapolated() {
        let mut follower = LogTimeFollower::default();
        assert_eq!(follower.now(at(5)), None);
        follower.observe(1, LogTime(1_000), at(10));
        assert_eq!(follower.now(at(260)), Some(LogTime(1_250)));
        assert_eq!(follower.newest(), Some((LogTime(1_000), at(10))));
    }

    #[test]
    fn log_time_never_runs_back_and_old_terms_are_ignored() {
        let mut follower = LogTimeFollower::default();
        follower.observe(2, LogTime(1_000), at(0));
        follower.observe(1, LogTime(9_000), at(1));
        assert_eq!(follower.now(at(100)), Some(LogTime(1_100)));
        follower.observe(3, LogTime(500), at(100));
        assert_eq!(follower.now(at(100)), Some(LogTime(1_100)), "a slower leader does not turn time back");
        follower.observe(3, LogTime(5_000), at(200));
        assert_eq!(follower.now(at(200)), Some(LogTime(5_000)));
    }

    #[test]
    fn the_clock_runs() {
        let start = MonotonicTime::now();
        assert!(MonotonicTime::now() >= start);
    }
}
