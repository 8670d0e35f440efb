//! Decides whether this member starts an early election, from the voters' reports on the leader. Pure.
//!
//! A voter *confirms* if it reports the leader as down. The candidate is the confirming voter with the longest log, and
//! among equals the one with the lowest id. So they all agree on one candidate, and each of them can vote for it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use pflex_proto::ids::MdmId;

use crate::network::leader_check::LeaderReport;

/// The result of asking the voters, other than the leader, whether the leader is down.
pub(super) struct Poll<'a> {
    pub(super) me: MdmId,
    /// The term of the leader in question.
    pub(super) term: u64,
    /// One set of voters, or two during joint consensus.
    pub(super) voters: &'a [BTreeSet<MdmId>],
    /// The reports of the voters that answered, this MDM included.
    pub(super) reports: &'a BTreeMap<MdmId, LeaderReport>,
    /// Whether the other voters have had enough time to notice the leader's death.
    pub(super) has_waited: bool,
}

/// What this MDM does after a [`Poll`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Decision {
    /// Start an election now.
    Campaign,
    /// Poll again: no quorum has confirmed yet, or another voter is the candidate.
    Wait,
    /// An election has already begun, and a second one would disrupt it.
    Superseded,
}

impl Poll<'_> {
    pub(super) fn decide(&self) -> Decision {
        if self.reports.values().any(|report| report.term > self.term) {
            return Decision::Superseded;
        }
        let confirming = || self.reports.iter().filter(|(_, report)| report.is_down);
        let is_majority =
            |voters: &BTreeSet<MdmId>| confirming().filter(|(id, _)| voters.contains(id)).count() > voters.len() / 2;
        let candidate = confirming().max_by_key(|(id, report)| (report.last_log, Reverse(**id))).map(|(id, _)| *id);
        // A voter that is about to confirm may be the better candidate, and would split the vote.
        let is_settled = self.has_waited || confirming().count() == self.reports.len();
        if self.voters.iter().all(is_majority) && candidate == Some(self.me) && is_settled {
            Decision::Campaign
        } else {
            Decision::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openraft_types::log_id;

    const TERM: u64 = 7;
    const THREE: &[&[u64]] = &[&[1, 2, 3]];
    const FIVE: &[&[u64]] = &[&[1, 2, 3, 4, 5]];

    fn down(index: u64) -> LeaderReport {
        LeaderReport { term: TERM, is_down: true, last_log: Some(log_id(TERM, index)) }
    }

    fn up(index: u64) -> LeaderReport {
        LeaderReport { is_down: false, ..down(index) }
    }

    /// Returns the members that campaign if each of them sees these reports.
    fn candidates(voters: &[&[u64]], reports: &[(u64, LeaderReport)], has_waited: bool) -> Vec<u64> {
        let voters: Vec<BTreeSet<_>> = voters.iter().map(|ids| ids.iter().copied().map(MdmId).collect()).collect();
        let reports: BTreeMap<_, _> = reports.iter().map(|(id, report)| (MdmId(*id), *report)).collect();
        let decide = |me| Poll { me, term: TERM, voters: &voters, reports: &reports, has_waited }.decide();
        reports.keys().filter(|me| decide(**me) == Decision::Campaign).map(|me| me.get()).collect()
    }

    #[test]
    fn the_confirming_voter_with_the_longest_log_and_then_the_lowest_id_campaigns() {
        assert_eq!(candidates(THREE, &[(2, down(9)), (3, down(9))], false), [2]);
        assert_eq!(candidates(THREE, &[(2, down(8)), (3, down(9))], false), [3]);
        let older_term = LeaderReport { last_log: Some(log_id(TERM - 1, 20)), ..down(0) };
        assert_eq!(candidates(THREE, &[(2, older_term), (3, down(9))], false), [3]);
    }

    #[test]
    fn a_minority_of_confirming_voters_starts_no_election() {
        assert!(candidates(THREE, &[(2, down(9)), (3, up(9))], true).is_empty());
        assert!(candidates(THREE, &[(2, down(9))], true).is_empty(), "an earlier release does not answer");
        assert!(candidates(FIVE, &[(2, down(9)), (3, down(9)), (4, up(9)), (5, up(9))], true).is_empty());
        assert!(candidates(THREE, &[(2, down(9)), (4, down(9))], true).is_empty(), "a learner does not count");
    }

    #[test]
    fn joint_consensus_needs_a_majority_of_both_voter_sets() {
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        assert!(candidates(joint, &[(2, down(9)), (3, down(9)), (4, down(9))], true).is_empty());
        assert_eq!(candidates(joint, &[(2, down(9)), (3, down(9)), (4, down(9)), (5, down(9))], false), [2]);
    }

    #[test]
    fn a_voter_without_evidence_is_waited_for_briefly_and_an_absent_one_not_at_all() {
        let reports = [(2, up(10)), (3, down(9)), (4, down(9)), (5, down(9))];
        assert!(candidates(FIVE, &reports, false).is_empty());
        assert_eq!(candidates(FIVE, &reports, true), [3]);
        assert_eq!(candidates(FIVE, &reports[1..], false), [3]);
    }

    #[test]
    fn an_election_in_progress_is_not_disrupted() {
        let voted = LeaderReport { term: TERM + 1, ..up(9) };
        assert!(candidates(FIVE, &[(2, down(9)), (3, down(9)), (4, down(9)), (5, voted)], true).is_empty());
    }
}
