//! Decides how many MDMs vote, and which.
//!
//! **The number** is odd where spares allow it: two voters fail with either one, and four survive no more failures than
//! three. It follows from the membership alone, so an operator who has shrunk the group has no setting to correct.
//!
//! **The choice.** No automatic change lowers the number of failures that the group survives. Each swap raises that
//! number, or else the number of voters that are up, or else that of sound voters, or else it spreads the votes more
//! evenly over fault sets. So while the members stay as they are, the swaps come to an end, and none is undone.

#[cfg(test)]
mod tests;

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use pflex_proto::ids::MdmId;

use crate::quorum::{Member, MemberRole, Quorum, link};

/// Each voter adds replication work to every write, and seven already tolerate three failures.
pub const MAX_VOTERS: usize = 7;
/// Hosts that join raise the voters to this number, which survives two failures.
const MAX_VOTERS_BY_JOINING: usize = 5;
/// A spare that lacks more log entries than this is the last choice.
const MAX_LAG: u64 = 1_000;

/// Gives a spare a vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Promotion {
    pub spare: MdmId,
    /// The voter that becomes a spare, and why. `None` if the vote completes an even number.
    pub replaces: Option<(MdmId, Weakness)>,
}

/// Why a voter gives up its vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Weakness {
    Down,
    Unstable,
    Slow,
    CutLink,
    /// Its fault set has more votes than necessary.
    Crowded,
}

/// Plans the automatic changes of one leadership.
#[derive(Default)]
pub struct VoterPlanner {
    /// The promotion that is waiting for its delay, and since when.
    pending: Option<(Promotion, Duration)>,
}

impl Promotion {
    /// Returns the voters after this promotion.
    pub fn voters(self, quorum: &Quorum) -> BTreeSet<MdmId> {
        let stays = |id: &MdmId| self.replaces.is_none_or(|(old, _)| old != *id);
        voter_ids(quorum).into_iter().filter(stays).chain([self.spare]).collect()
    }
}

impl VoterPlanner {
    /// Returns the promotion that is due at `now`, on any monotonic clock. `delay` is how long a fault must last; zero
    /// turns the planner off.
    pub fn plan(&mut self, quorum: &Quorum, delay: Duration, now: Duration) -> Option<Promotion> {
        let pending = self.pending.take();
        if delay.is_zero() || quorum.voter_sets.len() != 1 || quorum.failures_survived().is_none() {
            return None;
        }
        // These faults have lasted already.
        let overdue = swap(quorum, Weakness::Down, |voter| voter.is_down() && voter.down_for >= delay)
            .or_else(|| swap(quorum, Weakness::Unstable, |voter| voter.stability.is_unstable()));
        if overdue.is_some() {
            return overdue;
        }
        // The delay also lets an operator add two voters, one after the other.
        let promotion = completion(quorum)
            .or_else(|| swap(quorum, Weakness::Slow, |voter| voter.is_up() && voter.slow_sync.is_some()))
            .or_else(|| swap(quorum, Weakness::CutLink, |voter| voter.is_up() && !quorum.cut_links.is_empty()))
            .or_else(|| swap(quorum, Weakness::Crowded, |voter| voter.is_up() && voter.fault_set.is_some()))?;
        let since =
            pending.filter(|(waiting, _)| waiting.replaces == promotion.replaces).map_or(now, |(_, since)| since);
        self.pending = Some((promotion, since));
        (now.saturating_sub(since) >= delay).then_some(promotion)
    }
}

/// Returns how many members should vote in a group of `voters` and `spares`.
pub const fn wanted_voters(voters: usize, spares: usize) -> usize {
    if voters.is_multiple_of(2) && voters < MAX_VOTERS && spares > 0 { voters + 1 } else { voters }
}

/// Like [`wanted_voters`], when a host has just joined as one of the `spares`: those then get their votes in pairs.
pub const fn wanted_voters_after_join(voters: usize, spares: usize) -> usize {
    if !voters.is_multiple_of(2) && voters < MAX_VOTERS_BY_JOINING && spares >= 2 {
        voters + 2
    } else {
        wanted_voters(voters, spares)
    }
}

/// Returns the spare that is the best additional voter.
pub fn next_voter(quorum: &Quorum) -> Option<MdmId> {
    best_spare(quorum, &voter_ids(quorum), |_| true).map(|(spare, _)| spare)
}

/// Returns the voters after the removal of the voter `id`. If an even number remains, a spare takes the free vote; with
/// `shrink`, the weakest voter gives up its vote instead, so that no spare undoes the removal later.
pub fn voters_after_removal(quorum: &Quorum, id: MdmId, shrink: bool) -> BTreeSet<MdmId> {
    let mut voters = without(&voter_ids(quorum), id);
    if wanted_voters(voters.len(), quorum.spares().count()) == voters.len() {
        return voters;
    }
    if shrink {
        let candidates = quorum.voters().filter(|voter| voter.id != id && Some(voter.id) != quorum.leader);
        let weakest = candidates
            .max_by_key(|it| (quorum.failures_survived_by(&without(&voters, it.id)), !it.is_up(), flaws(it), it.id));
        return weakest.map_or_else(|| voters.clone(), |weakest| without(&voters, weakest.id));
    }
    let otherwise = quorum.failures_survived_by(&voters);
    let spare = best_spare(quorum, &voters, |_| true).filter(|(_, survived)| *survived >= otherwise);
    voters.extend(spare.map(|(spare, _)| spare));
    voters
}

/// Returns the voter to which a witness that leads hands over. `is_lossy` judges a link.
pub fn successor_of_witness(quorum: &Quorum, is_lossy: impl Fn(MdmId, MdmId) -> bool) -> Option<MdmId> {
    let leader = quorum.leader.and_then(|id| quorum.member(id)).filter(|leader| leader.is_witness)?;
    // A voter with a bad link or a weakness would only lose the leadership again.
    let is_bad = |a, b| quorum.cut_links.contains(&link(a, b)) || is_lossy(a, b);
    let is_linked = |id| quorum.voters().filter(|it| it.is_up() && it.id != id).all(|it| !is_bad(id, it.id));
    let is_fit = |it: &&Member| {
        it.is_up() && it.lag <= MAX_LAG && !it.stability.is_unstable() && it.slow_sync.is_none() && is_linked(it.id)
    };
    let others = quorum.voters().filter(|voter| voter.id != leader.id && !voter.is_witness).filter(is_fit);
    others.min_by_key(|voter| (voter.is_in_maintenance, voter.lag, voter.id)).map(|voter| voter.id)
}

/// Whether the group would survive fewer failures with `voters` than it does now.
pub fn weakens(quorum: &Quorum, voters: &BTreeSet<MdmId>) -> bool {
    quorum.failures_survived_by(voters) < quorum.failures_survived()
}

fn completion(quorum: &Quorum) -> Option<Promotion> {
    let voters = quorum.voters().count();
    let is_adding = quorum.members.iter().any(|member| member.role == MemberRole::Learner && member.is_up());
    if is_adding || wanted_voters(voters, quorum.spares().count()) == voters {
        return None;
    }
    Some(Promotion { spare: next_voter(quorum)?, replaces: None }).filter(|it| !weakens(quorum, &it.voters(quorum)))
}

/// Returns the best swap of a voter that `has` the `weakness`, if one helps.
fn swap(quorum: &Quorum, weakness: Weakness, has: impl Fn(&Member) -> bool) -> Option<Promotion> {
    let voters = voter_ids(quorum);
    let before = quorum.failures_survived();
    let is_fit = |spare: &Member| match weakness {
        Weakness::Down => true,
        // A spare that may stop at any moment is better only than a voter that has stopped.
        _ if spare.is_in_maintenance => false,
        Weakness::CutLink => true,
        Weakness::Unstable | Weakness::Slow | Weakness::Crowded => {
            spare.stability.is_proven() && spare.slow_sync.is_none()
        }
    };
    let helps = |after: Option<usize>| after > before || (after == before && weakness != Weakness::CutLink);
    let swaps = quorum.voters().filter(|voter| has(voter)).filter_map(|old| {
        let others = without(&voters, old.id);
        let gain = |spare: &Member| crowding(quorum, &others, old) as i64 - crowding(quorum, &others, spare) as i64;
        let suits = |spare: &Member| is_fit(spare) && (weakness != Weakness::Crowded || gain(spare) > 0);
        let (spare, after) = best_spare(quorum, &others, suits)?;
        helps(after).then_some((old, spare, (after, gain(quorum.member(spare)?))))
    });
    // The leader goes last, because it has to hand over first.
    let (old, spare, _) =
        swaps.max_by_key(|(old, _, effect)| (*effect, Some(old.id) != quorum.leader, old.down_for, flaws(old)))?;
    Some(Promotion { spare, replaces: Some((old.id, weakness)) })
}

/// Returns the best spare to vote with `voters`, and the failures that they survive together.
fn best_spare(
    quorum: &Quorum,
    voters: &BTreeSet<MdmId>,
    is_fit: impl Fn(&Member) -> bool,
) -> Option<(MdmId, Option<usize>)> {
    let survived = |spare: &Member| quorum.failures_survived_by(&voters.iter().copied().chain([spare.id]).collect());
    let spares = quorum.spares().filter(|spare| spare.is_up() && is_fit(spare));
    let best = spares.map(|spare| (spare, survived(spare))).min_by_key(|(spare, survived)| {
        (
            Reverse(*survived),
            spare.is_in_maintenance,
            spare.lag > MAX_LAG,
            flaws(spare),
            crowding(quorum, voters, spare),
            spare.id,
        )
    });
    best.map(|(spare, survived)| (spare.id, survived))
}

/// Returns how many of `voters` are in the fault set of `member`.
fn crowding(quorum: &Quorum, voters: &BTreeSet<MdmId>, member: &Member) -> usize {
    let is_beside = |other: &&Member| other.fault_set.is_some() && other.fault_set == member.fault_set;
    voters.iter().filter_map(|id| quorum.member(*id)).filter(is_beside).count()
}

/// Orders members from the best to the worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Flaws {
    is_unstable: bool,
    syncs_slowly: bool,
    failures: usize,
}

const fn flaws(member: &Member) -> Flaws {
    Flaws {
        is_unstable: member.stability.is_unstable(),
        syncs_slowly: member.slow_sync.is_some(),
        failures: member.stability.failures,
    }
}

fn voter_ids(quorum: &Quorum) -> BTreeSet<MdmId> {
    quorum.voters().map(|voter| voter.id).collect()
}

fn without(voters: &BTreeSet<MdmId>, id: MdmId) -> BTreeSet<MdmId> {
    voters.iter().copied().filter(|voter| *voter != id).collect()
}
