//! When to make the next attempt while looking for the MDM leader.
//!
//! A round of attempts has no pauses, and ends as soon as an MDM shows that an election is in progress: it knows no
//! leader, or names one that has just failed. Asking the other MDMs then would only slow that election.

use std::time::Duration;

use pflex_proto::grpc_error_status::{self, Reason};
use tokio::time::Instant;
use tonic::Status;

use super::{MdmClient, hinted_leader};
use crate::{
    mdm::backoff::{Backoff, jittered},
    net::Endpoint,
};

/// After this long without a leader the configured MDMs are tried too, even though a learned one still answers.
const WIDEN_AFTER: Duration = Duration::from_secs(1);
/// A leader that is still named after refusing connections for this long has not died: a firewall rejects them.
const SUSPECT_FIREWALL_AFTER: Duration = Duration::from_millis(500);

/// Paces the attempts of one call or stream to reach the MDM leader, at [`MdmClient::leader_guess`].
#[derive(Debug)]
pub struct LeaderSearch<'a> {
    client: &'a MdmClient,
    backoff: Backoff,
    /// The MDMs that have failed since the last pause; at most one more than there are members.
    round: Vec<Endpoint>,
    was_connected: bool,
}

impl<'a> LeaderSearch<'a> {
    /// Creates the search of a long-lived stream to the leader, such as a server's heartbeats.
    pub const fn for_stream(client: &'a MdmClient) -> Self {
        Self { client, backoff: Backoff::STREAM, round: Vec::new(), was_connected: false }
    }

    pub(super) const fn for_call(client: &'a MdmClient) -> Self {
        Self { client, backoff: Backoff::CALL, round: Vec::new(), was_connected: false }
    }

    /// Records that `leader` has answered as the leader.
    pub fn record_success(&mut self, leader: &Endpoint) {
        self.client.state().leader = Some(leader.clone());
        self.backoff.reset();
        self.round.clear();
        self.was_connected = true;
    }

    /// Records a failed attempt, and returns the pause before the next one, which may be zero.
    pub fn record_failure(&mut self, endpoint: &Endpoint, error: &Status) -> Duration {
        let now = Instant::now();
        let outage = self.backoff.record_failure(now);
        self.client.report_not_leader(endpoint, error);
        self.round.push(endpoint.clone());
        let members = self.client.state().members.len();
        let stream_broke = std::mem::take(&mut self.was_connected);
        let is_leaderless = grpc_error_status::reason(error) == Some(Reason::NotLeader);
        let continues = match hinted_leader(error) {
            Some(leader) if self.round.contains(&leader) => {
                if outage >= SUSPECT_FIREWALL_AFTER && !self.client.unreachable_members().contains(&leader) {
                    let client = self.client.clone();
                    tokio::spawn(async move { client.is_cut_from(&leader).await });
                }
                false
            }
            Some(leader) => {
                self.prefer_relay(&leader);
                self.round.len() <= members
            }
            None => !is_leaderless && !stream_broke && self.round.len() < members,
        };
        if continues {
            return Duration::ZERO;
        }
        if self.round.len() >= members || outage >= WIDEN_AFTER {
            self.client.add_configured_members();
        }
        self.round.clear();
        jittered(self.backoff.pause(now))
    }

    /// A leader that drops this process's packets is tried only after all MDMs that might relay to it.
    fn prefer_relay(&self, leader: &Endpoint) {
        let is_silent = |mdm: &Endpoint| self.client.shared.detours.is_silent(mdm);
        let mut untried = self.client.members().into_iter().filter(|mdm| !self.round.contains(mdm));
        if let Some(relay) = untried.find(|mdm| is_silent(leader) && !is_silent(mdm)) {
            self.client.state().leader = Some(relay);
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::grpc_error_status::LeaderHint;

    use super::*;
    use crate::{mdm::client::routing::SKIP_UNREACHABLE_FOR, net::TlsContext};

    fn mdm(port: u16) -> Endpoint {
        Endpoint::new("127.0.0.1", port)
    }

    fn client(members: u16) -> MdmClient {
        MdmClient::new("test", (1..=members).map(mdm).collect(), &TlsContext::plaintext())
    }

    fn redirect(leader: Option<u16>) -> Status {
        let address = leader.map(|port| mdm(port).to_string());
        grpc_error_status::not_leader(&LeaderHint { id: None, address, term: 1 })
    }

    fn unreachable() -> Status {
        Status::unavailable("connection refused")
    }

    /// Returns the number of attempts before each of the first 20 pauses, if MDM 1 was the leader and the MDMs
    /// now fail with `answer`.
    fn round_lengths(members: u16, answer: impl Fn(u16) -> Status) -> Vec<u16> {
        let client = client(members);
        client.state().leader = Some(mdm(1));
        let mut search = LeaderSearch::for_call(&client);
        let mut pauses = || {
            let (endpoint, _) = client.leader_guess();
            !search.record_failure(&endpoint, &answer(endpoint.port())).is_zero()
        };
        (0..20).map(|_| (1..100).find(|_| pauses()).expect("the search never pauses")).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_is_reached_without_a_pause() {
        let client = client(3);
        let mut search = LeaderSearch::for_call(&client);
        assert_eq!(search.record_failure(&mdm(1), &unreachable()), Duration::ZERO);
        assert_eq!(search.record_failure(&mdm(2), &redirect(Some(3))), Duration::ZERO);
        assert_eq!(client.leader_guess().0, mdm(3));
    }

    #[tokio::test(start_paused = true)]
    async fn redirects_to_a_dead_leader_are_not_followed_in_a_loop() {
        for members in 2..=5 {
            let rounds = round_lengths(members, |port| if port == 1 { unreachable() } else { redirect(Some(1)) });
            assert_eq!(rounds, [2; 20], "{members} members");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn members_that_name_each_other_are_not_asked_in_a_loop() {
        assert_eq!(round_lengths(2, |port| redirect(Some(3 - port))), [2; 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_member_is_asked_per_pause_during_an_election() {
        assert_eq!(round_lengths(5, |_| redirect(None)), [1; 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn every_member_is_tried_per_pause_while_none_answers() {
        assert_eq!(round_lengths(5, |_| unreachable()), [5; 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unreachable_member_is_skipped_for_a_while_unless_it_is_named_as_leader() {
        let client = client(3);
        let is_guessed = || (0..3).any(|_| client.leader_guess().0 == mdm(1));
        client.report_not_leader(&mdm(1), &unreachable());
        assert!(!is_guessed());
        tokio::time::advance(SKIP_UNREACHABLE_FOR).await;
        assert!(is_guessed());
        client.report_not_leader(&mdm(1), &unreachable());
        client.report_not_leader(&mdm(2), &redirect(Some(1)));
        assert!(is_guessed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_broken_stream_waits_for_the_election_but_follows_a_leadership_transfer_at_once() {
        let client = client(3);
        let mut search = LeaderSearch::for_stream(&client);
        search.record_success(&mdm(1));
        assert_eq!(search.record_failure(&mdm(1), &redirect(Some(2))), Duration::ZERO);
        search.record_success(&mdm(2));
        assert!(search.record_failure(&mdm(2), &unreachable()) >= Duration::from_millis(50));
    }

    #[tokio::test(start_paused = true)]
    async fn configured_members_are_tried_when_the_learned_ones_stay_leaderless() {
        let client = client(1);
        client.learn_members(1, vec![mdm(2), mdm(3)]).await;
        let mut search = LeaderSearch::for_call(&client);
        search.record_failure(&mdm(2), &redirect(None));
        assert_eq!(client.members(), [mdm(2), mdm(3)], "an election is no reason to dial removed members");
        tokio::time::advance(WIDEN_AFTER).await;
        search.record_failure(&mdm(3), &redirect(None));
        assert_eq!(client.members(), [mdm(2), mdm(3), mdm(1)]);
    }
}
