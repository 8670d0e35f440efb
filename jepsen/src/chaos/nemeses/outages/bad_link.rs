//! Breaks the link between the leader and one follower. The leader keeps its quorum, so no election is needed.
//!
//! A loaded machine can cause an election at any time, so one election proves nothing and is only noted. The fault is
//! then repeated, alternating with equally long periods without it. The round fails only if every repetition has an
//! election and no period in between has one.

use std::time::Duration;

use rand::RngExt as _;

use super::{network, steps};
use crate::{
    chaos::nemeses::Round,
    cluster::{
        ClusterError,
        links::{NetworkFault, Peers},
    },
    network::PacketAction,
};

/// The number of elections in a row that are blamed on the link.
const TRIALS: u32 = 5;
/// Several election timeouts.
const FAULT_MS: u64 = 3_500;
/// A follower that raised its term would depose the leader only after the link is back.
const REJOIN: Duration = Duration::from_millis(1_500);

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let lossy = PacketAction::Lost { percent: round.random.random_range(10..70) };
    let action = steps::pick(round, &[PacketAction::Dropped, PacketAction::Refused, PacketAction::Reset, lossy]);
    let direction = steps::pick(round, &network::DIRECTIONS);
    let has_election = |broken: bool| {
        // An earlier trial may have left a follower behind, which would be a second fault.
        round.cluster.wait_while_running(steps::STEP_TIMEOUT, || round.cluster.health())?;
        let (leader, before) = steps::leader_and_term(round.cluster)?;
        if broken {
            let fault = NetworkFault { peers: Peers::One(leader), direction, port: None, action };
            let follower = steps::follower(round, leader);
            network::inject(round, &fault, Some(follower), FAULT_MS..FAULT_MS + 1)?;
            network::heal(round)?;
        } else {
            round.hold(Duration::from_millis(FAULT_MS));
        }
        round.hold(REJOIN);
        let (_, after) = steps::leader_and_term(round.cluster)?;
        let period = if broken { "the bad link" } else { "a period without faults" };
        round.journal.note(format!("term {before} before {period}, term {after} after it"));
        Ok(after != before)
    };
    if link_causes_elections(has_election)? {
        return Err(ClusterError::Unexpected(format!(
            "one follower's bad link ({action:?}, {direction:?}) caused an election {TRIALS} times in a row, and there \
             was none in between"
        )));
    }
    Ok(())
}

/// Runs the trials. `has_election` observes one period, with the link broken or not.
fn link_causes_elections(
    mut has_election: impl FnMut(bool) -> Result<bool, ClusterError>,
) -> Result<bool, ClusterError> {
    for _ in 0..TRIALS {
        if !has_election(true)? || has_election(false)? {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_elections_that_follow_the_link_are_blamed_on_it() {
        assert!(link_causes_elections(Ok).unwrap(), "an election whenever the link is broken");
        assert!(!link_causes_elections(|_| Ok(false)).unwrap(), "no elections");
        assert!(!link_causes_elections(|_| Ok(true)).unwrap(), "an overloaded machine");
        let mut first = true;
        assert!(!link_causes_elections(|_| Ok(std::mem::take(&mut first))).unwrap(), "one election");
    }
}
