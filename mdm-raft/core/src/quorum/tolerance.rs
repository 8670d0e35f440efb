//! How many voters may fail, given which of them reach each other.
//!
//! A candidate needs the votes of a majority that it reaches and whose logs are no newer than its own. Any voter may
//! have the oldest log. So an election is certain to succeed only if some voters each reach a majority among
//! themselves: the one with the newest log then wins.

use std::collections::BTreeSet;

use pflex_proto::ids::MdmId;

use super::{Link, Member, Quorum, link};

impl Quorum {
    /// Returns how many more voters may fail, whichever they are, or `None` if no majority is up.
    pub fn failures_survived(&self) -> Option<usize> {
        self.margin(Member::is_up)
    }

    /// Like [`failures_survived`](Self::failures_survived), if `voters` had the votes.
    pub fn failures_survived_by(&self, voters: &BTreeSet<MdmId>) -> Option<usize> {
        self.margin_of(voters, Member::is_up)
    }

    /// Whether a leader is certain to be elected after the members that are `lost` have failed.
    pub fn survives_loss_of(&self, is_lost: impl Fn(&Member) -> bool) -> bool {
        self.voter_sets.iter().all(|voters| {
            let left = voters.iter().copied().filter(|id| self.member(*id).is_some_and(|member| !is_lost(member)));
            self.elects_after(&left.collect::<Vec<_>>(), voters.len() / 2 + 1, 0)
        })
    }

    /// Returns a cut link among `voters`, if such links could keep them from electing a leader.
    pub fn link_that_splits(&self, voters: &BTreeSet<MdmId>) -> Option<Link> {
        let up: Vec<_> = voters.iter().copied().filter(|id| self.member(*id).is_some_and(|it| !it.is_down())).collect();
        let cut = self.cut_links.iter().find(|(a, b)| up.contains(a) && up.contains(b))?;
        (!self.elects_after(&up, voters.len() / 2 + 1, 0)).then_some(*cut)
    }

    /// Like [`failures_survived`](Self::failures_survived), if the members that `count` are up.
    pub(crate) fn margin(&self, counts: fn(&Member) -> bool) -> Option<usize> {
        self.voter_sets.iter().map(|voters| self.margin_of(voters, counts)).min().flatten()
    }

    fn margin_of(&self, voters: &BTreeSet<MdmId>, counts: fn(&Member) -> bool) -> Option<usize> {
        let up: Vec<_> = voters.iter().copied().filter(|id| self.member(*id).is_some_and(counts)).collect();
        let needed = voters.len() / 2 + 1;
        let most = up.len().checked_sub(needed)?;
        if self.cut_links.is_empty() {
            return Some(most);
        }
        Some((1..=most).take_while(|failures| self.elects_after(&up, needed, *failures)).count())
    }

    /// Whether `up` is certain to elect a leader after any `failures` of its members.
    fn elects_after(&self, up: &[MdmId], needed: usize, failures: usize) -> bool {
        let without = |id: &MdmId| Vec::from_iter(up.iter().copied().filter(|other| other != id));
        if failures > 0 {
            return up.iter().all(|id| self.elects_after(&without(id), needed, failures - 1));
        }
        let reach = |id: MdmId| up.iter().filter(|other| !self.cut_links.contains(&link(id, **other))).count();
        match up.iter().find(|id| reach(**id) < needed) {
            Some(weak) => self.elects_after(&without(weak), needed, 0),
            None => !up.is_empty(),
        }
    }
}
