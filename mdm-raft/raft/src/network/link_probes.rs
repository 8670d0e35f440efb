//! Probes every other member's Raft port. Raft itself uses only the leader's links, but the next election needs those
//! between the followers.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use futures::future::join_all;
use openraft::{RPCTypes, Raft, network::RaftNetworkFactory as _};
use pflex_mdm_core::quorum::links::{Links, ProbeReport, ProbeResult};
use pflex_proto::ids::MdmId;
use tokio_util::sync::CancellationToken;
use tonic::Response;

use super::{
    PeerFactory,
    client::{Client, Peer},
    removal::RemovalNotice,
};
use crate::{openraft_types::TypeConfig, pb, state_store::StateStore, timings::StageTimings, watch::pick};

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(1);
/// A change of the members is followed by this many quick rounds, because a new member's vote waits for their results.
const QUICK_ROUNDS: u32 = 10;
const QUICK_INTERVAL: Duration = Duration::from_millis(100);

/// The results of this MDM's probes. Clones share them.
#[derive(Clone)]
pub(crate) struct LinkProbes {
    links: Arc<Mutex<Links>>,
    timings: StageTimings,
}

impl LinkProbes {
    pub(crate) fn new(timings: StageTimings) -> Self {
        Self { links: Arc::default(), timings }
    }

    pub(crate) fn links(&self) -> Links {
        self.lock().clone()
    }

    /// Returns the answer to a probe. It waits neither for Raft nor for the disk.
    pub(super) fn reply(&self, silence: Duration) -> pb::ProbeReply {
        let [last_sync_ms, previous_sync_ms] = self.timings.last_syncs().map(|sync| sync.as_millis() as u64);
        let links = self.lock();
        pb::ProbeReply {
            reached: links.reached().map(MdmId::get).collect(),
            unreachable: links.unreachable().map(MdmId::get).collect(),
            last_sync_ms,
            previous_sync_ms,
            quorum_silence_ms: silence.as_millis() as u64,
        }
    }

    /// Probes until `stop`, while this MDM is a member.
    pub(crate) async fn run(
        self,
        raft: Raft<TypeConfig, StateStore>,
        mut peers: PeerFactory,
        removal: RemovalNotice,
        stop: CancellationToken,
    ) {
        let started = Instant::now();
        let metrics = raft.server_metrics();
        let work = async {
            let mut known = None;
            let mut quick_rounds = 0_u32;
            let mut due = started;
            loop {
                tokio::time::sleep(QUICK_INTERVAL).await;
                let (me, members) = pick(&metrics, |seen| (seen.id, seen.membership_config.clone()));
                if std::mem::replace(&mut known, *members.log_id()) != known {
                    quick_rounds = QUICK_ROUNDS;
                }
                if quick_rounds == 0 && Instant::now() < due {
                    continue;
                }
                quick_rounds = quick_rounds.saturating_sub(1);
                due = Instant::now() + INTERVAL;
                let is_member = members.get_node(&me).is_some() && removal.removed_at().is_none();
                let mut calls = Vec::new();
                for (&id, node) in members.membership().nodes().filter(|(id, _)| is_member && **id != me) {
                    let peer = peers.new_client(id, node).await;
                    calls.push(async move { (id, probe(&peer).await) });
                }
                let round = join_all(calls).await;
                // A new connection sees a repaired link at once, while an old one waits for its retransmission.
                peers.retain(|id| round.iter().any(|(peer, result)| *peer == id && result.is_answer()));
                self.lock().record(started.elapsed(), round);
            }
        };
        stop.run_until_cancelled(work).await;
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn probe(peer: &Peer) -> ProbeResult {
    let ends = peer.ends().clone();
    // Errors are converted here, because `call` would log a refusal every second.
    let call = |mut client: Client| async move {
        Ok(Response::new(match client.probe(ends).await {
            Ok(reply) => ProbeResult::Answered(report(reply.into_inner())),
            Err(_) => ProbeResult::Failed,
        }))
    };
    peer.call(RPCTypes::Vote, TIMEOUT, call).await.unwrap_or(ProbeResult::Failed)
}

fn report(reply: pb::ProbeReply) -> ProbeReport {
    ProbeReport {
        reached: reply.reached.into_iter().map(MdmId).collect(),
        unreachable: reply.unreachable.into_iter().map(MdmId).collect(),
        syncs: [reply.last_sync_ms, reply.previous_sync_ms].map(Duration::from_millis),
        silence: Duration::from_millis(reply.quorum_silence_ms),
    }
}
