//! Asks for attestations while a leader answers, so that `status` names a blocked port before an outage needs it. The
//! answers are not used. One peer is asked at a time, so the cost does not grow with the cluster.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pflex_common::{clock::MonotonicTime, map::Watcher};
use pflex_proto::ids::SdsId;

use super::{Channels, ROUND, Server, attestation_of, connect};

const INTERVAL: Duration = Duration::from_secs(5);
/// Longer than the leader takes to declare a dead or frozen peer down.
const REPORT_AFTER: Duration = Duration::from_secs(6);
/// Without a timestamp of at most this age, the map may list dead servers as up.
const MAX_STAMP_AGE: Duration = Duration::from_secs(3);
const MAX_FAILING: usize = 16;

/// Which peers do not answer. Pure.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Rehearsal {
    turn: usize,
    /// When the first unanswered request was sent, and when the last one failed.
    failing: BTreeMap<SdsId, (MonotonicTime, MonotonicTime)>,
}

impl Rehearsal {
    /// Returns the peers that have long been unreachable.
    pub(in crate::daemon) fn unreached(&self) -> Vec<SdsId> {
        let lasting = self.failing.iter().filter(|(_, (first, last))| last.since(*first) >= REPORT_AFTER);
        lasting.map(|(peer, _)| *peer).collect()
    }

    /// Returns whom to ask among the `active` peers: the next in turn, and those that have failed.
    fn next(&mut self, active: &[SdsId]) -> Vec<SdsId> {
        self.failing.retain(|peer, _| active.contains(peer));
        self.turn += 1;
        let next = self.turn.checked_rem(active.len()).map(|index| active[index]);
        let next = next.filter(|peer| !self.failing.contains_key(peer) && self.failing.len() < MAX_FAILING);
        self.failing.keys().copied().chain(next).collect()
    }

    fn record(&mut self, peer: SdsId, has_failed: bool, asked: MonotonicTime, now: MonotonicTime) {
        if has_failed {
            self.failing.entry(peer).or_insert((asked, now)).1 = now;
        } else {
            self.failing.remove(&peer);
        }
    }
}

/// Runs until the task is aborted.
pub(in crate::daemon) async fn run(server: Arc<Server>, map: Watcher) {
    // Servers that start together must not all ask the same peer.
    server.grace.rehearsal().turn = server.id.0 as usize;
    loop {
        let has_failures = !server.grace.rehearsal().failing.is_empty();
        tokio::time::sleep(if has_failures { ROUND } else { INTERVAL }).await;
        let active = active_peers(&server, &map);
        let peers = server.grace.rehearsal().next(&active);
        let asked = MonotonicTime::now();
        // A firewall may spare connections that exist, so each request has a new one.
        let requests = connect(&server, &map, &peers, Channels::new()).into_iter().map(|((peer, _), channel)| {
            let server = &server;
            async move { (peer, attestation_of(server, peer, channel).await.is_none()) }
        });
        let answers = futures::future::join_all(requests).await;
        let active = active_peers(&server, &map);
        for (peer, has_failed) in answers {
            server.grace.rehearsal().record(peer, has_failed && active.contains(&peer), asked, MonotonicTime::now());
        }
    }
}

fn active_peers(server: &Server, map: &Watcher) -> Vec<SdsId> {
    let has_leader = server.log_time.age(MonotonicTime::now()).is_some_and(|age| age <= MAX_STAMP_AGE);
    let Some(map) = map.borrow().clone().filter(|_| has_leader) else { return Vec::new() };
    let mut peers = server.grace.attester().peers();
    peers.retain(|peer| map.sds.get(peer).is_some_and(|sds| sds.alive));
    peers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_reported_while_it_is_active_and_has_long_failed() {
        let at = |second| MonotonicTime::from_start(Duration::from_secs(second));
        let active = Vec::from_iter((1..=500).map(SdsId));
        let mut rehearsal = Rehearsal::default();
        let mut round = |second, active: &[SdsId], blocked: &[u32]| {
            let peers = rehearsal.next(active);
            assert!(peers.len() <= 1 + blocked.len().max(1), "{peers:?}");
            peers.into_iter().for_each(|it| rehearsal.record(it, blocked.contains(&it.0), at(second), at(second)));
            rehearsal.unreached()
        };
        assert!((0..1_000).all(|second| round(second, &active, if second % 6 == 0 { &[] } else { &[7] }).is_empty()));
        assert_eq!((1_000..1_510).map(|second| round(second, &active, &[7, 400])).last().unwrap(), [7, 400].map(SdsId));
        assert_eq!(round(1_510, &active[..100], &[7]), [SdsId(7)]);
        assert_eq!(round(1_511, &active, &[]), []);
    }
}
