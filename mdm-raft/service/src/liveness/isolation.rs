//! Whether the leader is cut off from all servers while clients reach them (safety rule S41). Pure; time is an argument.
//!
//! Such a leader must act like none at all. The servers would refuse its new tokens, and the clients would believe its
//! verdicts. Withholding both is always safe.

use std::time::{Duration, Instant};

/// A new leader has the clients' reports by then.
const WARM_UP: Duration = Duration::from_secs(3);
/// A client that restarts reports no links for a while.
const WITHOUT_REPORTS: Duration = Duration::from_secs(10);

/// What the leader has just found out about the active servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Observation {
    /// Some server sends heartbeats or answers a probe, or the servers have no grace to serve on.
    Contact,
    /// None does, and the clients reach most of them.
    ClientsReach,
    /// None does, and the clients do not reach them either.
    NobodyReaches,
    /// None does, and no client reports on them.
    Unreported,
}

/// The state of one leadership.
#[derive(Debug)]
pub(crate) struct Isolation {
    /// Until then a new leader cannot tell.
    undecided_until: Option<Instant>,
    /// When clients last reached the servers that the leader does not.
    confirmed_at: Option<Instant>,
}

impl Isolation {
    pub(crate) fn new(now: Instant) -> Self {
        Self { undecided_until: Some(now + WARM_UP), confirmed_at: None }
    }

    pub(crate) fn observe(&mut self, now: Instant, observation: Observation) {
        if observation != Observation::Unreported {
            self.undecided_until = None;
            self.confirmed_at = (observation == Observation::ClientsReach).then_some(now);
        }
    }

    pub(crate) fn is_isolated(&self, now: Instant) -> bool {
        self.confirmed_at.is_some_and(|at| now.saturating_duration_since(at) < WITHOUT_REPORTS)
    }

    /// A single token that is issued too early replaces the one that the servers accept.
    pub(crate) fn is_undecided(&self, now: Instant) -> bool {
        self.undecided_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolation_outlasts_missing_reports_but_not_contrary_ones() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for ending in [Observation::Contact, Observation::NobodyReaches] {
            let mut isolation = Isolation::new(start);
            isolation.observe(at(1), Observation::ClientsReach);
            isolation.observe(at(2), Observation::Unreported);
            assert_eq!([2, 10, 11].map(|second| isolation.is_isolated(at(second))), [true, true, false]);
            isolation.observe(at(3), ending);
            assert!(!isolation.is_isolated(at(3)));
        }
    }

    #[test]
    fn a_new_leader_is_undecided_until_it_learns_something_but_not_for_long() {
        let start = Instant::now();
        let mut isolation = Isolation::new(start);
        isolation.observe(start, Observation::Unreported);
        assert!(isolation.is_undecided(start) && !isolation.is_undecided(start + WARM_UP));
        isolation.observe(start, Observation::Contact);
        assert!(!isolation.is_undecided(start));
    }
}
