//! Which members reach each other. Each member probes all others, and each answer has the results of the peer's own
//! probes.
//!
//! A member that is down also fails every probe, and reports about it are outdated for a moment after its return. So
//! a link counts as cut only while both of its ends have been answering for some time, this member or another one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pflex_proto::ids::MdmId;

use super::{Link, MAX_SILENCE, link};

/// A single probe fails on a busy host, or when this process was paused.
const MIN_FAILED_PROBES: u32 = 3;
/// Long enough for a member's return to be probed by the others, and for their reports to arrive.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// A member's answer to a probe.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProbeReport {
    /// The members that answered its last probe.
    pub reached: BTreeSet<MdmId>,
    /// The members that have failed its probes for [`MAX_SILENCE`].
    pub unreachable: BTreeSet<MdmId>,
    /// How long its last two log syncs took.
    pub syncs: [Duration; 2],
    /// The time since its last contact with a quorum.
    pub silence: Duration,
}

#[derive(Clone, Debug)]
pub enum ProbeResult {
    Failed,
    Answered(ProbeReport),
}

/// The results of one member's probes.
#[derive(Clone, Debug, Default)]
pub struct Links(BTreeMap<MdmId, Streak>);

/// The latest probes of one peer that all succeeded, or all failed.
#[derive(Clone, Debug)]
struct Streak {
    began: Duration,
    length: Duration,
    probes: u32,
    last: ProbeResult,
    /// While the probes fail: the streak's length since which other members have reached the peer.
    reached_by_others_since: Option<Duration>,
}

impl ProbeResult {
    pub const fn is_answer(&self) -> bool {
        matches!(self, Self::Answered(_))
    }

    const fn report(&self) -> Option<&ProbeReport> {
        match self {
            Self::Answered(report) => Some(report),
            Self::Failed => None,
        }
    }
}

impl Links {
    /// Records one probe of each other member, at `now` on any monotonic clock.
    pub fn record(&mut self, now: Duration, round: impl IntoIterator<Item = (MdmId, ProbeResult)>) {
        let before = std::mem::take(&mut self.0);
        let round = Vec::from_iter(round);
        let reports = round.iter().filter_map(|(_, result)| result.report());
        let reached_by_others: BTreeSet<_> = reports.flat_map(|report| report.reached.iter().copied()).collect();
        for (id, last) in round {
            let continued = before.get(&id).filter(|streak| streak.last.is_answer() == last.is_answer());
            let (began, probes) = continued.map_or((now, 1), |streak| (streak.began, streak.probes.saturating_add(1)));
            let length = now.saturating_sub(began);
            let reached_by_others_since = (!last.is_answer() && reached_by_others.contains(&id))
                .then(|| continued.and_then(|streak| streak.reached_by_others_since).unwrap_or(length));
            self.0.insert(id, Streak { began, length, probes, last, reached_by_others_since });
        }
    }

    pub fn reached(&self) -> impl Iterator<Item = MdmId> {
        self.0.iter().filter(|(_, streak)| streak.last.is_answer()).map(|(id, _)| *id)
    }

    pub fn unreachable(&self) -> impl Iterator<Item = MdmId> {
        let is_long = |streak: &Streak| streak.probes >= MIN_FAILED_PROBES && streak.length >= MAX_SILENCE;
        self.0.iter().filter(move |(_, streak)| !streak.last.is_answer() && is_long(streak)).map(|(id, _)| *id)
    }

    /// Returns the report with which `id` answered the last probe.
    pub fn report(&self, id: MdmId) -> Option<&ProbeReport> {
        self.0.get(&id)?.last.report()
    }

    /// Returns the links that fail in at least one direction. `me` is the member that probes.
    pub fn cut(&self, me: MdmId) -> BTreeSet<Link> {
        let is_settled =
            |id: &MdmId| *id == me || self.0.get(id).is_some_and(|it| it.last.is_answer() && it.length >= SETTLE_TIME);
        let reports = self.0.keys().copied().filter(is_settled).filter_map(|id| Some((id, self.report(id)?)));
        let runs_behind_a_cut = |(_, streak): &(&MdmId, &Streak)| {
            streak.reached_by_others_since.is_some_and(|since| streak.length.saturating_sub(since) >= SETTLE_TIME)
        };
        reports
            .flat_map(|(id, report)| report.unreachable.iter().copied().filter(is_settled).map(move |to| link(id, to)))
            .chain(self.0.iter().filter(runs_behind_a_cut).map(|(id, _)| link(me, *id)))
            .collect()
    }

    /// Whether the probes have shown that the link works or that it is cut.
    pub fn is_known(&self, me: MdmId, a: MdmId, b: MdmId) -> bool {
        let reaches = |from: MdmId, to: MdmId| match self.0.get(&from).map(|streak| &streak.last) {
            Some(ProbeResult::Answered(report)) => report.reached.contains(&to),
            Some(ProbeResult::Failed) | None => from == me,
        };
        a == b || (reaches(a, b) && reaches(b, a)) || self.cut(me).contains(&link(a, b))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: [MdmId; 3] = [MdmId(1), MdmId(2), MdmId(3)];

    /// Lets three members probe each other every second. Returns the seconds in which MDM 1 sees a cut link.
    fn seconds_with_a_cut(works: impl Fn(u64, [u64; 2]) -> bool) -> Vec<u64> {
        let mut members = IDS.map(|_| Links::default());
        let sees_a_cut = |second: &u64| {
            let reports = members.each_ref().map(|links| ProbeReport {
                reached: links.reached().collect(),
                unreachable: links.unreachable().collect(),
                ..ProbeReport::default()
            });
            for (from, links) in IDS.into_iter().zip(&mut members) {
                let probe = |(to, report): (MdmId, ProbeReport)| match works(*second, [from.get(), to.get()]) {
                    true => (to, ProbeResult::Answered(report)),
                    false => (to, ProbeResult::Failed),
                };
                let others = IDS.into_iter().zip(reports.clone()).filter(|(to, _)| *to != from);
                links.record(Duration::from_secs(*second), others.map(probe));
            }
            !members[0].cut(IDS[0]).is_empty()
        };
        (0..30).filter(sees_a_cut).collect()
    }

    #[test]
    fn a_link_that_fails_in_one_direction_is_cut_until_it_works_again() {
        for direction in [[2, 3], [3, 2], [2, 1]] {
            let seen = seconds_with_a_cut(|second, ends| ends != direction || !(10..17).contains(&second));
            assert_eq!(seen, [14, 15, 16, 17], "{direction:?}");
        }
    }

    #[test]
    fn a_member_that_answers_only_the_others_is_behind_a_cut_link() {
        let seen = seconds_with_a_cut(|second, ends| ends.contains(&3) || !(10..17).contains(&second));
        assert_eq!(seen, [15, 16]);
    }

    #[test]
    fn a_member_that_is_down_for_any_time_cuts_no_link() {
        for (id, end) in (1..=3).flat_map(|id| (10..30).map(move |end| (id, end))) {
            let seen = seconds_with_a_cut(|second, ends| !ends.contains(&id) || !(10..end).contains(&second));
            assert!(seen.is_empty(), "MDM {id} until {end}: {seen:?}");
        }
    }
}
