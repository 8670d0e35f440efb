//! Remembers the previous leader, so that a new one can record whom it replaced, why, and after what gap.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::command::proto::{Election, election::Cause};
use pflex_proto::ids::MdmId;

use crate::pb::LeaderContact;

/// A longer gap is more than an election, even one with several rounds.
const OUTAGE: Duration = Duration::from_secs(5);

/// What this MDM knows about recent leaders. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Succession(Arc<Mutex<History>>);

#[derive(Default)]
struct History {
    newest: Option<Contact>,
    /// The last contact in an earlier term.
    previous: Option<Contact>,
    /// Why the leadership of a term ended, if not by a timeout.
    ended: Option<(u64, Cause)>,
    /// An outage after which this MDM led on in the same term, and which is not recorded yet.
    outage: Option<Election>,
}

#[derive(Clone, Copy)]
struct Contact {
    leader: MdmId,
    term: u64,
    at: Instant,
}

impl Succession {
    /// Records that `leader` was leading at the time `at`.
    pub(crate) fn record(&self, leader: MdmId, term: u64, at: Instant) {
        let mut history = self.history();
        match history.newest {
            Some(newest) if (newest.term, newest.at) >= (term, at) => return,
            Some(newest) if newest.term < term => history.previous = Some(newest),
            Some(_) | None => {}
        }
        history.newest = Some(Contact { leader, term, at });
    }

    /// Records that a quorum acknowledges this MDM.
    pub(crate) fn record_own(&self, me: MdmId, term: u64, now: Instant) {
        let last = self.history().newest.filter(|last| last.term == term && now - last.at >= OUTAGE);
        if let Some(last) = last {
            self.history().outage = Some(last.followed_by(me, term, Cause::QuorumLost, now));
        }
        self.record(me, term, now);
    }

    pub(crate) fn record_end(&self, term: u64, cause: Cause) {
        self.history().ended = Some((term, cause));
    }

    /// Returns the newest contact, for a candidate to [`merge`](Self::merge).
    pub(crate) fn report(&self, now: Instant) -> Option<LeaderContact> {
        let Contact { leader, term, at } = self.history().newest?;
        Some(LeaderContact { leader: leader.get(), term, ago_ms: (now - at).as_millis() as u64 })
    }

    pub(crate) fn merge(&self, report: LeaderContact, now: Instant) {
        if let Some(at) = now.checked_sub(Duration::from_millis(report.ago_ms)) {
            self.record(MdmId(report.leader), report.term, at);
        }
    }

    /// Describes the election that this MDM has just won.
    pub(crate) fn election(&self, me: MdmId, term: u64, now: Instant) -> Election {
        let history = self.history();
        let Some(last) = [history.newest, history.previous].into_iter().flatten().find(|it| it.term < term) else {
            return Election { new_leader: me.get(), term, cause: Cause::Start.into(), ..Election::default() };
        };
        let cause = match history.ended {
            _ if now - last.at >= OUTAGE => Cause::QuorumLost,
            Some((ended, cause)) if ended == last.term => cause,
            Some(_) | None => Cause::Timeout,
        };
        last.followed_by(me, term, cause, now)
    }

    pub(crate) fn take_outage(&self) -> Option<Election> {
        self.history().outage.take()
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Contact {
    fn followed_by(self, leader: MdmId, term: u64, cause: Cause, now: Instant) -> Election {
        let gap_ms = (now - self.at).as_millis() as u64;
        Election { old_leader: self.leader.get(), new_leader: leader.get(), term, cause: cause.into(), gap_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(election: Election) -> (u64, Cause, u64) {
        (election.old_leader, election.cause(), election.gap_ms)
    }

    #[test]
    fn an_election_names_the_old_leader_the_cause_and_the_gap() {
        let succession = Succession::default();
        let start = Instant::now();
        let later = start + Duration::from_millis(900);
        assert_eq!(summary(succession.election(MdmId(2), 1, start)), (0, Cause::Start, 0));
        succession.record(MdmId(1), 4, start);
        succession.record_end(3, Cause::Transfer);
        succession.record_own(MdmId(2), 5, later);
        assert_eq!(summary(succession.election(MdmId(2), 5, later)), (1, Cause::Timeout, 900));
        succession.record_end(4, Cause::LeaderDown);
        assert_eq!(summary(succession.election(MdmId(2), 5, later)), (1, Cause::LeaderDown, 900));
        assert_eq!(succession.take_outage(), None);
    }

    #[test]
    fn an_outage_is_measured_whoever_leads_afterwards() {
        let survivor = Succession::default();
        let restarted = Succession::default();
        let start = Instant::now();
        let later = start + Duration::from_secs(70);
        survivor.record_own(MdmId(1), 4, start);
        restarted.merge(survivor.report(later).unwrap(), later);
        assert_eq!(summary(restarted.election(MdmId(2), 5, later)), (1, Cause::QuorumLost, 70_000));
        survivor.record_own(MdmId(1), 4, later);
        assert_eq!(survivor.take_outage().map(summary), Some((1, Cause::QuorumLost, 70_000)));
    }
}
