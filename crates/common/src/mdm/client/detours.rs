//! The MDMs that this process cannot reach although it reaches another.
//!
//! Calls name those MDMs, and a follower whose leader is among them relays the call. An MDM is suspected only when a
//! call or a stream has waited for it, and a probe decides, so a leader that is merely slow is never avoided.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pflex_links::{Candidate, LinkEnd, Outcome, Report};
use pflex_proto::{ids::MdmId, pb};
use tokio::time::Instant;
use tonic::Status;

use super::MdmClient;
use crate::{
    links::{Path, Prober, Target},
    net::Endpoint,
};

/// How long the result of a check stands, however many calls wait.
const CHECK_GAP: Duration = Duration::from_secs(1);
/// The time between the probes of an MDM that is avoided. Thousands of processes may probe a dead one.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// An MDM that has dropped packets is avoided at least this long.
const MIN_AVOIDED: Duration = Duration::from_secs(5);
/// An address that is not in the list of members is forgotten after this long.
const MAX_UNLISTED: Duration = Duration::from_secs(60);
/// More than a group has members.
const MAX_AVOIDED: usize = 12;

#[derive(Debug, Default)]
pub(super) struct Detours {
    avoided: Mutex<BTreeMap<Endpoint, Avoided>>,
    /// The last check and whether it found a cut. Locked during a check, so that concurrent calls share one.
    checked: tokio::sync::Mutex<Option<(Endpoint, Instant, bool)>>,
}

#[derive(Debug)]
struct Avoided {
    /// Packets vanish, so that each attempt costs a timeout. Otherwise connections are refused.
    is_silent: bool,
    prober: Prober,
}

impl Detours {
    pub(super) fn is_silent(&self, mdm: &Endpoint) -> bool {
        self.avoided().get(mdm).is_some_and(|avoided| avoided.is_silent)
    }

    fn avoided(&self) -> MutexGuard<'_, BTreeMap<Endpoint, Avoided>> {
        self.avoided.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MdmClient {
    /// Returns the MDMs that this process cannot reach.
    pub fn unreachable_members(&self) -> Vec<Endpoint> {
        self.shared.detours.avoided().keys().cloned().collect()
    }

    /// Returns the links to those MDMs, for a report to the leader.
    pub fn link_reports(&self) -> Vec<pb::LinkReport> {
        let report = |(mdm, avoided): (&Endpoint, &Avoided)| {
            Some(pb::LinkReport { address: mdm.to_string(), ..avoided.prober.messages().pop()? })
        };
        self.shared.detours.avoided().iter().filter_map(report).collect()
    }

    /// Waits for `probe_after`, and then until `mdm` turns out to be unreachable while another MDM is not. Callers race
    /// this against the reply that they expect from `mdm`.
    pub async fn until_unreachable(&self, mdm: &Endpoint, probe_after: Duration) -> Status {
        tokio::time::sleep(probe_after).await;
        while !self.is_cut_from(mdm).await {
            tokio::time::sleep(CHECK_GAP).await;
        }
        Status::unavailable(format!("{mdm} cannot be reached from this host"))
    }

    pub(super) async fn is_cut_from(&self, mdm: &Endpoint) -> bool {
        let mut checked = self.shared.detours.checked.lock().await;
        if let Some((_, _, is_cut)) = checked.as_ref().filter(|(it, at, _)| it == mdm && at.elapsed() < CHECK_GAP) {
            return *is_cut;
        }
        let is_cut = self.check(mdm).await.is_some();
        *checked = Some((mdm.clone(), Instant::now(), is_cut));
        is_cut
    }

    async fn check(&self, mdm: &Endpoint) -> Option<()> {
        let networks = self.tls().networks();
        let probe = |mdm: Endpoint| async move { (Path::new(mdm.clone()).probe_link(networks, false).await, mdm) };
        let others = self.members().into_iter().filter(|other| other != mdm);
        let mut others: FuturesUnordered<_> = others.map(probe).collect();
        if others.is_empty() {
            return None;
        }
        let failure = probe(mdm.clone()).await.0.filter(|outcome| outcome.rtt().is_none())?;
        let reached = loop {
            if let (Some(Outcome::Answered(_)), other) = others.next().await? {
                break other;
            }
        };
        self.avoid(mdm, failure == Outcome::Lost);
        let mut state = self.state();
        if state.leader.as_ref().is_none_or(|leader| leader == mdm) {
            state.leader = Some(reached);
        }
        Some(())
    }

    /// Avoids an MDM until its probes are clean.
    fn avoid(&self, mdm: &Endpoint, is_silent: bool) {
        let mut avoided = self.shared.detours.avoided();
        if avoided.contains_key(mdm) || avoided.len() >= MAX_AVOIDED {
            return;
        }
        let prober = Prober::new(self.tls().networks());
        let peer = LinkEnd::Mdm(MdmId(0));
        let candidate = Candidate { peer, life: 0, is_down: false, is_local: false };
        prober.set_targets(vec![Target { candidate, name: String::new(), address: mdm.clone() }]);
        prober.set_interval(PROBE_INTERVAL);
        prober.suspect(peer);
        avoided.insert(mdm.clone(), Avoided { is_silent, prober: prober.clone() });
        tracing::debug!(%mdm, "this MDM cannot be reached; others will relay calls to it");
        let shared = Arc::downgrade(&self.shared);
        let mdm = mdm.clone();
        let since = Instant::now();
        let until_reachable = async move |prober: &Prober| loop {
            tokio::time::sleep(PROBE_INTERVAL / 4).await;
            let Some(client) = shared.upgrade().map(|shared| Self { shared }) else { return };
            let is_clean = prober.reports().first().is_some_and(|it: &Report| !it.is_bad());
            let is_unlisted = since.elapsed() > MAX_UNLISTED && !client.members().contains(&mdm);
            if is_unlisted || (is_clean && (!is_silent || since.elapsed() >= MIN_AVOIDED)) {
                // TCP's backoff would hold up the old connection for longer than the heartbeat timeout.
                client.state().channels.remove(&mdm);
                client.shared.detours.avoided().remove(&mdm);
                return;
            }
        };
        tokio::spawn(async move {
            tokio::select! {
                () = prober.send_probes() => {}
                () = until_reachable(&prober) => {}
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, Socket, Type};

    use super::*;
    use crate::net::TlsContext;

    /// Returns a port that refuses connections until its socket listens.
    fn port() -> (Socket, Endpoint) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let port = socket.local_addr().unwrap().as_socket().unwrap().port();
        (socket, Endpoint::new("127.0.0.1", port))
    }

    #[tokio::test]
    async fn an_mdm_is_avoided_only_while_another_answers_and_then_gets_a_new_connection() {
        let (leader_socket, leader) = port();
        let (follower_socket, follower) = port();
        let client = MdmClient::new("test", vec![leader.clone(), follower.clone()], &TlsContext::plaintext());
        client.state().leader = Some(leader.clone());
        drop(client.leader_guess());
        assert_eq!(client.check(&leader).await, None, "this host may be the one that is cut off");
        follower_socket.listen(128).unwrap();
        assert_eq!(client.check(&leader).await, Some(()));
        assert_eq!((client.unreachable_members(), client.leader_guess().0), (vec![leader.clone()], follower));
        leader_socket.listen(128).unwrap();
        while !client.unreachable_members().is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(!client.state().channels.contains_key(&leader));
    }
}
