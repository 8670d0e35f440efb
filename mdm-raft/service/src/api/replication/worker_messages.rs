//! What workers see of peers and replications.

use pflex_mdm_core::state::{
    State,
    model::{Incoming, Peer, Point, Replication, TokenMode, Volume},
};
use pflex_proto::{
    ids::{SdcId, VolumeId},
    pb,
};

/// Returns the peers that `sdc` is a worker for, and the replications that it drives.
pub(in crate::api) fn assignments(
    state: &State,
    sdc: SdcId,
    now_ms: u64,
) -> (Vec<pb::PeerAssignment>, Vec<pb::ReplicationSide>) {
    let peers = state.replications().all_peers().filter_map(|peer| peer_assignment(state, peer, sdc, now_ms)).collect();
    let is_paired = |it: &&Replication| {
        state
            .replications()
            .peer(it.peer_id)
            .is_some_and(|peer| peer.is_paired && state.replications().keys_of_peer(peer.id).is_some())
    };
    let driven = state
        .replications()
        .all_replications()
        .filter(|it| it.worker == sdc.get() && it.is_driven_here())
        .filter(is_paired);
    (peers, driven.map(|replication| side(state, replication, now_ms, false)).collect())
}

fn peer_assignment(state: &State, peer: &Peer, sdc: SdcId, now_ms: u64) -> Option<pb::PeerAssignment> {
    let own = peer.workers.iter().find(|worker| worker.sdc_id == sdc.get())?;
    let keys = state.replications().keys_of_peer(peer.id)?;
    let standbys =
        state.replications().all_replications().filter(|it| it.peer_id == peer.id && is_idle_standby(it, now_ms));
    Some(pb::PeerAssignment {
        id: peer.id,
        name: peer.name.clone(),
        pairing_id: peer.pairing_id.clone(),
        certificate_der: keys.certificate.clone(),
        private_key_der: keys.private_key.clone(),
        peer_fingerprint: peer.fingerprint.clone(),
        secret: if peer.fingerprint.is_empty() { Vec::new() } else { keys.secret.clone() },
        listen: state.replications().address_of_worker(own)?,
        own_addresses: peer
            .workers
            .iter()
            .filter_map(|worker| state.replications().address_of_worker(worker))
            .collect(),
        peer_addresses: peer.addresses.clone(),
        idle_standbys: standbys.map(|it| it.uuid.clone()).collect(),
    })
}

/// Whether this side is a standby that may have no primary. Only primaries start conversations, so two standbys would
/// never learn of each other.
pub(super) fn is_idle_standby(replication: &Replication, now_ms: u64) -> bool {
    let is_late = replication.confirmed.is_none_or(|it| super::age_ms(it.taken_at_ms, now_ms) > replication.rpo_ms);
    !replication.is_driven_here() && is_late
}

/// Only a transfer needs the settings, which would make every poll large.
pub(super) fn side(state: &State, replication: &Replication, now_ms: u64, with_settings: bool) -> pb::ReplicationSide {
    let complete = replication.points.iter().filter(|point| state.replications().is_complete(replication, point));
    let complete = complete.map(|point| {
        let volumes = state.replications().members_of(replication).filter_map(|(member, volume)| {
            // A primary sends in full each volume that the standby's point lacks.
            let snapshot = match replication.is_standby {
                true => state.replications().base_at(point, volume.id)?,
                false => state.replications().snapshot_at(point, volume.id)?,
            };
            Some(pb::PointVolume {
                settings: with_settings.then(|| state.volumes().settings_of(volume)),
                is_recovered: member.is_recovered,
                ..point_volume(member.id, snapshot, &member.peer_name, volume.token_mode == TokenMode::PerIo)
            })
        });
        recovery_point(point, volumes.collect(), now_ms)
    });
    let role = if replication.is_standby { pb::ReplicationRole::Standby } else { pb::ReplicationRole::Primary };
    pb::ReplicationSide {
        id: replication.id,
        uuid: replication.uuid.clone(),
        name: replication.name.clone(),
        peer_id: replication.peer_id,
        role: role.into(),
        rpo_ms: replication.rpo_ms,
        bandwidth_limit: replication.bandwidth_limit,
        paused: replication.paused,
        switching_over: replication.switching_over,
        split_brain: replication.split_brain,
        points: complete.collect(),
        confirmed_point_id: replication.confirmed.map_or(0, |point| point.id),
        incoming: replication.incoming.as_ref().and_then(|incoming| incoming_point(state, incoming, now_ms)),
        failed_over: replication.failed_over,
        member_count: replication.members.len() as u32,
    }
}

fn incoming_point(state: &State, incoming: &Incoming, now_ms: u64) -> Option<pb::IncomingPoint> {
    let volumes = incoming
        .volumes
        .iter()
        .map(|it| Some(point_volume(it.member, state.volume(VolumeId(it.staging_volume_id))?, "", it.token_per_io)));
    Some(pb::IncomingPoint {
        point: Some(recovery_point(incoming.point.as_ref()?, volumes.collect::<Option<_>>()?, now_ms)),
        base_point_id: incoming.base_point_id,
        incremental_members: incoming.volumes.iter().filter(|it| it.is_incremental).map(|it| it.member).collect(),
        position: Some(pb::TransferPosition { volume_index: incoming.volume_index, offset: incoming.offset }),
    })
}

fn recovery_point(point: &Point, volumes: Vec<pb::PointVolume>, now_ms: u64) -> pb::RecoveryPoint {
    pb::RecoveryPoint {
        id: point.id,
        age_ms: super::age_ms(point.taken_at_ms, now_ms),
        volumes,
        is_final: point.is_final,
    }
}

fn point_volume(member: u64, volume: &Volume, peer_name: &str, token_per_io: bool) -> pb::PointVolume {
    pb::PointVolume {
        member,
        volume_id: volume.id.get(),
        size_bytes: volume.size.get(),
        wrapped_key: volume.wrapped_key.clone(),
        token_mode: if token_per_io { pb::TokenMode::PerIo } else { pb::TokenMode::Lease }.into(),
        peer_name: peer_name.to_owned(),
        tree_id: volume.lineage(),
        ..Default::default()
    }
}
