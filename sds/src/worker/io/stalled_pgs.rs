//! Finds the PGs whose primary is this device, and that answer nothing. It judges by the effect alone, so that a cause
//! which nothing else knows of still becomes a finding.

use std::{collections::BTreeMap, time::Duration};

use pflex_proto::ids::PgId;

use crate::replication::Time;

/// How often the PGs are looked at, and how old a request must be to make its PG a suspect.
pub(crate) const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Well above the time of a failover, and of the client's request timeout.
const STALLED_AFTER: Duration = Duration::from_secs(15);
/// A client withdraws an unanswered request and sends it again, which must not clear the suspicion.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(4);

/// The suspected PGs, each with the first and the last time at which it was suspected.
#[derive(Debug, Default)]
pub(crate) struct StalledPgs {
    suspects: BTreeMap<PgId, (Time, Time)>,
    scanned_at: Time,
}

impl StalledPgs {
    /// Clears a PG that has completed a request.
    pub(crate) fn on_answer(&mut self, pg: PgId) {
        self.suspects.remove(&pg);
    }

    pub(crate) fn is_due(&self, now: Time) -> bool {
        now.since(self.scanned_at) >= SCAN_INTERVAL
    }

    /// Takes the PGs that do not serve or have an old request now, and returns the stalled ones.
    pub(crate) fn scan(&mut self, now: Time, suspects: impl Iterator<Item = PgId>) -> impl Iterator<Item = PgId> {
        self.scanned_at = now;
        self.suspects.retain(|_, (_, last)| now.since(*last) < FORGOTTEN_AFTER);
        suspects.for_each(|pg| self.suspects.entry(pg).or_insert((now, now)).1 = now);
        self.suspects.iter().filter(|(_, (first, last))| last.since(*first) >= STALLED_AFTER).map(|(pg, _)| *pg)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of a minute in which the PG counts as stalled.
    fn stalled_seconds(is_suspect: impl Fn(u64) -> bool, answers: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut stalled = StalledPgs::default();
        let pg = PgId::default();
        let is_stalled = |second: &u64| {
            if answers(*second) {
                stalled.on_answer(pg);
            }
            let now = Time(0).plus(Duration::from_secs(*second));
            stalled.scan(now, is_suspect(*second).then_some(pg).into_iter()).count() == 1
        };
        (0..60).filter(is_stalled).collect()
    }

    #[test]
    fn a_pg_is_stalled_until_it_answers_or_nothing_waits() {
        assert_eq!(stalled_seconds(|second| second < 20, |second| second == 20), Vec::from_iter(15..20));
        assert_eq!(stalled_seconds(|second| second < 20, |_| false), Vec::from_iter(15..23));
    }

    #[test]
    fn requests_that_are_sent_again_keep_a_pg_stalled() {
        assert_eq!(stalled_seconds(|second| second % 6 < 4, |_| false), Vec::from_iter(15..60));
    }

    #[test]
    fn a_pg_that_is_only_slow_is_not_stalled() {
        assert_eq!(stalled_seconds(|_| true, |second| second % 14 == 0), [0_u64; 0]);
    }
}
