//! Serves and collects the attestations by which IO continues without a leader (safety rule S41). The decisions are in
//! [`pflex_common::grace`].

pub(super) mod rehearsal;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pflex_common::{
    certificate::ProcessRole,
    clock::MonotonicTime,
    display::format_duration,
    grace::{Attester, Outage},
    map::Watcher,
    net::{Dial as _, Endpoint, ExpectedPeer},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{ClusterGeneration, ClusterId, LogTime, SdsId},
    pb::{self, AttestRequest, witness_client::WitnessClient, witness_server},
};
use tonic::{Request, Response, Status, transport::Channel};
use tracing::{info, warn};

use super::Server;
use crate::worker::Command;

/// The interval between two requests to a peer, and between two permits for the data threads.
const ROUND: Duration = Duration::from_secs(1);
/// A later answer would not count.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// This server's attester, shared by its tasks.
#[derive(Debug)]
pub(crate) struct Grace {
    cluster: ClusterId,
    attester: Mutex<Attester>,
    rehearsal: Mutex<rehearsal::Rehearsal>,
}

impl Grace {
    pub(super) fn new(cluster: ClusterId, own: SdsId, generation: ClusterGeneration) -> Self {
        Self { cluster, attester: Mutex::new(Attester::new(own, generation)), rehearsal: Mutex::default() }
    }

    pub(super) fn rehearsal(&self) -> MutexGuard<'_, rehearsal::Rehearsal> {
        self.rehearsal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn attester(&self) -> MutexGuard<'_, Attester> {
        self.attester.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Server {
    /// Describes the outage, if this server has a grace and hears no leader.
    pub(crate) fn outage(&self, now: MonotonicTime) -> Option<Outage> {
        let log_time = LogTime(self.log_time.now_ms(now));
        self.grace.attester().outage(log_time, now)
    }
}

/// The gRPC service on the control port.
pub(super) struct AttestService(pub(super) Arc<Server>);

#[tonic::async_trait]
impl witness_server::Witness for AttestService {
    async fn attest(&self, request: Request<AttestRequest>) -> Result<Response<pb::Attestation>, Status> {
        let AttestRequest { cluster_id, sds_id } = request.into_inner();
        let server = &self.0;
        // Without certificates, only this shows that the address has not passed to another server.
        if sds_id != server.id.0 || cluster_id != server.grace.cluster.as_bytes() {
            return Err(grpc_error_status::status(Reason::NotFound, "another server has this address"));
        }
        // A stopping server tells the leader that it attests nothing.
        let attestation = server.grace.attester().attestation().filter(|_| !server.stopping.is_cancelled());
        let refusal = || grpc_error_status::status(Reason::Precondition, "this server is starting or stopping");
        attestation.map(|it| Response::new(it.into())).ok_or_else(refusal)
    }
}

/// Asks the other servers while no leader answers, and passes the permit to the data threads, until the task is
/// aborted.
pub(super) async fn run(server: Arc<Server>, map: Watcher) {
    let mut channels = BTreeMap::new();
    let mut requests = FuturesUnordered::new();
    let mut rounds = tokio::time::interval(ROUND);
    let mut logged = None;
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(()) = requests.next() => {
                if !requests.is_empty() {
                    continue;
                }
            }
            _ = rounds.tick() => {
                let log_time = LogTime(server.log_time.now_ms(MonotonicTime::now()));
                let peers = server.grace.attester().peers_to_ask(log_time).unwrap_or_default();
                channels = connect(&server, &map, &peers, channels);
                requests.extend(channels.iter().map(|((peer, _), channel)| ask(&server, *peer, channel.clone())));
                logged = report(&server, logged);
            }
        }
        let permit = server.grace.attester().permit(MonotonicTime::now());
        for device in server.devices().iter() {
            // A permit that a full queue drops is replaced long before its lease ends.
            device.try_send(Command::Grace(permit));
        }
    }
}

type Channels = BTreeMap<(SdsId, Endpoint), Channel>;

fn connect(server: &Server, map: &Watcher, peers: &[SdsId], mut before: Channels) -> Channels {
    let Some(map) = map.borrow().clone() else { return Channels::new() };
    let connect = |peer: &SdsId| {
        let key = (*peer, map.sds.get(peer)?.control.clone()?);
        let expected = ExpectedPeer::exactly(ProcessRole::Sds, peer.get().into());
        let channel = before.remove(&key).unwrap_or_else(|| key.1.channel_to(expected, server.client.tls()));
        Some((key, channel))
    };
    peers.iter().filter_map(connect).collect()
}

async fn ask(server: &Server, peer: SdsId, channel: Channel) {
    let asked = MonotonicTime::now();
    if let Some(attestation) = attestation_of(server, peer, channel).await {
        server.grace.attester().record(peer, attestation.into(), asked);
    }
}

async fn attestation_of(server: &Server, peer: SdsId, channel: Channel) -> Option<pb::Attestation> {
    let request = AttestRequest { cluster_id: server.grace.cluster.as_bytes().to_vec(), sds_id: peer.0 };
    let answer = tokio::time::timeout(ASK_TIMEOUT, WitnessClient::new(channel).attest(request)).await;
    Some(answer.ok()?.ok()?.into_inner())
}

/// Logs each change of whether the grace is used, which it returns.
fn report(server: &Server, logged: Option<bool>) -> Option<bool> {
    let outage = server.outage(MonotonicTime::now());
    let is_used = outage.map(|outage| outage.is_attested);
    if is_used == Some(true) {
        server.client.record_grace_use();
    }
    match outage {
        _ if is_used == logged => {}
        Some(outage) => warn!("{}", describe(outage)),
        None => info!("an MDM leader answers again"),
    }
    is_used
}

pub(super) fn describe(Outage { age, left, is_attested }: Outage) -> String {
    let [age, left_text] = [age, left].map(|time| format_duration(Duration::from_secs(time.as_secs())));
    let effect = match is_attested {
        _ if left.is_zero() => "the grace is used up, so IO stops".to_owned(),
        true => format!("this server serves on the grace, for another {left_text}"),
        false => "this server reaches no majority of the servers, so IO stops as its tokens expire".to_owned(),
    };
    format!("no contact with an MDM leader for {age}; {effect}")
}
