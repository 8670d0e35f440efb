//! Component health and recent failure counts.

pub(super) mod metric_history;
pub(super) mod scrub;
pub(super) mod verification;

use pflex_base::display::format_ms;
use pflex_proto::ids::{LogTime, Revision, SdsId, VolumeId};

use super::Component;

/// Maximum number of failures remembered per component or device. The counters saturate here.
pub const MAX_FAILURES_KEPT: usize = 128;
/// The windows over which a component's or device's failures are counted: a minute, an hour, a day.
pub const FAILURE_WINDOWS_MS: [u64; 3] = [60_000, 3_600_000, 86_400_000];
/// Number of failures per hour that a server or device may have before its readmission is delayed.
const FAILURES_WITHOUT_DELAY: u32 = 3;
/// Readmission delay for the first failure beyond `FAILURES_WITHOUT_DELAY`. Each further failure doubles it.
const FIRST_DELAY_MS: u64 = 1_000;

pflex_proto::spelled! {
    /// A component's status according to its heartbeats. Only transitions are logged.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum Status {
        /// The component's heartbeats are arriving.
        Active = "ACTIVE",
        /// The component's heartbeat is overdue.
        Stale = "STALE",
        /// Heartbeats have timed out, or the component was declared down.
        Down = "DOWN",
    }
}

impl Status {
    /// Returns the component status as a word for sentences. `Display` gives the value of the API.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Stale => "stale",
            Self::Down => "down",
        }
    }
}

/// The last status transition of a component.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Health {
    /// The cluster component whose health this record describes.
    pub component: Component,
    /// The component's current status: active, stale or down.
    pub status: Status,
    /// Log time at which the component last became active, stale or down.
    pub since: LogTime,
    /// Human-readable reason why the component last became active, stale or down.
    pub why: String,
    /// Revision of the component's last status change; 0 in rows written before this field existed.
    pub revision: Revision,
    /// Recent times at which the component went stale or down.
    pub failures: FailureHistory,
    /// Wall clock skew relative to the leader, negative if behind; `None` if within tolerance.
    pub clock_ahead_ms: Option<i64>,
    /// For a client: the servers that it reports as unreachable.
    pub unreachable: Vec<UnreachableServer>,
}

/// A server that a client cannot reach.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnreachableServer {
    /// The server that the client reports it cannot reach.
    pub sds: SdsId,
    /// When the client's IO to this server began to stall.
    pub since: LogTime,
    /// The error with which the client's attempts to reach the server fail.
    pub why: String,
    /// Volumes with IO waiting for this server; empty once their primaries have moved elsewhere.
    pub volumes: Vec<VolumeId>,
}

impl Health {
    /// Returns the initial record, with status active, for a component without health history.
    pub fn active(component: Component, since: LogTime, revision: Revision) -> Self {
        let status = Status::Active;
        let why = String::new();
        let failures = FailureHistory::default();
        Self { component, status, since, why, revision, failures, clock_ahead_ms: None, unreachable: Vec::new() }
    }
}

/// Describes a clock skew relative to the leader. A negative `ahead_ms` means that the clock is behind.
pub fn describe_clock_skew(ahead_ms: i64) -> String {
    let ms = ahead_ms.unsigned_abs();
    let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let skew = format_ms(ms);
    // A console of release 0.4.0 recognizes this message by its first three words.
    format!(
        "its clock is {skew} {side} the leader's; IO is not affected, but its log timestamps are off; check NTP on \
         its host"
    )
}

/// Log times of recent failures, from which the flap counters and the readmission delay are derived (safety rule S23).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FailureHistory(Vec<LogTime>);

impl From<Vec<LogTime>> for FailureHistory {
    fn from(times: Vec<LogTime>) -> Self {
        Self(times)
    }
}

impl FailureHistory {
    /// Returns the times of the component's or device's recent failures, oldest first.
    pub fn times(&self) -> &[LogTime] {
        &self.0
    }

    /// Records a failure at `now`, and drops entries beyond the longest window or the size limit.
    pub fn record(&mut self, now: LogTime) {
        self.0.retain(|at| now.get().saturating_sub(at.get()) <= FAILURE_WINDOWS_MS[2]);
        self.0.push(now);
        let over = self.0.len().saturating_sub(MAX_FAILURES_KEPT);
        self.0.drain(..over);
    }

    /// Returns how often the component or device failed in the minute, hour and day before `now`.
    pub fn counts(&self, now: LogTime) -> [u32; 3] {
        FAILURE_WINDOWS_MS
            .map(|window| self.0.iter().filter(|at| now.get().saturating_sub(at.get()) <= window).count() as u32)
    }

    /// Returns the end of the delay before a flapping server or device is readmitted, or `None` if there is none. A few
    /// failures per hour are free; then the delay starts at one second and doubles up to `max_ms`. It depends only on
    /// recorded times, so all MDMs agree.
    pub fn readmission_time(&self, max_ms: u64) -> Option<LogTime> {
        let last = *self.0.last()?;
        let [_, within_an_hour, _] = self.counts(last);
        let beyond = within_an_hour.checked_sub(FAILURES_WITHOUT_DELAY + 1)?;
        let wait = FIRST_DELAY_MS.checked_shl(beyond).filter(|_| beyond < 32).unwrap_or(u64::MAX).min(max_ms);
        (wait > 0).then(|| LogTime(last.get().saturating_add(wait)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing_every(step_ms: u64, times: u64) -> FailureHistory {
        let mut failures = FailureHistory::default();
        (1..=times).for_each(|n| failures.record(LogTime(n * step_ms)));
        failures
    }

    #[test]
    fn the_delay_doubles_from_the_fourth_failure_in_an_hour_up_to_the_maximum() {
        let wait = |times| {
            let failures = failing_every(10_000, times);
            failures.readmission_time(300_000).map(|until| until.get() - times * 10_000)
        };
        assert_eq!(
            [1, 3, 4, 5, 6, 12, 13, 100].map(wait).map(Option::unwrap_or_default),
            [0, 0, 1_000, 2_000, 4_000, 256_000, 300_000, 300_000]
        );
        assert_eq!(failing_every(3_600_001, 50).readmission_time(300_000), None, "one an hour is no flapping");
        assert_eq!(failing_every(1_000, 50).readmission_time(0), None, "switched off");
        assert_eq!(FailureHistory::default().readmission_time(300_000), None);
    }

    #[test]
    fn the_history_is_bounded_in_length_and_age() {
        let many = failing_every(1, 1_000);
        assert_eq!(many.times().len(), MAX_FAILURES_KEPT);
        assert_eq!(many.counts(LogTime(1_000)), [128; 3]);
        assert_eq!(many.counts(LogTime(1_000 + 3_600_000)), [0, 1, 128]);
        let mut old = failing_every(1, 5);
        old.record(LogTime(86_400_004));
        assert_eq!(old.times(), [LogTime(4), LogTime(5), LogTime(86_400_004)]);
    }
}
