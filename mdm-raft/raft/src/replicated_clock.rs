//! Log time: a millisecond clock that advances with the log and continues across leaders (safety rules S17, S20).
//!
//! The leader stamps each command with the last entry's time plus the monotonic time elapsed since. The wall clock
//! never affects it. Followers track the stamps, so that a new leader continues where the old one was. After an outage
//! of the whole Raft group the clock resumes from the last entry and then catches up with the SDSs, whose clocks kept
//! running. Otherwise new tokens would already be expired at the SDSs.

use std::time::Duration;

use pflex_common::clock::MonotonicTime;
use pflex_proto::ids::LogTime;

/// The furthest that an SDS may advance log time (the Raft log's clock), which is the longest plausible outage of all
/// MDMs. A larger jump indicates a corrupt value, and could not be undone because log time never goes back.
const MAX_OUTAGE: Duration = Duration::from_hours(30 * 24);

/// Extrapolates log time (the cluster clock in the Raft log) from a known value with the monotonic clock. Like
/// that of the SDSs, it counts a suspend.
#[derive(Clone, Copy, Debug)]
pub struct LogClock {
    base: LogTime,
    at: MonotonicTime,
    /// The highest log time reported by an SDS. No Raft log entry sets the clock back below it.
    floor: LogTime,
}

/// An SDS reported a log time (the cluster clock) that is implausibly far ahead of this MDM's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a server's cluster clock (log time) {reported} is more than {} days ahead of this MDM's {ours}",
    MAX_OUTAGE.as_secs() / 86_400
)]
pub struct TooFarAhead {
    /// The implausibly high log time (cluster clock value) that an SDS reported.
    pub reported: LogTime,
    /// This MDM's log time (cluster clock value), which the server's report is too far ahead of.
    pub ours: LogTime,
}

impl LogClock {
    /// Creates a cluster clock that reads `base`, the time of the last applied Raft log entry, at `now`.
    pub const fn new(base: LogTime, now: MonotonicTime) -> Self {
        Self { base, at: now, floor: LogTime(0) }
    }

    /// Returns the log time (the cluster clock in the Raft log) at the monotonic instant `now`.
    pub fn now(&self, now: MonotonicTime) -> LogTime {
        let elapsed_ms = now.since(self.at).as_millis();
        LogTime(self.base.get().saturating_add(u64::try_from(elapsed_ms).unwrap_or(u64::MAX)))
    }

    /// Sets the clock to the stamp of another leader's entry, even backwards. Otherwise a follower with a fast
    /// oscillator would accumulate drift for days, and log time would jump when it became leader. The clock never drops
    /// below what SDSs have reported, because a new leader may apply older entries after its first SDS heartbeats.
    pub fn set_as_follower(&mut self, entry: LogTime, now: MonotonicTime) {
        self.base = entry.max(self.floor);
        self.at = now;
    }

    /// Advances the clock to the stamp of this leader's own entry, but never sets it back. Setting it back would lose
    /// the time between stamping and applying, once per entry.
    pub fn advance_as_leader(&mut self, entry: LogTime, now: MonotonicTime) {
        if entry > self.now(now) {
            self.set_as_follower(entry, now);
        }
    }

    /// Advances the clock to at least `reported`, the log time reported by an SDS.
    ///
    /// An SDS extrapolates from a stamp's arrival, so it normally lags the leader, and this only tracks the fastest
    /// oscillator.
    ///
    /// # Errors
    /// When `reported` is further ahead than an outage can explain. The clock is unchanged.
    pub fn catch_up(&mut self, reported: LogTime, now: MonotonicTime) -> Result<(), TooFarAhead> {
        let ours = self.now(now);
        let most = u64::try_from(MAX_OUTAGE.as_millis()).unwrap_or(u64::MAX);
        if reported.get().saturating_sub(ours.get()) > most {
            return Err(TooFarAhead { reported, ours });
        }
        self.floor = self.floor.max(reported);
        self.advance_as_leader(reported, now);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::from_start(Duration::from_millis(ms))
    }

    #[test]
    fn a_follower_follows_and_a_leader_never_goes_back() {
        let mut clock = LogClock::new(LogTime(1_000), at(0));
        assert_eq!(clock.now(at(50)), LogTime(1_050));

        clock.set_as_follower(LogTime(1_020), at(50));
        assert_eq!(clock.now(at(60)), LogTime(1_030));

        clock.advance_as_leader(LogTime(1_030), at(100));
        assert_eq!(clock.now(at(100)), LogTime(1_070));

        clock.advance_as_leader(LogTime(5_000), at(100));
        assert_eq!(clock.now(at(101)), LogTime(5_001));
    }

    #[test]
    fn after_an_outage_the_clock_catches_up_with_the_sdss_and_stays_there() {
        // The last entry was at 1,000. The Raft group was down for 700 s, during which the SDSs' clocks kept running.
        let mut clock = LogClock::new(LogTime(1_000), at(0));
        clock.catch_up(LogTime(701_000), at(10)).unwrap();
        assert_eq!(clock.now(at(20)), LogTime(701_010));
        clock.catch_up(LogTime(700_000), at(20)).unwrap();
        assert_eq!(clock.now(at(20)), LogTime(701_010), "a slower SDS does not turn time back");
        clock.set_as_follower(LogTime(1_000), at(30));
        assert_eq!(clock.now(at(30)), LogTime(701_000), "nor does an entry of before the outage");
        clock.set_as_follower(LogTime(800_000), at(30));
        assert_eq!(clock.now(at(30)), LogTime(800_000));
    }

    #[test]
    fn an_implausible_log_time_is_rejected() {
        let now = at(0);
        let mut clock = LogClock::new(LogTime(1_000), now);
        let ours = LogTime(1_000);
        let month = u64::try_from(MAX_OUTAGE.as_millis()).unwrap();
        for reported in [LogTime(u64::MAX), LogTime(ours.get() + month + 1)] {
            assert_eq!(clock.catch_up(reported, now), Err(TooFarAhead { reported, ours }));
        }
        assert_eq!(clock.now(now), ours);
        clock.catch_up(LogTime(ours.get() + month), now).unwrap();
    }

    #[test]
    fn an_earlier_instant_is_not_negative_time() {
        let now = at(0);
        let clock = LogClock::new(LogTime(7), at(1_000));
        assert_eq!(clock.now(now), LogTime(7));
    }
}
