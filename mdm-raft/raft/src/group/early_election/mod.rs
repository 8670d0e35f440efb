//! Replaces a dead leader without waiting for the election timeout (safety rule S27).
//!
//! 1. A follower whose append streams from the leader have all closed probes the leader. The leader is *down* if its
//!    Raft port refuses connections, or if it answers that it no longer leads, as after a restart.
//! 2. The follower then polls the other voters. If a quorum has the same evidence, one of them campaigns (`decision`).
//! 3. That member starts the election of a leadership transfer, in which voters ignore the old leader's lease.
//!
//! The evidence may be false, because a firewall can reject connections to a live leader. It only decides when an
//! election starts. Steps 1 and 2 change nothing in openraft, so the timers apply whenever they lead nowhere. Ending
//! the lease on each follower would need no poll, but openraft cannot restore a lease within a term: a link that had
//! failed once would leave that follower open to needless elections.

mod decision;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use decision::{Decision, Poll};
use futures::future::join_all;
use openraft::{network::RaftNetworkFactory as _, raft::TransferLeaderRequest, vote::RaftLeaderId as _};
use pflex_mdm_core::command::proto::election::Cause;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    network::{PeerFactory, leader_check::LeaderCheck, leader_streams::StreamState},
    openraft_types::{Membership, Vote},
    watch::pick,
};

/// The pause between two probes or polls grows between these limits. Followers notice a death within a millisecond of
/// one another, but a broken link may last for days.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// A shorter connection does not reset that pause. During a snapshot transfer the only streams are single heartbeats.
const MIN_CONNECTED: Duration = Duration::from_millis(50);

/// The task that starts an election as soon as a quorum has evidence of the leader's death.
pub(super) struct EarlyElection {
    pub(super) check: LeaderCheck,
    pub(super) peers: PeerFactory,
    /// How long to wait for another voter to answer, or to notice the leader's death.
    pub(super) peer_wait: Duration,
}

impl EarlyElection {
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut streams = self.check.streams.watch();
        let watch = async {
            let mut connected_at = Instant::now();
            let mut since = Instant::now();
            while let Ok(closed) = streams.wait_for(|state| state.disconnected_leader().is_some()).await {
                if connected_at.elapsed() > MIN_CONNECTED {
                    since = Instant::now();
                }
                let replace = async {
                    self.replace_leader(closed, since).await;
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    biased;
                    _ = streams.wait_for(|state| state.opened != closed.opened) => {}
                    () = replace => {}
                }
                connected_at = Instant::now();
            }
        };
        stop.run_until_cancelled(watch).await;
    }

    /// Returns when an election has begun, here or elsewhere, or Raft has stopped. The probes slow down from `since`.
    async fn replace_leader(&mut self, closed: StreamState, since: Instant) -> Option<()> {
        let leader = closed.disconnected_leader()?;
        let id = leader.leader_id().voted_for;
        while !self.is_down(leader, self.timeout(since)).await? {
            pause(since).await;
        }
        self.check.streams.mark_down(closed);
        self.check.succession.record_end(leader.leader_id().term(), Cause::LeaderDown);
        tracing::info!("the leader, MDM {id}, closed its connections and appears to be down; asking the other MDMs");
        let since = Instant::now();
        loop {
            match self.poll(leader, since).await? {
                Decision::Campaign => break,
                Decision::Wait => pause(since).await,
                Decision::Superseded => return None,
            }
        }
        tracing::info!("a quorum of MDMs reports that the leader, MDM {id}, is down; starting an election");
        // openraft ignores the request if this member's vote has changed meanwhile.
        let request = TransferLeaderRequest::new(leader, self.check.me, None);
        self.check.raft.handle_transfer_leader(request).await.ok()?.ok()
    }

    /// Probes the leader once. Returns `None` if a later term has begun.
    async fn is_down(&mut self, leader: Vote, timeout: Duration) -> Option<bool> {
        let id = leader.leader_id().voted_for;
        let term = leader.leader_id().term();
        if self.check.report(leader).await.ok()?.term > term {
            return None;
        }
        let node = self.membership().get_node(&id)?.clone();
        let peer = self.peers.new_client(id, &node).await;
        match peer.check_leader(&leader, timeout).await {
            Ok(report) => (report.term <= term).then_some(report.is_down),
            Err(_) => Some(peer.refuses_connections(&node.raft_address, timeout).await),
        }
    }

    /// Asks the voters once whether the leader is down.
    async fn poll(&mut self, leader: Vote, since: Instant) -> Option<Decision> {
        let me = self.check.me;
        let term = leader.leader_id().term();
        let membership = self.membership();
        let has_waited = since.elapsed() >= self.peer_wait;
        let timeout = self.timeout(since);
        let others: BTreeSet<_> =
            membership.voter_ids().filter(|id| ![me, leader.leader_id().voted_for].contains(id)).collect();
        let mut calls = Vec::new();
        for id in others {
            let peer = self.peers.new_client(id, membership.get_node(&id)?).await;
            calls.push(async move { Some((id, peer.check_leader(&leader, timeout).await.ok()?)) });
        }
        let mut reports: BTreeMap<_, _> = join_all(calls).await.into_iter().flatten().collect();
        reports.insert(me, self.check.report(leader).await.ok()?);
        Some(Poll { me, term, voters: membership.get_joint_config(), reports: &reports, has_waited }.decide())
    }

    fn membership(&self) -> Membership {
        pick(&self.check.raft.server_metrics(), |seen| seen.membership_config.membership().clone())
    }

    /// Returns the timeout of one call. It grows, so that a distant or busy peer is heard in a later round.
    fn timeout(&self, since: Instant) -> Duration {
        since.elapsed().min(MAX_PAUSE).max(self.peer_wait)
    }
}

async fn pause(since: Instant) {
    tokio::time::sleep((since.elapsed() / 4).clamp(MIN_PAUSE, MAX_PAUSE)).await;
}
