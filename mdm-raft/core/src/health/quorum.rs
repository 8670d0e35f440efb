//! Findings about the MDMs.

use std::{collections::BTreeSet, time::Duration};

use pflex_common::display::format_duration;
use pflex_proto::ids::MdmId;

use super::{Code, Finding, remote_host};
use crate::{
    quorum::{MAX_SILENCE, Member, MemberRole, MemberState, MemberStatus, Quorum},
    state::limits::TOKEN_LIFETIME_MS,
};

/// The object of findings about the group as a whole.
const GROUP: &str = "mdm";

pub(super) fn findings(quorum: &Quorum) -> Vec<Finding> {
    let outsider = |cause| vec![Finding::critical(Code::NotAMember, format!("mdm {}", quorum.viewer), cause)];
    match quorum.standing {
        MemberStatus::Member => {}
        MemberStatus::Waiting => {
            return outsider("waiting to be added to the cluster; run `pflex mdm add` against the other MDMs");
        }
        MemberStatus::Removed => {
            return outsider("removed from the cluster and can be stopped; its view of the cluster is outdated");
        }
    }
    let mut found: Vec<_> = quorum.members.iter().filter_map(member).collect();
    found.extend(majority(quorum));
    found.extend(single_point_of_failure(quorum));
    if let [old, .., new] = quorum.voter_sets.as_slice() {
        let (old, new) = (list(old.iter().copied()), list(new.iter().copied()));
        let cause = format!("a membership change is in progress: a quorum needs majorities of both {old} and {new}");
        found.push(Finding::warning(Code::MembershipChanging, GROUP, cause));
    }
    if !quorum.is_leaders_view() {
        let cause = format!("this is the last state known to MDM {}; usage and stalls are unknown", quorum.viewer);
        found.push(Finding::notice(Code::StaleView, GROUP, cause));
    }
    found
}

fn member(member: &Member) -> Option<Finding> {
    let (code, cause) = match member.state {
        MemberState::Up => return None,
        MemberState::Unreachable => (Code::MdmDown, "down (unreachable)"),
        MemberState::Stalled => (Code::MdmStalled, "down (it answers, but stores no log entries)"),
        MemberState::Unknown => (Code::MdmUnknown, "unknown (it has not answered the new leader yet)"),
    };
    let name = member.name();
    let finding = Finding::warning(code, format!("mdm {}", member.id), cause).related_to(format!("mdm {name}"));
    Some(match member.role {
        MemberRole::Voter => finding,
        MemberRole::Spare | MemberRole::Learner => {
            finding.with_remedy(format!("it has no vote: start it, or run `pflex mdm remove {name}`"))
        }
    })
}

/// Judges the voter set with the least margin.
fn majority(quorum: &Quorum) -> Vec<Finding> {
    let count = |voters: &BTreeSet<MdmId>| {
        let down = quorum.voters().filter(|member| member.is_down() && voters.contains(&member.id)).count();
        (voters.len() - down, voters.len(), voters.len() / 2 + 1)
    };
    let weakest = quorum.voter_sets.iter().map(count).min_by_key(|(up, _, needed)| *up as i64 - *needed as i64);
    let Some((up, all, needed)) = weakest else { return Vec::new() };
    let votes = format!("{up} of {all} MDMs are active and {needed} are needed");
    // A follower that hears a leader may merely be cut off from the other followers.
    if up < needed && quorum.leader.is_none_or(|leader| leader == quorum.viewer) {
        let missing = list(quorum.voters().filter(|member| member.is_down()).map(|member| member.id));
        let remedy = format!("start {missing}; if they are lost for good, run `pflex mdm recover {}`", quorum.viewer);
        let lost = Finding::critical(Code::NoQuorum, GROUP, format!("no quorum: {votes}")).with_remedy(remedy);
        // A leader whose followers cannot store anything still hears them.
        let age = quorum
            .voters()
            .filter(|it| it.is_down())
            .map(|it| it.down_for)
            .min()
            .unwrap_or_default()
            .max(quorum.silence);
        vec![lost.with_age(age), io(age)]
    } else if quorum.is_cut_off {
        let cause = format!("MDM {} hears no leader, but the others do: it is cut off, or was removed", quorum.viewer);
        vec![Finding::critical(Code::NoLeader, GROUP, cause).with_age(quorum.silence)]
    } else if quorum.leader.is_none() {
        let cause = "no leader is elected, so the cluster accepts no changes";
        let lost = Finding::critical(Code::NoLeader, GROUP, cause).with_remedy(Code::NoLeader.remedy());
        [lost.with_age(quorum.silence)]
            .into_iter()
            .chain((quorum.silence >= MAX_SILENCE).then(|| io(quorum.silence)))
            .collect()
    } else if up < all && up <= needed {
        vec![Finding::warning(Code::QuorumAtRisk, GROUP, format!("quorum is at risk: {votes}"))]
    } else {
        Vec::new()
    }
}

/// Says what an outage of this length means for IO. Each token expires at its own time, so only a bound is known.
fn io(outage: Duration) -> Finding {
    let lifetime = Duration::from_millis(TOKEN_LIFETIME_MS);
    let whole = |time: Duration| format_duration(Duration::from_secs(time.as_secs().max(1)));
    let cause = format!("no contact with a quorum for {}", whole(outage));
    match outage.checked_sub(lifetime) {
        Some(age) => Finding::critical(
            Code::IoStopped,
            GROUP,
            format!("IO has stopped, because its tokens have expired: {cause}"),
        )
        .with_age(age),
        None => {
            let cause =
                format!("IO stops as its tokens expire, in {} at the latest: {cause}", whole(lifetime - outage));
            Finding::critical(Code::IoStopping, GROUP, cause).with_age(outage)
        }
    }
}

fn single_point_of_failure(quorum: &Quorum) -> Option<Finding> {
    let (all, cost) = (quorum.voters().count(), "stops all changes, and all IO within a minute");
    if all < 3 {
        return Some(
            Finding::notice(Code::SingleMdm, GROUP, format!("one MDM failure {cost}"))
                .with_remedy(Code::SingleMdm.remedy()),
        );
    }
    let hosts = || quorum.voters().filter_map(|member| remote_host(&member.node.api_address));
    let host = hosts().find(|host| 2 * hosts().filter(|other| other == host).count() >= all)?;
    Some(Finding::notice(Code::SingleHost, GROUP, format!("the quorum needs host {host}, whose failure {cost}")))
}

fn list(ids: impl Iterator<Item = MdmId>) -> String {
    ids.map(|id| format!("mdm{id}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::{Code::*, MemberState::*, *};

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
        quorum.members.iter_mut().for_each(|member| member.down_for = Duration::ZERO);
        (quorum.leader, quorum.silence) = (None, Duration::from_secs(20));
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
    fn a_member_that_is_merely_cut_off_does_not_say_that_io_has_stopped() {
        let quorum = Quorum { leader: None, silence: Duration::from_secs(90), ..Quorum::sample(&[Up; 3], &[]) };
        assert_eq!(codes(&quorum), [NoLeader, IoStopped, StaleView]);
        assert_eq!(codes(&Quorum { is_cut_off: true, ..quorum }), [NoLeader, StaleView]);
    }
}
