//! Findings about the MDMs.

use std::{collections::BTreeSet, time::Duration};

use pflex_base::display::format_duration;
use pflex_proto::ids::MdmId;

use super::{Code, Finding, Noun, Object, Severity, remote_host};
use crate::{
    planner::voters::{next_voter, wanted_voters},
    quorum::{MAX_SILENCE, Member, MemberRole, MemberState, MemberStatus, Quorum, link, stability::FAILURE_WINDOW},
    state::limits::TOKEN_LIFETIME_MS,
};

/// An unstable member degrades the cluster until it has been up for this long. After that it is a notice, so that a
/// repair shows at once and not only when the failures have aged.
const PROBATION: Duration = Duration::from_secs(5);

pub(super) fn findings(quorum: &Quorum, grace: Duration) -> Vec<Finding> {
    let outsider = |cause| vec![Finding::critical(Code::NotAMember, Noun::Mdm.named(quorum.viewer), cause)];
    match quorum.standing {
        MemberStatus::Member => {}
        MemberStatus::Waiting => {
            return outsider("waiting to be added to the cluster; run `pflex mdm add` against the other MDMs");
        }
        MemberStatus::Removed => {
            return outsider("removed from the cluster and can be stopped; its view of the cluster is outdated");
        }
    }
    let mut found: Vec<_> = quorum.members.iter().filter_map(|it| member(quorum, it)).collect();
    found.extend(quorum.members.iter().flat_map(|it| [unstable(it), slow(it)]).flatten());
    found.extend(cut_links(quorum));
    found.extend(majority(quorum, grace));
    found.extend(missing_voter(quorum));
    found.extend(single_point_of_failure(quorum, grace));
    if let [old, .., new] = quorum.voter_sets.as_slice() {
        let old = list(old.iter().copied());
        let new = list(new.iter().copied());
        let cause = format!("a membership change is in progress: a quorum needs majorities of both {old} and {new}");
        found.push(Finding::warning(Code::MembershipChanging, Object::MDM_GROUP, cause));
    }
    if !quorum.is_leaders_view() {
        let cause = format!("this is the last state known to MDM {}; usage and stalls are unknown", quorum.viewer);
        found.push(Finding::notice(Code::StaleView, Object::MDM_GROUP, cause));
    }
    found
}

fn member(quorum: &Quorum, member: &Member) -> Option<Finding> {
    let (code, cause) = match member.state {
        MemberState::Up => return None,
        MemberState::Unreachable => (Code::MdmDown, "down (unreachable)"),
        MemberState::Stalled => (Code::MdmStalled, "down (it answers, but stores no log entries)"),
        MemberState::Unknown if quorum.is_cut_off => (Code::MdmUnknown, "unknown (it does not answer this MDM)"),
        MemberState::Unknown => (Code::MdmUnknown, "unknown (it has not answered the new leader yet)"),
    };
    let name = member.name();
    let finding = about(member, code, Severity::Warning, cause);
    Some(match member.role {
        MemberRole::Voter => finding,
        MemberRole::Spare | MemberRole::Learner => {
            finding.with_remedy(format!("it has no vote: start it, or run `pflex mdm remove {name}`"))
        }
    })
}

fn about(member: &Member, code: Code, severity: Severity, cause: impl Into<String>) -> Finding {
    Finding::new(code, severity, Noun::Mdm.named(member.id), cause).related_to(Noun::Mdm.named(member.name()))
}

fn unstable(member: &Member) -> Option<Finding> {
    let stability = Some(member.stability).filter(|it| it.is_unstable())?;
    let severity = if stability.up_for < PROBATION { Severity::Warning } else { Severity::Info };
    let cause = format!("failed or restarted {} times in {}", stability.failures, format_duration(FAILURE_WINDOW));
    Some(about(member, Code::MdmUnstable, severity, cause))
}

fn slow(member: &Member) -> Option<Finding> {
    let sync = member.slow_sync.filter(|_| member.is_up())?;
    let cause = format!("its disk takes {} to sync the log", format_duration(sync));
    Some(about(member, Code::MdmSlow, Severity::Warning, cause))
}

/// Returns a finding for each member with cut links, which names each link once.
fn cut_links(quorum: &Quorum) -> Vec<Finding> {
    let up = || quorum.members.iter().filter(|member| member.is_up());
    let is_cut_from_leader = |a: MdmId, b: MdmId| {
        quorum.is_cut_off && quorum.leader.is_some_and(|leader| link(a, b) == link(quorum.viewer, leader))
    };
    let finding = |member: &Member| {
        let is_cut = |other: &&Member| {
            quorum.cut_links.contains(&(member.id, other.id)) && !is_cut_from_leader(member.id, other.id)
        };
        let others: Vec<_> = up().filter(is_cut).collect();
        let cause = format!("its link to {} is down, although they run", list(others.iter().map(|other| other.id)));
        let mut finding = about(member, Code::MdmLinkDown, Severity::Warning, cause);
        finding.related.extend(others.iter().flat_map(|it| [Noun::Mdm.named(it.id), Noun::Mdm.named(it.name())]));
        (!others.is_empty()).then_some(finding)
    };
    let mut found: Vec<_> = up().filter_map(finding).collect();
    let unreachable = quorum.members.iter().filter(|member| member.state == MemberState::Unreachable);
    for member in unreachable.filter(|it| !it.is_refusing && quorum.cut_links.contains(&link(quorum.viewer, it.id))) {
        let cause = format!("it runs and answers other MDMs, but its link to MDM {} is down", quorum.viewer);
        found.push(about(member, Code::MdmLinkDown, Severity::Warning, cause));
    }
    if let Some(leader) = quorum.leader.filter(|_| quorum.is_cut_off) {
        let cause = format!(
            "MDM {} does not hear the leader, MDM {leader}, but other MDMs do: it is cut off, or was removed",
            quorum.viewer
        );
        found.push(Finding::warning(Code::MdmLinkDown, Object::MDM_GROUP, cause).with_age(quorum.silence));
    }
    found
}

/// Judges the voter set with the least margin.
fn majority(quorum: &Quorum, grace: Duration) -> Vec<Finding> {
    let count = |voters: &BTreeSet<MdmId>| {
        let down = quorum.voters().filter(|member| member.is_down() && voters.contains(&member.id)).count();
        (voters.len() - down, voters.len(), voters.len() / 2 + 1)
    };
    let weakest = quorum.voter_sets.iter().map(count).min_by_key(|(up, _, needed)| *up as i64 - *needed as i64);
    let Some((up, all, needed)) = weakest else { return Vec::new() };
    let votes = format!("{up} of {all} MDMs are active and {needed} are needed");
    let at_risk =
        |why: &str| vec![Finding::warning(Code::QuorumAtRisk, Object::MDM_GROUP, format!("quorum is at risk: {why}"))];
    // A follower that hears a leader may merely be cut off from the other followers.
    if up < needed && quorum.leader.is_none_or(|leader| leader == quorum.viewer) {
        let missing = || quorum.voters().filter(|member| member.is_down());
        let remedy = format!(
            "start {}; if they are lost for good, run `pflex mdm recover mdm{}`",
            list(missing().map(|member| member.id)),
            quorum.best_survivor()
        );
        let cause = match quorum.may_have_unseen_quorum() {
            true => {
                format!("MDM {} has no quorum: it reaches {up} of {all} MDMs and {needed} are needed", quorum.viewer)
            }
            false => format!("no quorum: {votes}"),
        };
        // A leader whose followers cannot store anything still hears them.
        let age = missing().map(|member| member.down_for).min().unwrap_or_default().max(quorum.silence);
        vec![
            Finding::critical(Code::NoQuorum, Object::MDM_GROUP, cause).with_remedy(remedy).with_age(age),
            io(quorum, age, grace),
        ]
    } else if quorum.leader.is_none() {
        let cause = "no leader is elected, so the cluster accepts no changes";
        let lost = Finding::critical(Code::NoLeader, Object::MDM_GROUP, cause).with_remedy(Code::NoLeader.remedy());
        [lost.with_age(quorum.silence)]
            .into_iter()
            .chain((quorum.silence >= MAX_SILENCE).then(|| io(quorum, quorum.silence, grace)))
            .collect()
    } else if up < all && up <= needed {
        at_risk(&votes)
    } else if up > needed && quorum.margin(|member| !member.is_down()) == Some(0) {
        at_risk("links between the MDMs are down, so one failure may leave no connected majority")
    } else {
        Vec::new()
    }
}

/// Says what an outage of this length means for IO. Each token expires at its own time, so only a bound is known.
fn io(quorum: &Quorum, outage: Duration, grace: Duration) -> Finding {
    let whole = |time: Duration| format_duration(Duration::from_secs(time.as_secs().max(1)));
    let lifetime = Duration::from_millis(TOKEN_LIFETIME_MS) + grace;
    let cause = format!("no contact with a quorum for {}", whole(outage));
    let unknown = |why: String| {
        Finding::critical(Code::IoUnknown, Object::MDM_GROUP, format!("it is unknown whether IO continues: {why}"))
            .with_age(outage)
    };
    if quorum.may_have_unseen_quorum() {
        let silent = list(quorum.voters().filter(|it| it.is_down() && !it.is_refusing).map(|it| it.id));
        let otherwise = match lifetime.checked_sub(outage) {
            None => "have expired".to_owned(),
            Some(left) if quorum.has_had_quorum => format!("expire within {}", whole(left)),
            Some(_) => "may have expired".to_owned(),
        };
        return unknown(format!("{silent} do not answer, and may have a quorum; if not, its tokens {otherwise}"));
    }
    match outage.checked_sub(lifetime) {
        Some(age) => Finding::critical(
            Code::IoStopped,
            Object::MDM_GROUP,
            format!("IO has stopped, because its tokens have expired: {cause}"),
        )
        .with_age(age),
        None if !quorum.has_had_quorum => {
            unknown("no running MDM has had a quorum since it started, so its tokens may have expired".to_owned())
        }
        None => {
            let when = if grace.is_zero() { "as its tokens expire" } else { "when its grace ends" };
            let cause = format!("IO stops {when}, in {} at the latest: {cause}", whole(lifetime - outage));
            Finding::critical(Code::IoStopping, Object::MDM_GROUP, cause).with_age(outage)
        }
    }
}

/// Four or six voters still survive a failure, and are usual while voters are added, so they get only a notice.
fn missing_voter(quorum: &Quorum) -> Option<Finding> {
    let voters = quorum.voters().count();
    let wanted = wanted_voters(voters, quorum.spares().count());
    if wanted == voters || quorum.voter_sets.len() != 1 {
        return None;
    }
    let remedy = match next_voter(quorum) {
        Some(spare) => format!("run `pflex mdm add mdm{spare}`, or wait for mdm.replace_after_ms"),
        None => "start a spare".to_owned(),
    };
    let severity = if voters < 3 { Severity::Warning } else { Severity::Info };
    let cause = format!("{voters} MDMs vote; with a spare, {wanted} would survive one more failure");
    Some(Finding::new(Code::VotersMissing, severity, Object::MDM_GROUP, cause).with_remedy(remedy))
}

fn single_point_of_failure(quorum: &Quorum, grace: Duration) -> Option<Finding> {
    let when = if grace.is_zero() { "within a minute".to_owned() } else { format!("after {}", format_duration(grace)) };
    let all = quorum.voters().count();
    let cost = format!("stops all changes, and all IO {when}");
    if all < 3 {
        return Some(
            Finding::notice(Code::SingleMdm, Object::MDM_GROUP, format!("one MDM failure {cost}"))
                .with_remedy(Code::SingleMdm.remedy()),
        );
    }
    let hosts = || quorum.voters().filter_map(|member| remote_host(&member.node.api_address));
    let host = hosts().find(|host| 2 * hosts().filter(|other| other == host).count() >= all)?;
    Some(Finding::notice(
        Code::SingleHost,
        Object::MDM_GROUP,
        format!("the quorum needs host {host}, whose failure {cost}"),
    ))
}

fn list(ids: impl Iterator<Item = MdmId>) -> String {
    ids.map(|id| format!("mdm{id}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::{Code::*, MemberState::*, *};
    use crate::quorum::{
        LogPosition,
        survey::{
            Answer::{self, Given, Refused, Silent},
            PeerView,
        },
    };

    fn findings(quorum: &Quorum) -> Vec<Finding> {
        super::findings(quorum, Duration::ZERO)
    }

    #[test]
    fn io_has_not_stopped_while_its_grace_lasts() {
        let quorum = Quorum::sample(&[Up, Stalled, Stalled], &[]);
        let last = super::findings(&quorum, Duration::from_secs(86_400)).pop().unwrap();
        assert!(last.code == IoStopping && last.text().contains("when its grace ends"), "{last:?}");
    }

    fn codes(quorum: &Quorum) -> Vec<Code> {
        findings(quorum).iter().map(|finding| finding.code).collect()
    }

    #[test]
    fn only_voters_count_towards_the_margin() {
        let codes = |voters, spares| codes(&Quorum::sample(voters, spares));
        assert_eq!(codes(&[Up; 3], &[Up]), []);
        assert_eq!(codes(&[Up; 3], &[Unreachable]), [MdmDown]);
        assert_eq!(codes(&[Up, Up, Stalled], &[Up]), [MdmStalled, QuorumAtRisk]);
        assert_eq!(codes(&[Up, Up, Unknown], &[]), [MdmUnknown]);
        assert_eq!(codes(&[Up, Up, Up, Up, Unreachable], &[]), [MdmDown]);
        assert_eq!(codes(&[Up, Stalled, Stalled], &[]), [MdmStalled, MdmStalled, NoQuorum, IoStopped]);
    }

    #[test]
    fn a_lost_quorum_names_the_missing_and_when_io_stops() {
        let mut quorum = Quorum::sample(&[Up, Unreachable, Unreachable], &[]);
        quorum.members.iter_mut().for_each(|member| (member.down_for, member.is_refusing) = (Duration::ZERO, true));
        quorum.leader = None;
        quorum.silence = Duration::from_secs(20);
        assert_eq!(codes(&quorum), [MdmDown, MdmDown, NoQuorum, IoStopping, StaleView]);
        let text: String = findings(&quorum).iter().map(Finding::text).collect();
        assert!(text.contains("start mdm2, mdm3") && text.contains("in 40"), "{text}");
        quorum.silence = Duration::from_secs(61);
        assert!(codes(&quorum).contains(&IoStopped));
    }

    #[test]
    fn a_group_that_survives_no_failure_gets_a_notice() {
        assert_eq!(codes(&Quorum::sample(&[Up], &[Up])), [SingleMdm]);
        assert_eq!(codes(&Quorum::sample(&[Up, Up], &[])), [SingleMdm]);
        let mut quorum = Quorum::sample(&[Up; 3], &[]);
        quorum.members[1].node.api_address = "10.0.0.1:8011".into();
        assert_eq!(codes(&quorum), [SingleHost]);
    }

    #[test]
    fn two_voters_with_an_idle_spare_are_a_warning() {
        let found = findings(&Quorum::sample(&[Up, Up], &[Up]));
        assert_eq!((found[0].code, found[0].severity), (VotersMissing, Severity::Warning));
        assert_eq!(codes(&Quorum::sample(&[Up; 4], &[])), []);
    }

    #[test]
    fn a_cut_link_between_followers_puts_three_voters_at_risk() {
        let cut = |voters| Quorum { cut_links: [(MdmId(2), MdmId(3))].into(), ..Quorum::sample(voters, &[]) };
        assert_eq!(codes(&cut(&[Up; 3])), [MdmLinkDown, QuorumAtRisk]);
        assert_eq!(codes(&cut(&[Up; 5])), [MdmLinkDown]);
        assert_eq!(cut(&[Up; 5]).failures_survived(), Some(1));
    }

    #[test]
    fn the_leader_names_its_own_cut_link_to_a_member_that_it_counts_as_down() {
        let quorum = Quorum { cut_links: [(MdmId(1), MdmId(3))].into(), ..Quorum::sample(&[Up, Up, Unreachable], &[]) };
        assert_eq!(codes(&quorum), [MdmDown, MdmLinkDown, QuorumAtRisk]);
    }

    #[test]
    fn slow_and_unstable_members_are_findings_while_they_are_up() {
        let mut quorum = Quorum::sample(&[Up; 3], &[]);
        quorum.members[1].stability.failures = 3;
        quorum.members[2].slow_sync = Some(Duration::from_secs(2));
        let found = |quorum: &Quorum| Vec::from_iter(findings(quorum).iter().map(|it| (it.code, it.severity)));
        assert_eq!(found(&quorum), [(MdmUnstable, Severity::Warning), (MdmSlow, Severity::Warning)]);
        quorum.members[1].stability.up_for = PROBATION;
        assert_eq!(found(&quorum)[0], (MdmUnstable, Severity::Info));
    }

    /// Returns the view of MDM 1, which has heard no leader for 20 s, after the answers of two voters and any spares.
    fn asked(has_had_quorum: bool, answers: &[Answer]) -> Quorum {
        let mut quorum = Quorum::sample(&[Up; 3], &vec![Up; answers.len() - 2]);
        quorum.leader = None;
        quorum.silence = Duration::from_secs(20);
        quorum.has_had_quorum = has_had_quorum;
        quorum.with_answers(&(2..).map(MdmId).zip(answers.iter().copied()).collect(), |_| Some(false))
    }

    fn says(leader: Option<u64>, silence: u64) -> Answer {
        let leader = leader.map(MdmId);
        let silence = Duration::from_secs(silence);
        Given(PeerView { leader, silence, has_had_quorum: true, last_log: None })
    }

    #[test]
    fn a_follower_that_is_cut_from_the_leader_believes_the_others() {
        let quorum = asked(true, &[Silent, says(Some(2), 0)]);
        assert_eq!((codes(&quorum), quorum.leader), (vec![MdmLinkDown, QuorumAtRisk, StaleView], Some(MdmId(2))));
        assert_eq!(codes(&asked(true, &[Silent, says(None, 20)])), [MdmDown, NoLeader, IoStopping, StaleView]);
        assert_eq!(asked(true, &[Refused, says(Some(2), 0)]).leader, None, "that leader has just died");
        assert_eq!(asked(true, &[says(None, 20), says(Some(2), 0)]).leader, None, "that leader has no quorum");
    }

    #[test]
    fn a_follower_takes_the_leaders_word_for_a_member_that_it_cannot_reach() {
        let quorum = Quorum { leader: Some(MdmId(2)), ..Quorum::sample(&[Up; 3], &[]) };
        let answers = [(MdmId(2), says(Some(2), 0)), (MdmId(3), Silent)].into();
        let found = |is_down| codes(&quorum.clone().with_answers(&answers, |it| Some(is_down && it.id == MdmId(3))));
        assert_eq!(found(false), [MdmLinkDown, QuorumAtRisk, StaleView]);
        assert_eq!(found(true), [MdmDown, QuorumAtRisk, StaleView]);
    }

    #[test]
    fn io_is_unknown_unless_the_beginning_of_the_outage_is_known_and_no_majority_is_unseen() {
        let io = |has_had_quorum, answers: &[Answer]| {
            let mut all = codes(&asked(has_had_quorum, answers));
            all.retain(|code| [IoStopping, IoStopped, IoUnknown].contains(code));
            all
        };
        assert_eq!(io(true, &[Refused, Silent]), [IoStopping]);
        assert_eq!(io(true, &[Silent, Silent]), [IoUnknown], "the others may work");
        assert_eq!(io(false, &[Refused, Refused]), [IoUnknown], "restarted");
        assert_eq!(io(false, &[Refused, Refused, says(None, 90)]), [IoStopped], "a spare saw the outage begin");
    }

    #[test]
    fn the_advice_names_the_running_member_with_the_most_advanced_log() {
        let advice = |own: (u64, u64), spares: (u64, u64)| {
            let at = |(term, index)| Some(LogPosition { term, index });
            let mut quorum =
                asked(true, &[Refused, Refused, Given(PeerView { last_log: at(spares), ..PeerView::default() })]);
            quorum.members[0].last_log = at(own);
            findings(&quorum).into_iter().find(|finding| finding.code == NoQuorum).unwrap().text()
        };
        assert!(advice((2, 9), (2, 10)).ends_with("recover mdm4`"));
        assert!(advice((2, 9), (1, 10)).ends_with("recover mdm1`"));
        assert!(advice((2, 9), (2, 9)).ends_with("recover mdm1`"));
    }
}
