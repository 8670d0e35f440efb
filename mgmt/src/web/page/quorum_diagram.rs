//! The quorum diagram: the MDM leader above its followers, and how many more failures the quorum survives. Each state
//! has a symbol and a text besides its colour. Pure.

use maud::{Markup, html};
use pflex_proto::{
    health::Code,
    pb::{ClusterMember, ClusterStatus},
};

use crate::web::lists::{List, rows::link, table::Tone};

/// Raft log lag from which a follower is shown as behind; less is normal replication delay.
const LAG_THRESHOLD: u64 = 100;

// Symbols, as SVG paths in a 16 by 16 box.
const CROWN: &str = "M4.5 10.8L4 5.8l2.4 2L8 4.6l1.6 3.2 2.4-2-.5 5z";
pub(super) const CHECK: &str = "M5 8.2l2.1 2.1L11 6";
pub(super) const CROSS: &str = "M5.5 5.5l5 5M10.5 5.5l-5 5";
pub(super) const EXCLAMATION: &str = "M8 4.5v4M8 11.2v.1";
const DASH: &str = "M5.5 8h5";

/// The voting members; learners do not count towards the quorum.
struct Votes {
    all: usize,
    active: usize,
}

impl Votes {
    fn count(status: &ClusterStatus) -> Self {
        let voters = || status.members.iter().filter(|member| !is_learner(member));
        Self { all: voters().count(), active: voters().filter(|member| is_up(member)).count() }
    }

    const fn needed(&self) -> usize {
        self.all / 2 + 1
    }
}

/// How the diagram draws one member.
struct Node<'a> {
    member: &'a ClusterMember,
    role: &'static str,
    tone: Tone,
    symbol: &'static str,
    condition: String,
}

/// Renders the quorum. Unless a leader `is_answering`, `status` is a follower's or an old one, and its leader and lags
/// are not drawn.
pub(super) fn diagram(status: &ClusterStatus, is_answering: bool) -> Markup {
    let votes = Votes::count(status);
    let by_count = votes.active.checked_sub(votes.needed());
    // Only the leader knows the links between the voters, and up to release 0.5.0 not even it.
    let spare = by_count.map(|count| status.failures_survived.map_or(count, |failures| count.min(failures as usize)));
    let nodes = status.members.iter().map(|member| node(member, status, is_answering, spare.is_some()));
    let (leader, others): (Vec<_>, Vec<_>) = nodes.partition(|node| node.role == "leader");
    let (tone, verdict) = match spare {
        None if status.has(Code::IoUnknown) || status.members.iter().all(|member| !is_up(member)) => (
            Tone::Bad,
            format!("No quorum in reach: start or reconnect {} more of the MDMs", votes.needed() - votes.active),
        ),
        None => (Tone::Bad, format!("No quorum: start {} more of the MDMs", votes.needed() - votes.active)),
        Some(_) if !is_answering => (Tone::Bad, "No leader is answering".to_owned()),
        Some(0) if by_count > spare => (Tone::Bad, "Links are down: one MDM failure may lose quorum".to_owned()),
        Some(0) if votes.active == votes.all => (Tone::Quiet, "Survives no MDM failure; that takes 3 MDMs".to_owned()),
        Some(0) => (Tone::Bad, "One more MDM failure loses quorum".to_owned()),
        Some(1) => (Tone::Good, "Survives 1 MDM failure".to_owned()),
        Some(spare) => (Tone::Good, format!("Survives {spare} MDM failures")),
    };
    html! {
        div.quorum {
            @if !leader.is_empty() { (row(&leader)) }
            @if !leader.is_empty() && !others.is_empty() {
                svg.replication aria-hidden="true" { @for (index, node) in others.iter().enumerate() {
                    @let middle = (index * 100 + 50) / others.len();
                    line class=(node.tone.class()) x1="50%" y1="0" x2={ (middle) "%" } y2="100%" {}
                } }
            }
            @if !others.is_empty() { (row(&others)) }
            p.margin {
                span class={ "state " (tone.class()) } { (verdict) }
                span.hint {
                    @if !is_answering { "Last known: " }
                    (votes.active) " of " (votes.all) " voting MDMs active, " (votes.needed()) " needed"
                }
            }
        }
    }
}

fn node<'a>(member: &'a ClusterMember, status: &ClusterStatus, is_answering: bool, has_quorum: bool) -> Node<'a> {
    let role = match member.role.as_str() {
        _ if member.spare => "spare",
        "learner" => "learner",
        _ if !is_answering => "voter",
        "leader" => "leader",
        _ => "follower",
    };
    let (tone, symbol, condition) = match role {
        _ if !is_up(member) => (Tone::Bad, CROSS, member.state.clone()),
        _ if !is_answering && has_quorum => (Tone::Quiet, DASH, "unknown".to_owned()),
        _ if !is_answering => (Tone::Warning, EXCLAMATION, "no leader".to_owned()),
        "leader" => (Tone::Good, CROWN, format!("term {}", status.term)),
        _ if member.lag > LAG_THRESHOLD => (Tone::Warning, EXCLAMATION, format!("{} entries behind", member.lag)),
        "learner" | "spare" => (Tone::Busy, CHECK, "no vote".to_owned()),
        _ => (Tone::Good, CHECK, "in sync".to_owned()),
    };
    Node { member, role, tone, symbol, condition }
}

fn row(nodes: &[Node<'_>]) -> Markup {
    html! {
        ul { @for node in nodes {
            @let address = node.member.addresses.as_ref().map(|addresses| &addresses.api);
            li class={ "member " (node.role) " " (node.tone.class()) } title=[address] {
                svg viewBox="0 0 16 16" aria-hidden="true" { circle cx="8" cy="8" r="7.5" {} path d=(node.symbol) {} }
                @if node.member.node.is_empty() { strong { "MDM " (node.member.id) } } @else {
                    span {
                        strong { (link(List::NODES, &node.member.node).content()) }
                        " " span.hint.phrase { "MDM " (node.member.id) }
                    }
                }
                span.hint { (node.role) ", " span.condition { (node.condition) } }
            }
        } }
    }
}

fn is_up(member: &ClusterMember) -> bool {
    member.state == "up"
}

fn is_learner(member: &ClusterMember) -> bool {
    member.role == "learner"
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: (&str, &str, u64) = ("leader", "up", 0);
    const FOLLOWER: (&str, &str, u64) = ("follower", "up", 3);
    const DOWN: (&str, &str, u64) = ("follower", "unreachable", 900);
    const LEARNER: (&str, &str, u64) = ("learner", "up", 0);

    fn page(members: &[(&str, &str, u64)], is_answering: bool) -> String {
        diagram(&status(members), is_answering).into_string()
    }

    fn status(members: &[(&str, &str, u64)]) -> ClusterStatus {
        let member = |(&(role, state, lag), id): (&(&str, &str, u64), u64)| ClusterMember {
            id,
            role: role.into(),
            state: state.into(),
            lag,
            addresses: None,
            ..ClusterMember::default()
        };
        ClusterStatus { members: members.iter().zip(1..).map(member).collect(), ..Default::default() }
    }

    #[test]
    fn the_leaders_figure_overrides_the_count_of_voters() {
        let status = ClusterStatus { failures_survived: Some(0), ..status(&[LEADER, FOLLOWER, FOLLOWER]) };
        assert!(diagram(&status, true).into_string().contains("Links are down"));
    }

    #[test]
    fn a_member_is_named_by_its_node() {
        let mut status = status(&[LEADER]);
        status.members[0].node = "host1".into();
        assert!(diagram(&status, true).into_string().contains("href=\"/nodes/host1\">host1<"));
    }

    #[test]
    fn only_active_voters_count_towards_the_failures_survived() {
        for (members, verdict) in [
            (&[LEADER][..], "Survives no MDM failure"),
            (&[LEADER, FOLLOWER, LEARNER], "Survives no MDM failure"),
            (&[LEADER, FOLLOWER, FOLLOWER], "Survives 1 MDM failure"),
            (&[LEADER, FOLLOWER, DOWN, LEARNER], "One more MDM failure loses quorum"),
            (&[LEADER, FOLLOWER, FOLLOWER, FOLLOWER, FOLLOWER], "Survives 2 MDM failures"),
        ] {
            assert!(page(members, true).contains(verdict), "{members:?}");
        }
    }

    #[test]
    fn each_members_condition_is_in_words() {
        let page = page(&[FOLLOWER, LEADER, DOWN, ("follower", "up", 250), LEARNER], true);
        for condition in [">in sync<", ">unreachable<", ">250 entries behind<", ">no vote<"] {
            assert_eq!(page.matches(condition).count(), 1, "{condition}: {page}");
        }
        assert!(page.find("MDM 2") < page.find("MDM 1"), "the leader comes first: {page}");
    }

    #[test]
    fn a_cluster_that_does_not_answer_has_no_leader_and_nothing_in_sync() {
        let minority = page(&[LEADER, DOWN, DOWN], false);
        assert!(minority.contains("No quorum: start 1 more ") && !minority.contains("member leader"), "{minority}");
        let outdated = page(&[LEADER, FOLLOWER, FOLLOWER], false);
        assert!(outdated.contains("No leader is answering") && !outdated.contains("in sync"), "{outdated}");
    }
}
