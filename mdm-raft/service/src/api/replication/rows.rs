//! What operators see of peers and replications: the replicated state, combined with the workers' reports.

use pflex_common::{clock::wall_ms, display::format_ms};
use pflex_mdm_core::{
    health::{Code, Finding, Noun, ObjectState, Severity, standbys},
    state::{
        Explanation, State,
        model::{Peer, Point, Replication},
    },
};
use pflex_proto::{
    ids::{PoolId, SdcId, VolumeId},
    internal_volume,
    pb::{self, PeerState, ReplicationState},
};

use super::{ReplicationService, worker_messages::is_idle_standby};

impl ReplicationService {
    pub(crate) fn peer_rows(&self, state: &State) -> Vec<pb::Peer> {
        state.replications().all_peers().map(|peer| self.peer_row(state, peer)).collect()
    }

    pub(crate) fn replication_rows(&self, state: &State) -> Vec<pb::Replication> {
        state.replications().all_replications().map(|replication| self.replication_row(state, replication)).collect()
    }

    pub(super) fn peer_row(&self, state: &State, peer: &Peer) -> pb::Peer {
        let (peer_state, problem) = self.peer_state(state, peer);
        let workers = peer.workers.iter().filter_map(|worker| {
            let client = state.sdc(SdcId(worker.sdc_id))?.name.clone();
            Some(pb::PeerWorker { client, address: state.replications().address_of_worker(worker).unwrap_or_default() })
        });
        pb::Peer {
            id: peer.id,
            name: peer.name.clone(),
            state: peer_state.into(),
            workers: workers.collect(),
            pool: state.pool(PoolId(peer.pool_id)).map(|pool| pool.name.clone()).unwrap_or_default(),
            cluster_id: peer.cluster_id.clone(),
            addresses: peer.addresses.clone(),
            problem,
            replications: state.replications().all_replications().filter(|it| it.peer_id == peer.id).count() as u32,
        }
    }

    fn peer_state(&self, state: &State, peer: &Peer) -> (PeerState, String) {
        let unpaired =
            |why: &str| (PeerState::Unpaired, format!("{why}; pair it again with `pflex peer invite {}`", peer.name));
        let is_invited = peer.fingerprint.is_empty();
        if state.replications().keys_of_peer(peer.id).is_none() {
            return unpaired("its keys were not part of the restored metadata");
        }
        if is_invited && wall_ms() >= peer.token_expires_ms {
            return unpaired("its token expired before it was used");
        }
        let workers = || peer.workers.iter().map(|worker| SdcId(worker.sdc_id));
        let reports: Vec<_> = workers().filter_map(|sdc| self.workers.peer_status(sdc, peer.id)).collect();
        // A leader that has no reports yet, and a follower, assume that nothing has changed.
        let problem = if self.mdm.require_leader().is_err() || reports.iter().any(|report| report.problem.is_empty()) {
            String::new()
        } else if workers().all(|sdc| self.workers.is_gone(sdc) || state.sdc(sdc).is_none()) {
            "none of its workers is running; start one of these clients, or name others with `pflex peer set`"
                .to_owned()
        } else {
            reports.into_iter().next().map(|report| report.problem).unwrap_or_default()
        };
        let peer_state = match (is_invited, peer.is_paired, problem.is_empty()) {
            (true, ..) => PeerState::Invited,
            (false, false, _) => PeerState::Pairing,
            (false, true, true) => PeerState::Connected,
            (false, true, false) => PeerState::Unreachable,
        };
        (peer_state, problem)
    }

    pub(super) fn replication_row(&self, state: &State, replication: &Replication) -> pb::Replication {
        let peer = state.replications().peer(replication.peer_id);
        let worker = SdcId(replication.worker);
        // A paused primary may be connected to another worker than the one that received its last transfer.
        let others = peer.iter().filter(|_| replication.is_standby).flat_map(|peer| &peer.workers);
        let mut reporters = [worker].into_iter().chain(others.map(|other| SdcId(other.sdc_id)));
        let report = reporters.find_map(|sdc| self.workers.replication_status(sdc, replication.id));
        let report = report.unwrap_or_default();
        let peer_problem = peer.map(|peer| (peer, self.peer_state(state, peer).1)).filter(|(_, why)| !why.is_empty());
        let problem = match peer_problem {
            Some((peer, why)) if report.problem.is_empty() => format!("peer {}: {why}", peer.name),
            Some(_) | None => report.problem,
        };
        let recovery_point_at_ms = replication.confirmed.map(|point| point.taken_at_ms);
        let lag_ms = recovery_point_at_ms.map(|at| super::age_ms(at, wall_ms()));
        let role = if replication.is_standby { pb::ReplicationRole::Standby } else { pb::ReplicationRole::Primary };
        let mut links = peer.iter().flat_map(|peer| &peer.workers);
        let has_no_primary = is_idle_standby(replication, wall_ms())
            && links.any(|worker| {
                let link = self.workers.peer_status(SdcId(worker.sdc_id), replication.peer_id);
                link.is_some_and(|link| link.without_primary.contains(&replication.uuid))
            });
        pb::Replication {
            id: replication.id,
            name: replication.name.clone(),
            peer: peer.map(|peer| peer.name.clone()).unwrap_or_default(),
            role: role.into(),
            state: if has_no_primary { ReplicationState::NoPrimary } else { state_of(replication, lag_ms) }.into(),
            volumes: volume_rows(state, replication),
            rpo_ms: replication.rpo_ms,
            bandwidth_limit: replication.bandwidth_limit,
            recovery_point_at_ms: recovery_point_at_ms.unwrap_or(0),
            lag_ms,
            // The report can be older than the end of its transfer.
            progress: report.progress.filter(|_| has_open_transfer(replication)),
            worker: state.sdc(worker).map(|sdc| sdc.name.clone()).unwrap_or_default(),
            problem,
            divergence: replication.split_brain.then(|| report.divergence.unwrap_or_default()),
            last_transfer_bytes: replication.last_transfer_bytes,
            last_transfer_ms: replication.last_transfer_ms,
        }
    }

    /// Returns the entries of peers and replications in the cluster's status.
    pub(in crate::api) fn replication_findings(&self, state: &State) -> Vec<Finding> {
        let peers = self.peer_rows(state).into_iter().filter(|peer| !peer.problem.is_empty()).map(|peer| {
            let severity = if peer.replications == 0 { Severity::Info } else { Severity::Warning };
            Finding::new(Code::PeerUnreachable, severity, Noun::Peer.named(&peer.name), peer.problem)
        });
        let mut found = Vec::from_iter(peers);
        let reports = self.workers.key_reports(true);
        for replication in state.replications().all_replications() {
            let row = self.replication_row(state, replication);
            found.extend(finding(&row));
            found.extend(standbys::findings(state, replication, &row.problem, &self.workers.declined_keys(), &reports));
        }
        found
    }

    /// Returns the `pflex why` explanation for `replication NAME` or `peer NAME`, before findings are added.
    pub(in crate::api) fn explain_replication(&self, state: &State, object: &str) -> Option<Explanation> {
        let (kind, name) = object.trim().split_once(' ')?;
        let (noun, summary) = match kind {
            "replication" => {
                let row = self.replication_row(state, state.replications().replication_by_name(name)?);
                let role = if row.role() == pb::ReplicationRole::Standby { "standby" } else { "primary" };
                (
                    Noun::Replication,
                    format!(
                        "this side is the {role}, with peer {} and an objective of {}",
                        row.peer,
                        format_ms(row.rpo_ms)
                    ),
                )
            }
            "peer" => {
                let row = self.peer_row(state, state.replications().peer_by_name(name)?);
                let workers: Vec<_> = row.workers.into_iter().map(|worker| worker.client).collect();
                (Noun::Peer, format!("workers: {}; replications: {}", workers.join(", "), row.replications))
            }
            _ => return None,
        };
        Some(Explanation::new(noun.named(name), ObjectState::Ok, [summary]))
    }
}

fn state_of(replication: &Replication, lag_ms: Option<u64>) -> ReplicationState {
    match lag_ms {
        _ if replication.split_brain => ReplicationState::SplitBrain,
        _ if replication.switching_over => ReplicationState::SwitchingOver,
        _ if replication.failed_over => ReplicationState::FailedOver,
        _ if replication.paused => ReplicationState::Paused,
        None => ReplicationState::InitialSync,
        Some(lag_ms) if lag_ms > replication.rpo_ms => ReplicationState::Behind,
        Some(_) => ReplicationState::Replicating,
    }
}

fn has_open_transfer(replication: &Replication) -> bool {
    let id = |point: &Point| point.id;
    let has_unconfirmed_point = replication.points.last().map(id) != replication.confirmed.as_ref().map(id);
    if replication.is_standby { replication.incoming.is_some() } else { has_unconfirmed_point }
}

fn volume_rows(state: &State, replication: &Replication) -> Vec<pb::ReplicatedVolume> {
    let pinned = replication.shown.filter(|_| replication.shown != replication.confirmed);
    let members = state.replications().members_of(replication).map(|(_, volume)| pb::ReplicatedVolume {
        name: volume.name.clone(),
        volume_id: volume.id.get(),
        size_bytes: volume.size.get(),
        pinned_at_ms: pinned.map_or(0, |point| point.taken_at_ms),
    });
    let staging = replication.incoming.iter().flat_map(|incoming| &incoming.volumes);
    let new =
        staging.filter_map(|it| state.volume(VolumeId(it.staging_volume_id))).filter(|it| it.snapshot_of.is_none());
    let new = new.filter_map(|staging| {
        let name = internal_volume::split(&staging.name)?.0.to_owned();
        Some(pb::ReplicatedVolume { name, size_bytes: staging.size.get(), ..pb::ReplicatedVolume::default() })
    });
    members.chain(new).collect()
}

fn finding(row: &pb::Replication) -> Option<Finding> {
    let peer = &row.peer;
    let lag = format_ms(row.lag_ms.unwrap_or(0) / 1_000 * 1_000);
    let if_stuck = if row.problem.is_empty() { Severity::Info } else { Severity::Warning };
    let (severity, why) = match row.state() {
        ReplicationState::Unspecified | ReplicationState::Replicating => return None,
        ReplicationState::InitialSync => (if_stuck, "this cluster knows of no recovery point yet".to_owned()),
        ReplicationState::SwitchingOver => (if_stuck, format!("switching over with peer {peer}")),
        ReplicationState::Paused => {
            let is_late = row.lag_ms.is_none_or(|lag_ms| lag_ms > row.rpo_ms);
            (
                if is_late { Severity::Warning } else { Severity::Info },
                format!("paused; run `pflex replication resume {}`", row.name),
            )
        }
        ReplicationState::Behind => {
            (Severity::Warning, format!("the standby is {lag} behind, and the objective is {}", format_ms(row.rpo_ms)))
        }
        ReplicationState::FailedOver => {
            (Severity::Warning, format!("failed over; new writes are not replicated until peer {peer} returns"))
        }
        ReplicationState::NoPrimary => {
            // A standby without a first recovery point has no data that it could serve.
            let remedy = match row.volumes.iter().any(|volume| volume.volume_id != 0) {
                true => format!("run `pflex replication failover {}` on the side whose data is to be kept", row.name),
                false => format!("run `pflex replication delete {}`", row.name),
            };
            let cause = format!("no primary: this cluster is a standby, and peer {peer} is not the primary");
            (Severity::Warning, format!("{cause}; {remedy}"))
        }
        ReplicationState::SplitBrain => {
            let remedy =
                format!("run `pflex replication demote {}` on the side whose changes can be discarded", row.name);
            (Severity::Critical, format!("split brain: this cluster and peer {peer} are both primaries; {remedy}"))
        }
    };
    let why = if row.problem.is_empty() { why } else { format!("{why} ({})", row.problem) };
    let own_codes = [(ReplicationState::SplitBrain, Code::SplitBrain), (ReplicationState::NoPrimary, Code::NoPrimary)];
    let code = own_codes.iter().find(|(state, _)| *state == row.state()).map_or(Code::ReplicationBehind, |it| it.1);
    Some(Finding::new(code, severity, Noun::Replication.named(&row.name), why))
}
