//! Examples, and generated groups that are judged by playing through their elections.

use pflex_proto::ids::FaultSetId;
use rand::RngExt as _;

use super::*;
use crate::{
    quorum::{MemberState::*, link},
    test_seeds::{Seeds, rng},
};

const DELAY: Duration = Duration::from_secs(30);

/// Returns the promotion for a group that has not changed for [`DELAY`].
fn due(quorum: &Quorum) -> Option<Promotion> {
    let mut planner = VoterPlanner::default();
    planner.plan(quorum, DELAY, Duration::ZERO);
    planner.plan(quorum, DELAY, DELAY)
}

fn swaps(old: u64, weakness: Weakness, spare: u64) -> Option<Promotion> {
    Some(Promotion { spare: MdmId(spare), replaces: Some((MdmId(old), weakness)) })
}

fn set_voters(quorum: &mut Quorum, voters: BTreeSet<MdmId>) {
    for member in &mut quorum.members {
        member.role = if voters.contains(&member.id) { MemberRole::Voter } else { MemberRole::Spare };
    }
    quorum.voter_sets = vec![voters];
}

#[test]
fn only_a_live_spare_replaces_a_voter_that_stayed_down_and_only_with_a_quorum() {
    let swap = |voters, spares, delay| {
        VoterPlanner::default().plan(&Quorum::sample(voters, spares), Duration::from_secs(delay), Duration::ZERO)
    };
    assert_eq!(swap(&[Up, Unreachable, Up], &[Stalled, Up], 30), swaps(2, Weakness::Down, 5));
    assert_eq!(swap(&[Up, Up, Stalled], &[Up], 30), swaps(3, Weakness::Down, 4));
    assert_eq!(swap(&[Up, Unreachable, Up], &[Up], 90), None, "too early");
    assert_eq!(swap(&[Up, Unreachable, Up], &[Up], 0), None, "turned off");
    assert_eq!(swap(&[Up, Unknown, Up], &[Up], 30), None, "the voter may be up");
    assert_eq!(swap(&[Up, Unreachable, Up], &[Unknown], 30), None, "the spare may be down");
    assert_eq!(swap(&[Up, Stalled, Stalled], &[Up], 30), None, "no quorum");
}

#[test]
fn a_voter_that_keeps_failing_gives_way_only_to_a_clearly_better_spare() {
    let plan = |failures: [usize; 5]| {
        let mut quorum = Quorum::sample(&[Up; 3], &[Up; 2]);
        quorum.members.iter_mut().zip(failures).for_each(|(member, count)| member.stability.failures = count);
        VoterPlanner::default().plan(&quorum, DELAY, Duration::ZERO)
    };
    assert_eq!(plan([0, 3, 0, 1, 0]), swaps(2, Weakness::Unstable, 5));
    assert_eq!(plan([0, 2, 0, 0, 0]), None);
    assert_eq!(plan([0, 9, 0, 2, 3]), None);
}

#[test]
fn an_even_number_is_completed_once_it_has_lasted() {
    let even = Quorum::sample(&[Up; 4], &[Up]);
    let odd = Quorum::sample(&[Up; 5], &[Up]);
    let mut planner = VoterPlanner::default();
    let mut spare = |quorum, second| planner.plan(quorum, DELAY, Duration::from_secs(second)).map(|it| it.spare.get());
    let steps = [(&even, 0), (&even, 29), (&odd, 30), (&even, 31), (&even, 60), (&even, 61)];
    assert_eq!(steps.map(|(quorum, second)| spare(quorum, second)), [None, None, None, None, None, Some(5)]);
}

#[test]
fn a_cut_link_or_a_slow_disk_moves_a_vote() {
    let mut quorum = Quorum::sample(&[Up; 3], &[Up]);
    quorum.cut_links = [link(MdmId(2), MdmId(3)), link(MdmId(3), MdmId(4))].into();
    assert_eq!(due(&quorum), swaps(3, Weakness::CutLink, 4));
    quorum.cut_links.clear();
    quorum.members[1].slow_sync = Some(Duration::from_secs(2));
    assert_eq!(due(&quorum), swaps(2, Weakness::Slow, 4));
}

/// Returns a group that MDM 1 leads, with members that are down, unstable or slow, and cut links between followers.
fn generate(seed: u64) -> Quorum {
    let mut random = rng(seed);
    let voters = random.random_range(1..=6);
    let spares = random.random_range(0..=3);
    let mut state = |index| if index > 0 && random.random_bool(0.15) { Unreachable } else { Up };
    let states: Vec<_> = (0..voters + spares).map(&mut state).collect();
    let mut quorum = Quorum::sample(&states[..voters], &states[voters..]);
    let cut_rate = [0.0, 0.1, 0.3][random.random_range(0..3)];
    for member in &mut quorum.members {
        member.stability.failures = [0, 0, 0, 1, 2, 5][random.random_range(0..6)];
        member.slow_sync = random.random_bool(0.1).then_some(Duration::from_secs(2));
        let cut = (2..member.id.get()).filter(|_| random.random_bool(cut_rate));
        quorum.cut_links.extend(cut.map(|other| link(member.id, MdmId(other))));
    }
    let sets = random.random_range(0..=4);
    for member in &mut quorum.members {
        member.fault_set = Some(FaultSetId(random.random_range(0..=sets))).filter(|set| set.get() != 0);
    }
    quorum
}

/// The oracle: tries each set of failures, and each order of the survivors' logs, with Raft's rule for votes.
fn survived(quorum: &Quorum, voters: &BTreeSet<MdmId>) -> Option<usize> {
    /// Whether no candidate wins in some order of the logs that begins with `older`.
    fn can_deadlock(quorum: &Quorum, older: &[MdmId], rest: &[MdmId], needed: usize) -> bool {
        let continues_with = |next: &MdmId| {
            let votes = 1 + older.iter().filter(|voter| !quorum.cut_links.contains(&link(**voter, *next))).count();
            let rest: Vec<_> = rest.iter().copied().filter(|id| id != next).collect();
            votes < needed && can_deadlock(quorum, &[older, &[*next]].concat(), &rest, needed)
        };
        rest.is_empty() || rest.iter().any(continues_with)
    }
    let up: Vec<_> = voters.iter().copied().filter(|id| quorum.member(*id).unwrap().is_up()).collect();
    let needed = voters.len() / 2 + 1;
    let is_fatal = |failed: &u32| {
        let left: Vec<_> = (0..up.len()).filter(|at| failed & (1 << at) == 0).map(|at| up[at]).collect();
        can_deadlock(quorum, &[], &left, needed)
    };
    let fewest = (0..1_u32 << up.len()).filter(is_fatal).map(u32::count_ones).min().unwrap();
    (up.len() >= needed).then_some(fewest.saturating_sub(1) as usize)
}

#[test]
fn the_failures_survived_are_those_after_which_every_election_succeeds() {
    let mut lowered_by_links = 0;
    for quorum in Seeds::half_fixed(400).map(generate) {
        assert_eq!(quorum.failures_survived(), survived(&quorum, &voter_ids(&quorum)), "{quorum:?}");
        let whole = Quorum { cut_links: BTreeSet::new(), ..quorum.clone() };
        lowered_by_links += usize::from(quorum.failures_survived() < whole.failures_survived());
    }
    assert!(lowered_by_links > 0);
}

#[test]
fn promotions_never_weaken_the_group_and_end_when_no_swap_would_help() {
    let mut causes = Vec::new();
    for mut quorum in Seeds::half_fixed(400).map(generate) {
        let mut seen = vec![voter_ids(&quorum)];
        while let Some(promotion) = due(&quorum) {
            let before = voter_ids(&quorum);
            let after = promotion.voters(&quorum);
            assert!(quorum.member(promotion.spare).unwrap().is_up(), "{promotion:?}");
            assert!(survived(&quorum, &after) >= survived(&quorum, &before), "{promotion:?} in {quorum:?}");
            assert!(after.len() == before.len() || after.len() == before.len() | 1, "{promotion:?}");
            assert!(!seen.contains(&after), "{promotion:?} returns to earlier voters: {seen:?}");
            seen.push(after.clone());
            causes.push(promotion.replaces.map(|(_, weakness)| weakness));
            set_voters(&mut quorum, after);
        }
        let voters = voter_ids(&quorum);
        let Some(strength) = survived(&quorum, &voters) else { continue };
        for spare in quorum.spares().filter(|spare| spare.is_up()) {
            let with_spare = |mut voters: BTreeSet<MdmId>| {
                voters.insert(spare.id);
                survived(&quorum, &voters)
            };
            assert!(voters.len() % 2 == 1 || with_spare(voters.clone()) < Some(strength), "{quorum:?}");
            for voter in quorum.voters() {
                let is_better = spare.stability.failures <= 1
                    && spare.slow_sync.is_none()
                    && (voter.stability.failures >= 3 || voter.slow_sync.is_some());
                let after = with_spare(without(&voters, voter.id));
                let is_due =
                    if voter.is_down() || is_better { after >= Some(strength) } else { after > Some(strength) };
                assert!(!is_due, "MDM {} should replace MDM {} in {quorum:?}", spare.id, voter.id);
            }
        }
    }
    let all = [Weakness::Down, Weakness::Unstable, Weakness::Slow, Weakness::CutLink, Weakness::Crowded].map(Some);
    assert!(all.iter().chain([&None]).all(|cause| causes.contains(cause)), "{causes:?}");
}

#[test]
fn a_removal_keeps_what_strength_the_spares_can_give_and_a_shrunk_group_stays_small() {
    for quorum in Seeds::new(300).map(generate).filter(|quorum| quorum.voters().count() > 1) {
        let before = voter_ids(&quorum);
        let id = MdmId(2);
        let after = voters_after_removal(&quorum, id, false);
        let remaining = without(&before, id);
        assert!(after.is_superset(&remaining) && !after.contains(&id) && after.len() <= before.len());
        assert!(survived(&quorum, &after) >= survived(&quorum, &remaining), "{quorum:?}");
        for spare in quorum.spares().filter(|spare| spare.is_up() && before.len() % 2 == 1) {
            let other = remaining.iter().copied().chain([spare.id]).collect();
            assert!(survived(&quorum, &after) >= survived(&quorum, &other), "{quorum:?}");
        }

        let shrunk = voters_after_removal(&quorum, id, true);
        let mut quorum = quorum;
        assert!(shrunk.is_subset(&remaining) && shrunk.contains(&MdmId(1)) && shrunk.len() + 2 >= before.len());
        quorum.members.retain(|member| member.id != id);
        set_voters(&mut quorum, shrunk);
        assert!(due(&quorum).is_none_or(|promotion| promotion.replaces.is_some()), "{quorum:?}");
    }
}

/// Returns the votes of the fault set that has most.
fn most_votes(quorum: &Quorum, voters: &BTreeSet<MdmId>) -> usize {
    let set_of = |id: &MdmId| quorum.member(*id).unwrap().fault_set;
    let votes = |id: &MdmId| voters.iter().filter(|other| set_of(id).is_some() && set_of(other) == set_of(id)).count();
    voters.iter().map(votes).max().unwrap().max(1)
}

fn settle(quorum: &mut Quorum) {
    while let Some(promotion) = due(quorum) {
        let voters = promotion.voters(quorum);
        set_voters(quorum, voters);
    }
}

#[test]
fn sound_members_end_with_the_best_spread_of_votes_over_fault_sets() {
    for generated in Seeds::half_fixed(400).map(generate) {
        let mut quorum = Quorum::sample(&vec![Up; generated.voters().count()], &vec![Up; generated.spares().count()]);
        quorum.members.iter_mut().zip(&generated.members).for_each(|(member, like)| member.fault_set = like.fault_set);
        settle(&mut quorum);
        let voters = voter_ids(&quorum);
        let all = quorum.members.len() as u64;
        let subset = |bits: u32| BTreeSet::from_iter((1..=all).filter(|id| bits & (1 << (id - 1)) != 0).map(MdmId));
        let choices = (0..1 << all).map(subset).filter(|choice| choice.len() == voters.len());
        let best = choices.map(|choice| most_votes(&quorum, &choice)).min();
        assert_eq!(Some(most_votes(&quorum, &voters)), best, "{quorum:?}");
    }
}

#[test]
fn votes_leave_a_lost_rack_and_return_with_it() {
    let mut quorum = Quorum::sample(&[Up; 5], &[Up; 4]);
    (0..).zip(&mut quorum.members).for_each(|(at, member)| member.fault_set = Some(FaultSetId(at / 3 + 1)));
    let mut votes_with_rack3 = |state| {
        quorum.members[6..].iter_mut().for_each(|member| (member.state, member.down_for) = (state, DELAY));
        settle(&mut quorum);
        [1, 2, 3].map(|rack| quorum.voters().filter(|voter| voter.fault_set == Some(FaultSetId(rack))).count())
    };
    assert_eq!(votes_with_rack3(Up), [2, 2, 1]);
    assert_eq!(votes_with_rack3(Unreachable), [3, 2, 0]);
    assert_eq!(votes_with_rack3(Up), [2, 2, 1]);
}

#[test]
fn a_spare_in_maintenance_replaces_only_a_voter_that_is_down() {
    let mut quorum = Quorum::sample(&[Up; 3], &[Up]);
    quorum.members[1].slow_sync = Some(Duration::from_secs(2));
    quorum.members[3].is_in_maintenance = true;
    assert_eq!(due(&quorum), None);
    quorum.members[2].state = Unreachable;
    quorum.members[2].down_for = DELAY;
    assert_eq!(due(&quorum), swaps(3, Weakness::Down, 4));
}

#[test]
fn a_witness_leads_only_while_no_other_voter_is_fit_to() {
    let mut quorum = Quorum::sample(&[Up, Unreachable, Up], &[Up]);
    let successor = |quorum: &Quorum| successor_of_witness(quorum, |_, _| false);
    assert_eq!(successor(&quorum), None);
    quorum.members[0].is_witness = true;
    assert_eq!(successor(&quorum), Some(MdmId(3)));
    assert_eq!(successor_of_witness(&quorum, |a, b| link(a, b) == (MdmId(1), MdmId(3))), None);
    quorum.members[2].is_witness = true;
    assert_eq!(successor(&quorum), None);
}
