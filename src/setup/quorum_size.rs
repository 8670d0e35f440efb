//! Keeps the number of voters odd as hosts join.
//!
//! Two voters fail with either host, and four survive no more failures than three. So every MDM joins as a spare, which
//! also means that a join that fails halfway cannot cost the quorum. Spares get their votes in pairs.

use std::time::{Duration, Instant};

use pflex_admin::members::MembershipChange;
use pflex_mdm_core::planner::voters::{wanted_voters, wanted_voters_after_join};
use pflex_proto::{
    health::Code,
    pb::{AddNodeRequest, ClusterMember, ClusterStatus},
};

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    steps::members::advance,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until the MDM at `host` is a member, and gives spares their votes where that makes the quorum safer.
/// `is_new` says that this run has set up that MDM.
pub(super) async fn settle(
    session: &Session,
    host: &str,
    is_new: bool,
    timeout: Duration,
) -> Result<ClusterStatus, Failure> {
    let started = Instant::now();
    loop {
        let missing = match step(session, host, is_new).await {
            Ok(Ok(status)) => return Ok(status),
            Ok(Err(missing)) => missing,
            // Hosts that join at the same time take turns at changing the members.
            Err(failure) => failure.without_remedy(),
        };
        if started.elapsed() > timeout {
            let why = format!("the quorum is not complete after {}: {missing}", format_duration(timeout));
            return Err(Failure::new(Exit::TimedOut, why));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Takes one step. The inner error says what is still missing.
async fn step(session: &Session, host: &str, is_new: bool) -> Result<Result<ClusterStatus, String>, Failure> {
    let status = fetch_status(session, Freshness::Linearizable).await?;
    let api = |member: &ClusterMember| member.addresses.clone().unwrap_or_default().api;
    let own = session.mdm().members().into_iter().find(|mdm| mdm.host() == host).map(|mdm| mdm.to_string());
    let is_own = |member: &&ClusterMember| Some(api(member)) == own;
    if !status.members.iter().filter(is_own).any(|own| is_up(own) && (is_voter(own) || own.spare)) {
        return Ok(Err("this host's MDM is not a member yet".to_owned()));
    }
    // While a reinstalled host's MDM replaces its predecessor, both count as voters.
    if status.has(Code::MembershipChanging) {
        return Ok(Err("the voters are changing".to_owned()));
    }
    // A repeated run on a voter, as for another disk, must not promote spares that the operator keeps.
    let may_grow = is_new || status.members.iter().filter(is_own).any(|own| own.spare);
    let Some(spare) = next_voter(&status.members, status.next_voter, may_grow) else { return Ok(Ok(status)) };
    let request = AddNodeRequest { id: spare.id, api_address: api(spare), ..AddNodeRequest::default() };
    Ok(Err(advance(session, &MembershipChange::Add(request)).await?.step))
}

/// Returns the spare that gets a vote next: the one that the leader has `chosen`, or else the same for all hosts.
fn next_voter(members: &[ClusterMember], chosen: u64, may_grow: bool) -> Option<&ClusterMember> {
    let voters = || members.iter().filter(|member| is_voter(member));
    let spares = || members.iter().filter(|member| member.spare && is_up(member));
    // While a voter is down, a spare is about to take its place.
    let wanted = match may_grow && voters().all(is_up) {
        true => wanted_voters_after_join(voters().count(), spares().count()),
        false => wanted_voters(voters().count(), spares().count()),
    };
    spares().min_by_key(|spare| (spare.id != chosen, spare.id)).filter(|_| wanted > voters().count())
}

/// Says how many failures the MDMs survive.
pub(super) fn describe(status: &ClusterStatus) -> String {
    let members = &status.members;
    let voters = members.iter().filter(|member| is_voter(member)).count();
    let spares = match members.iter().filter(|member| member.spare).count() {
        0 => String::new(),
        1 => ", and 1 is a spare".to_owned(),
        spares => format!(", and {spares} are spares"),
    };
    match voters {
        0 | 1 => format!("1 MDM votes{spares}: the cluster needs three hosts to survive the failure of one"),
        _ => {
            let failures = status.failures_survived.unwrap_or(0);
            format!("{voters} MDMs vote{spares}: the quorum survives the failure of {failures}")
        }
    }
}

fn is_voter(member: &ClusterMember) -> bool {
    member.role != "learner"
}

fn is_up(member: &ClusterMember) -> bool {
    member.state == "up"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Promotes until nothing is due. `V` is a voter, `S` a spare and `L` a learner; in lower case it is down.
    fn settled(members: &str, may_grow: bool) -> String {
        let member = |(id, letter): (u64, char)| ClusterMember {
            id,
            role: if letter.eq_ignore_ascii_case(&'v') { "follower" } else { "learner" }.to_owned(),
            state: if letter.is_uppercase() { "up" } else { "unreachable" }.to_owned(),
            spare: letter.eq_ignore_ascii_case(&'s'),
            ..ClusterMember::default()
        };
        let mut letters: Vec<char> = members.chars().collect();
        while let Some(spare) = next_voter(&(0..).zip(letters.clone()).map(member).collect::<Vec<_>>(), 0, may_grow) {
            letters[spare.id as usize] = 'V';
        }
        letters.into_iter().collect()
    }

    #[test]
    fn voters_grow_in_pairs_up_to_five() {
        let mut members = "V".to_owned();
        for expected in ["VS", "VVV", "VVVS", "VVVVV", "VVVVVS", "VVVVVSS"] {
            members = settled(&format!("{members}S"), true);
            assert_eq!(members, expected);
        }
    }

    #[test]
    fn an_even_quorum_is_completed_and_no_vote_depends_on_a_member_that_is_down() {
        assert_eq!(settled("VVS", false), "VVV");
        assert_eq!(settled("VVVSS", false), "VVVSS");
        for unchanged in ["VsS", "VLS", "VVvSS", "VVs"] {
            assert_eq!(settled(unchanged, true), unchanged);
        }
    }
}
