//! Schedules lease requests to other replicas: periodically, and soon after a change.

use std::{collections::HashMap, time::Duration};

use pflex_common::clock::MonotonicTime;
use pflex_proto::ids::Member;

use crate::replication::limits;

/// Minimum interval between two rounds of lease requests.
const PAUSE: Duration = Duration::from_millis(5);

/// Coalesces lease requests. One grant covers all shared PGs, so a burst of new epochs needs only a few.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    /// The peers to ask in the next round; `None` if no round is due.
    wanted: Option<Whom>,
    last: MonotonicTime,
    /// The time of the last request to each peer that has not answered.
    unanswered: HashMap<Member, MonotonicTime>,
}

/// The peers that a round of lease requests goes to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Whom {
    /// For a routine renewal: peers that have answered, or whose request is older than [`limits::LEASE_UNANSWERED`].
    Answering,
    /// All peers.
    All,
}

impl Renewal {
    /// Schedules a request to all peers as soon as possible.
    pub(super) const fn want(&mut self) {
        self.wanted = Some(Whom::All);
    }

    /// Schedules the periodic renewal when it is due.
    pub(super) fn tick(&mut self, now: MonotonicTime) {
        if now.since(self.last) >= limits::LEASE_RENEWAL {
            self.wanted = self.wanted.max(Some(Whom::Answering));
        }
    }

    /// Returns whether a round is scheduled. After most events none is, which saves reading the clock.
    pub(super) const fn is_wanted(&self) -> bool {
        self.wanted.is_some()
    }

    /// Starts a scheduled round and returns its recipients; `None` if none is scheduled or the last one was too recent.
    pub(super) fn begin(&mut self, now: MonotonicTime) -> Option<Whom> {
        if now.since(self.last) < PAUSE {
            return None;
        }
        let whom = self.wanted.take()?;
        self.last = now;
        // Forget peers that are gone.
        self.unanswered.retain(|_, since| now.since(*since) < 2 * limits::LEASE_UNANSWERED);
        Some(whom)
    }

    /// Returns whether to send `member` a request in this round, and if so records it as unanswered.
    pub(super) fn asks(&mut self, now: MonotonicTime, member: Member, whom: Whom) -> bool {
        let waits = self.unanswered.get(&member).is_some_and(|since| now.since(*since) < limits::LEASE_UNANSWERED);
        if waits && whom == Whom::Answering {
            return false;
        }
        self.unanswered.insert(member, now);
        true
    }

    /// Records a peer's answer.
    pub(super) fn answered(&mut self, member: Member) {
        self.unanswered.remove(&member);
    }

    /// Returns the time until the scheduled round may start; `None` if none is scheduled.
    pub(super) fn pause(&self) -> Option<Duration> {
        self.wanted.map(|_| PAUSE.saturating_sub(MonotonicTime::now().since(self.last)))
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{DeviceId, Incarnation, SdsId};

    use super::*;

    #[test]
    fn who_does_not_answer_is_asked_less_often_unless_something_changed() {
        let member = |n| Member { device: DeviceId(n), sds: SdsId(n), incarnation: Incarnation(1) };
        let (hears, deaf) = (member(1), member(2));
        let mut renewal = Renewal::default();
        let mut asked = Vec::new();
        for ms in (1_000..4_000).step_by(50) {
            let now = MonotonicTime::from_start(Duration::from_millis(ms));
            renewal.tick(now);
            if ms == 2_700 {
                renewal.want();
            }
            let Some(whom) = renewal.begin(now) else { continue };
            let members = [hears, deaf].into_iter().filter(|member| renewal.asks(now, *member, whom));
            asked.push((ms, members.count()));
            renewal.answered(hears);
        }
        assert_eq!(asked, [(1_000, 2), (1_500, 1), (2_000, 2), (2_500, 1), (2_700, 2), (3_200, 1), (3_700, 2)]);
    }
}
