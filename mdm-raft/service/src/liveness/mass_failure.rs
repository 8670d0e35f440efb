//! The mass-failure guard (safety rule S23): a leader that loses most SDSs at once may itself be partitioned. Pure;
//! time is an argument.
//!
//! Only heartbeat timeouts are held back. A refused connection is proof of death, and a device's own failure report is
//! trusted.
//!
//! Held verdicts take effect when the next leader also gets no heartbeats from those servers, or when the leadership
//! transfer fails and they stay silent. A heartbeat resets a server's state, so its next failure is guarded like the
//! first.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use pflex_proto::ids::SdsId;

/// When many servers time out at once, a leader that cannot transfer leadership within this time declares them down
/// itself.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Tracks the SDSs that recently stopped sending heartbeats. The state is reset with each leadership.
#[derive(Debug, Default)]
pub(super) struct MassFailureGuard {
    silent: BTreeMap<SdsId, Instant>,
    /// When the mass-failure guard started to delay declaring timed-out servers down.
    held_since: Option<Instant>,
}

/// The mass-failure guard's decision on timed-out SDSs that no previous leader held back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GuardDecision {
    /// The mass-failure guard lets the servers whose heartbeats timed out be declared down.
    DeclareDown,
    /// Start to delay declaring the servers down, and transfer leadership so that another MDM can check them.
    StartHold,
    /// The mass-failure guard keeps delaying: the servers whose heartbeats timed out are not declared down yet.
    KeepHolding,
}

/// The size of a suspected mass failure, in which many servers stop sending heartbeats at once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MassFailure {
    /// The number of servers whose heartbeats stopped within one timeout.
    pub(crate) silent: usize,
    /// The number of servers that were active before the suspected mass failure.
    pub(crate) total: usize,
}

impl MassFailureGuard {
    /// Returns `Some` if the `silent` SDSs, plus those that timed out within the last `timeout`, are more than half of
    /// those that were alive before. `alive` lists the SDSs that the state considers alive.
    pub(super) fn detect(
        &mut self,
        now: Instant,
        timeout: Duration,
        silent: &BTreeSet<SdsId>,
        alive: &BTreeSet<SdsId>,
    ) -> Option<MassFailure> {
        // Drop servers that came back. Those that this leader declared down count until `timeout` has passed.
        self.silent.retain(|sds, since| {
            silent.contains(sds) || (!alive.contains(sds) && now.saturating_duration_since(*since) < timeout)
        });
        for sds in silent {
            self.silent.entry(*sds).or_insert(now);
        }
        let total = alive.iter().chain(self.silent.keys()).collect::<BTreeSet<_>>().len();
        let failed = self.silent.len();
        let mass_failure = (failed * 2 > total).then_some(MassFailure { silent: failed, total });
        if mass_failure.is_none() {
            self.held_since = None;
        }
        mass_failure
    }

    /// Decides what to do with timed-out SDSs after the last scan found a mass failure.
    pub(super) fn decide(&mut self, now: Instant) -> GuardDecision {
        match self.held_since {
            None => {
                self.held_since = Some(now);
                GuardDecision::StartHold
            }
            Some(since) if now.saturating_duration_since(since) < TRANSFER_TIMEOUT => GuardDecision::KeepHolding,
            Some(_) => GuardDecision::DeclareDown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    fn ids(ids: impl IntoIterator<Item = u32>) -> BTreeSet<SdsId> {
        ids.into_iter().map(SdsId).collect()
    }

    #[test]
    fn the_guard_trips_only_above_half_of_the_servers() {
        let now = Instant::now();
        let mut guard = MassFailureGuard::default();
        assert_eq!(guard.detect(now, TIMEOUT, &ids([]), &ids(1..=4)), None);
        assert_eq!(guard.detect(now, TIMEOUT, &ids([1, 2]), &ids(1..=4)), None);
        assert_eq!(guard.detect(now, TIMEOUT, &ids([1, 2, 3]), &ids(1..=4)), Some(MassFailure { silent: 3, total: 4 }));
        assert_eq!(guard.detect(now, TIMEOUT, &ids([1]), &ids(1..=4)), None, "heartbeats of 2 and 3 resumed");
    }

    #[test]
    fn failures_within_one_timeout_count_together() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut guard = MassFailureGuard::default();
        assert_eq!(guard.detect(at(0), TIMEOUT, &ids([1]), &ids(1..=3)), None);
        // SDS 1 has been declared down; now SDS 2 goes silent.
        assert_eq!(
            guard.detect(at(1_000), TIMEOUT, &ids([2]), &ids([2, 3])),
            Some(MassFailure { silent: 2, total: 3 })
        );
        // SDS 2 fails much later than SDS 1, so the two do not add up to a mass failure.
        let mut guard = MassFailureGuard::default();
        assert_eq!(guard.detect(at(0), TIMEOUT, &ids([1]), &ids(1..=3)), None);
        assert_eq!(guard.detect(at(9_000), TIMEOUT, &ids([2]), &ids([2, 3])), None);
    }
}
