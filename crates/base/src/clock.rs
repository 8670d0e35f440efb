//! Time values that are passed as arguments: monotonic time that includes suspend, and log time, the cluster-wide clock
//! that the MDM leader advances and by which IO tokens expire (safety rule S20).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pflex_proto::ids::LogTime;
use time::OffsetDateTime;

/// Time since boot, suspend included (CLOCK_BOOTTIME), so that a machine that slept does not think a lease still holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct MonotonicTime(Duration);

impl MonotonicTime {
    /// Returns the current time of the monotonic clock.
    #[inline]
    pub fn now() -> Self {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let seconds = u64::try_from(time.tv_sec).expect("time since boot is not negative");
        let nanoseconds = u32::try_from(time.tv_nsec).expect("a second has 10^9 ns");
        Self(Duration::new(seconds, nanoseconds))
    }

    /// Creates an arbitrary monotonic time, for tests and simulation.
    pub const fn from_start(since: Duration) -> Self {
        Self(since)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns this monotonic time as a duration since the host booted.
    pub const fn since_boot(self) -> Duration {
        self.0
    }
}

/// The MDM leader issues log-time stamps only while a quorum has acknowledged a message sent within this period. A
/// deposed leader that is unaware of it therefore stops at most this long after its successor's first command: a
/// majority accepted that command, and those members reject the old leader.
///
/// A successor may be elected at once (safety rule S27), and gives servers 3 s to reconnect. A shorter period would
/// drive servers away from a merely slow leader; a longer one would use up more of the 3 s.
pub const MAX_QUORUM_ACK_AGE: Duration = Duration::from_secs(1);

/// Milliseconds since 1970 in UTC as RFC 3339.
pub fn rfc3339(ms: u64) -> String {
    // The `time` crate ends with the year 9999, but `ms` may be any value. The calendar repeats every 400 years.
    const CYCLE_MS: u64 = 146_097 * 86_400_000;
    let at = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(ms % CYCLE_MS);
    let year = u64::from(at.year().unsigned_abs()) + ms / CYCLE_MS * 400;
    let month = u8::from(at.month());
    let day = at.day();
    let (hour, minute, second, millisecond) = at.to_hms_milli();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millisecond:03}Z")
}

/// Returns wall-clock milliseconds since 1970. For display and credential expiry; never for ordering data.
pub fn wall_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Tracks the cluster's clock (log time) from the newest MDM leader's timestamps, and extrapolates between them (safety
/// rule S20). Never runs backwards. Before the first timestamp the time is unknown and no IO is admitted.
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
    /// Records an MDM leader's timestamp received at `now`. One from an older Raft term is ignored; one behind the
    /// extrapolated time is raised to that time.
    pub fn observe(&mut self, term: u64, log_time: LogTime, now: MonotonicTime) {
        if self.newest.is_some_and(|stamp| term < stamp.term) {
            return;
        }
        let reached = self.now(now).unwrap_or_default();
        self.newest = Some(Stamp { term, log_time: log_time.max(reached), at: now });
    }

    /// Returns the MDM leader's newest timestamp (at least the time extrapolated on its arrival) and when it arrived.
    pub fn newest(&self) -> Option<(LogTime, MonotonicTime)> {
        self.newest.map(|stamp| (stamp.log_time, stamp.at))
    }

    /// Returns the cluster's clock (log time) at `now`; `None` until the first timestamp from an MDM leader has
    /// arrived.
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
    fn times_after_the_year_9999_are_formatted() {
        assert_eq!(rfc3339(253_402_300_799_999), "9999-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(253_402_300_800_000), "10000-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(u64::MAX), "584556019-04-03T14:25:51.615Z");
    }

    #[test]
    fn the_clock_runs() {
        let start = MonotonicTime::now();
        assert!(MonotonicTime::now() >= start);
    }
}
