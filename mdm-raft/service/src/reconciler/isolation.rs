//! Finds out whether the leader is cut off from the servers, when it hears none of them (safety rule S41).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::{Duration, Instant},
};

use futures::future::join_all;
use pflex_common::{net::Endpoint, networks::Networks};
use pflex_links::LinkEnd;
use pflex_mdm_core::state::State;
use pflex_mdm_raft::RaftGroup;
use pflex_proto::ids::SdsId;

use crate::liveness::{Liveness, isolation::Observation};

const INTERVAL: Duration = Duration::from_millis(200);
/// With the probe, this decides well before the servers refuse new tokens, 5 s after their last timestamp.
const SILENT_AFTER: Duration = Duration::from_millis(1_500);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// A silence of this length has been judged.
const DECIDED_AFTER: Duration = Duration::from_secs(3);
const MAX_PROBED: usize = 8;

/// Keeps the leader's [`Isolation`](crate::liveness::isolation::Isolation) current until the future is dropped.
pub(super) async fn watch(group: &RaftGroup, liveness: &Liveness) {
    loop {
        let observation = observe(group, liveness).await;
        liveness.isolation().observe(Instant::now(), observation);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Waits for a heartbeat, unless one has arrived `within` that time, and returns whether the leader may reconfigure
/// PGs. A configuration that reaches only the clients would block their IO for the whole grace.
pub(super) async fn may_reconfigure(group: &RaftGroup, liveness: &Liveness, within: Duration) -> bool {
    let mut heartbeats = liveness.subscribe_heartbeats();
    let has_servers = || group.read_stale(|state| state.auth().grace_s() > 0 && state.live_sds().next().is_some()).1;
    if !liveness.hears_any(within) && has_servers() {
        drop(tokio::time::timeout(DECIDED_AFTER, heartbeats.changed()).await);
    }
    !liveness.is_isolated()
}

async fn observe(group: &RaftGroup, liveness: &Liveness) -> Observation {
    if liveness.hears_any(SILENT_AFTER) {
        return Observation::Contact;
    }
    let (_, servers) = group.read_stale(servers_with_grace);
    // The kernel of a frozen server answers the clients' probes, and so it answers this one too.
    let probes = servers.values().take(MAX_PROBED).map(|control| answers(control, group.tls().networks()));
    if servers.is_empty() || join_all(probes).await.contains(&true) || liveness.hears_any(SILENT_AFTER) {
        return Observation::Contact;
    }
    let (arbiter, now) = liveness.links();
    let mut probed = BTreeSet::new();
    let mut reached = BTreeSet::new();
    for (from, link) in arbiter.table.links(now) {
        if let (LinkEnd::Client(_), LinkEnd::Server(server)) = (from, link.peer)
            && link.probes > 0
            && servers.contains_key(&server)
        {
            probed.insert(server);
            reached.extend((!link.is_bad()).then_some(server));
        }
    }
    match probed.len() {
        0 => Observation::Unreported,
        probed if 2 * reached.len() > probed => Observation::ClientsReach,
        _ => Observation::NobodyReaches,
    }
}

/// Returns the control ports of the active servers, or none without a grace.
fn servers_with_grace(state: &State) -> BTreeMap<SdsId, Endpoint> {
    let servers = state.live_sds().filter(|_| state.auth().grace_s() > 0);
    servers.filter_map(|(sds, _)| Some((sds.id, sds.registration.as_ref()?.addresses.control.parse().ok()?))).collect()
}

/// A refusal is an answer of the server's host too.
async fn answers(control: &Endpoint, networks: &Networks) -> bool {
    match tokio::time::timeout(PROBE_TIMEOUT, networks.connect(control, None)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}
