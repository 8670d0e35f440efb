//! When the leader plans, and what waits for the plan.
//!
//! A primary that cannot reach a replica does not know which of the two is cut off. If it evicted the replica at once,
//! the worst-connected server could end up with the only valid copy. Delaying an eviction is always safe, because no
//! write is acknowledged without the replica.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pflex_proto::ids::SdsId;

use crate::{Evidence, LinkEnd, Plan, Report, State, Table};

/// A new fault is planned for once no other has followed for this long, so that the first report does not decide.
const SETTLE: Duration = Duration::from_millis(600);
/// How long after a new fault the plan waits for other troubled links to get their verdict.
const MAX_AWAIT: Duration = Duration::from_secs(2);
/// The longest wait for a plan while new faults keep coming.
const MAX_SETTLE: Duration = Duration::from_secs(4);
/// A new leader has heard from all servers after this long, also from those that need a relay.
const WARM_UP: Duration = Duration::from_secs(3);
/// While there are faults, the plan follows the replicas at this interval.
const REPLAN: Duration = Duration::from_secs(1);
/// An eviction waits this long for the first lost probe, while the replica's server sends heartbeats.
const GRACE: Duration = Duration::from_secs(1);
/// A server that was heard within this time has missed no heartbeat.
const PUNCTUAL: Duration = Duration::from_millis(1_100);
/// The longest delays of an eviction: for a plan, and for the primaries to leave a server that is cut off.
const MAX_WAIT_FOR_PLAN: Duration = Duration::from_secs(6);
const MAX_WAIT_FOR_MOVE: Duration = Duration::from_secs(15);
/// Proposals are repeated more often than this, so a longer pause ends a request for an eviction.
const ASKING_ENDS: Duration = Duration::from_secs(6);
/// How long a down server with a bad link waits for a plan before it is readmitted.
const MAX_READMISSION_WAIT: Duration = Duration::from_secs(6);

/// The leader's knowledge of the network.
#[derive(Debug, Default)]
pub struct Arbiter {
    /// The reports.
    pub table: Table,
    plan: Arc<Plan>,
    /// When this leader began.
    began: Option<Duration>,
    /// When the first and the last fault of a data link were found that the plan does not reflect.
    unplanned: Option<(Duration, Duration)>,
    planned_at: Option<Duration>,
    /// When a server first and last asked to evict another.
    asked: BTreeMap<(SdsId, SdsId), (Duration, Duration)>,
}

impl Arbiter {
    /// Returns the plan in force.
    pub const fn plan(&self) -> &Arc<Plan> {
        &self.plan
    }

    /// Confirms the reported faults. Returns them if a new plan is due, which the caller makes and
    /// [adopts](Self::adopt). `has_other_faults` means that the caller has more to add.
    pub fn refresh(&mut self, now: Duration, max_hold: Duration, has_other_faults: bool) -> Option<Evidence> {
        self.asked.retain(|_, (_, last)| now.saturating_sub(*last) < ASKING_ENDS);
        let new = self.table.refresh(now, max_hold);
        if new.iter().any(|(_, higher)| matches!(higher, LinkEnd::Server(_))) {
            self.unplanned = Some((self.unplanned.map_or(now, |(first, _)| first), now));
        }
        self.began.get_or_insert(now);
        let has_waited = |since: Duration, least| {
            now - since >= least && (now - since >= MAX_AWAIT.max(2 * least) || !self.awaits_verdict(now))
        };
        let is_due = match self.unplanned {
            Some((first, last)) => now - first >= MAX_SETTLE || has_waited(last, SETTLE),
            None => self.planned_at.is_none_or(|at| has_waited(at, REPLAN)),
        };
        let evidence = (is_due && self.is_warm(now)).then(|| self.evidence(now))?;
        if evidence.is_empty() && !has_other_faults && self.unplanned.is_none() && *self.plan == Plan::default() {
            return None;
        }
        self.planned_at = Some(now);
        Some(evidence)
    }

    /// Puts a plan in force.
    pub fn adopt(&mut self, plan: Plan) {
        self.plan = Arc::new(plan);
        self.unplanned = None;
    }

    /// Returns whether a primary on `proposer` may now exclude a replica or a holder on `target`, a server that is
    /// active but does not answer it.
    pub fn may_evict(&mut self, now: Duration, proposer: SdsId, target: SdsId) -> bool {
        if proposer == target || self.plan.cut_off.contains(&target) {
            return true;
        }
        let asked = self.asked.entry((proposer, target)).or_insert((now, now));
        asked.1 = now;
        let waited = now.saturating_sub(asked.0);
        let from = LinkEnd::Server(proposer);
        let to = LinkEnd::Server(target);
        if self.is_warm(now) && !self.table.is_present(now, to) {
            return true;
        }
        if self.plan.cut_off.contains(&proposer) {
            return waited >= MAX_WAIT_FOR_MOVE;
        }
        if self.table.is_troubled(now, from, to) {
            return waited >= MAX_WAIT_FOR_PLAN;
        }
        let is_punctual = self.table.contact(now, to).is_some_and(|(_, last)| now.saturating_sub(last) < PUNCTUAL);
        waited >= GRACE || !is_punctual || !self.table.probes(now, from)
    }

    /// Returns whether a server that is down must stay so, although its heartbeats arrive.
    pub fn withholds(&self, now: Duration, server: SdsId) -> bool {
        let node = LinkEnd::Server(server);
        let is_new = self.table.contact(now, node).is_some_and(|(since, _)| now - since < MAX_READMISSION_WAIT);
        let is_bad = |link: &Report| {
            link.state != State::Good
                && matches!(link.peer, LinkEnd::Server(_))
                && self.table.is_present(now, link.peer)
        };
        self.plan.down.contains(&server) || (is_new && self.table.links_of(now, node).iter().any(is_bad))
    }

    fn is_warm(&self, now: Duration) -> bool {
        self.began.is_some_and(|began| now - began >= WARM_UP)
    }

    /// Whether a link to a server is troubled, but not yet a fault.
    fn awaits_verdict(&self, now: Duration) -> bool {
        let mut links = self.table.troubled_links(now).filter(|(_, link)| matches!(link.peer, LinkEnd::Server(_)));
        links.any(|(from, link)| self.table.fault(now, from, link.peer).is_none())
    }

    fn evidence(&self, now: Duration) -> Evidence {
        let mut evidence = Evidence::default();
        for (ends, fault) in self.table.faults(now) {
            match ends {
                (LinkEnd::Server(a), LinkEnd::Server(b)) => _ = evidence.servers.insert((a, b), fault.is_current),
                (LinkEnd::Client(a), LinkEnd::Server(b)) => _ = evidence.clients.insert((a, b), fault.is_current),
                _ => {}
            }
        }
        for (from, link) in self.table.troubled_links(now) {
            for end in [from, link.peer] {
                if let LinkEnd::Server(server) = end {
                    *evidence.troubled_links.entry(server).or_default() += 1;
                }
            }
        }
        evidence
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::tests::{link, server};

    const HOLD: Duration = Duration::from_secs(300);

    /// Lets servers 1 and 2 report every 100 ms, and server 1 ask to evict server 2 from second 5 on. Returns the
    /// delay.
    fn delay_ms(report: impl Fn(u32, Duration) -> Option<Vec<crate::Report>>, plan: Option<Plan>) -> u128 {
        let mut arbiter = Arbiter::default();
        let start = Duration::from_secs(5);
        let mut times = (0..).map(|step| Duration::from_millis(100) * step);
        let granted = times.find(|now| {
            for (id, links) in [1, 2].into_iter().filter_map(|id| Some((id, report(id, *now)?))) {
                arbiter.table.record(*now, server(id), 1, links);
            }
            if let Some(plan) = arbiter.refresh(*now, HOLD, false).and(plan.clone()) {
                arbiter.adopt(plan);
            }
            *now >= start && arbiter.may_evict(*now, SdsId(1), SdsId(2))
        });
        (granted.unwrap() - start).as_millis()
    }

    fn cut(id: u32, now: Duration) -> Option<Vec<crate::Report>> {
        Some(vec![link(3 - id, now.as_secs().checked_sub(4))])
    }

    fn cutting_off(id: u32) -> Option<Plan> {
        Some(Plan { cut_off: [SdsId(id)].into(), ..Plan::default() })
    }

    #[test]
    fn a_frozen_server_is_evicted_at_once_and_a_hung_disk_after_a_second() {
        let frozen = |id, now: Duration| (id == 1 || now.as_secs() < 4).then(|| vec![link(3 - id, None)]);
        assert_eq!(delay_ms(frozen, None), 0);
        assert_eq!(delay_ms(|id, _| Some(vec![link(3 - id, None)]), None), 1_000);
        assert_eq!(delay_ms(|_, _| Some(Vec::new()), None), 0, "servers of release 0.5.0");
    }

    #[test]
    fn over_a_bad_link_only_the_side_that_stays_evicts_and_no_wait_is_endless() {
        assert_eq!(delay_ms(cut, cutting_off(2)), 600);
        assert_eq!(delay_ms(cut, cutting_off(1)), MAX_WAIT_FOR_MOVE.as_millis());
        assert_eq!(delay_ms(cut, None), MAX_WAIT_FOR_PLAN.as_millis());
    }

    #[test]
    fn a_new_leader_does_not_readmit_a_server_that_is_still_cut_off() {
        let mut arbiter = Arbiter::default();
        let now = Duration::from_secs(100);
        arbiter.table.record(now, server(1), 1, vec![link(2, None)]);
        arbiter.table.record(now, server(2), 1, vec![link(1, Some(60))]);
        arbiter.table.record(now, server(3), 1, vec![link(9, Some(60))]);
        assert_eq!([2, 3].map(|id| arbiter.withholds(now, SdsId(id))), [true, false]);
    }

    #[test]
    fn a_healthy_cluster_is_never_planned() {
        let mut arbiter = Arbiter::default();
        arbiter.table.record(Duration::ZERO, server(1), 1, vec![link(2, None)]);
        assert!((0..5).all(|second| arbiter.refresh(Duration::from_secs(second), HOLD, false).is_none()));
    }
}
