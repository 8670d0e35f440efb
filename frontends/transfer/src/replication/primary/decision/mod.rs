//! Decides a replication's next step from its two sides. Pure: time enters as the age of the points.

use std::time::Duration;

use pflex_proto::pb::{PointVolume, RecoveryPoint, ReplicationRole, ReplicationSide};

use crate::replication::link::message::PeerSide;

/// How often an idle driver asks for the peer's side, to detect a failover there.
pub(super) const IDLE_CHECK: Duration = Duration::from_secs(5);
/// How often a driver asks while the peer is finishing a handover.
const HANDOVER_CHECK: Duration = Duration::from_millis(250);
/// A point that the peer has not begun to receive is replaced at this age, so that a refusal is retried with the
/// current volumes, but not with a barrier for each attempt.
const MAX_UNSENT_AGE_MS: u64 = 30_000;
/// With three points per objective, a transfer may take twice as long as the writes that it carries.
const POINTS_PER_RPO: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait(Duration),
    RecordPeerRole(ReplicationRole),
    /// Both sides are primaries: send nothing, and count the changes.
    MeasureDivergence,
    /// The peer has committed this point, and its reply was lost.
    Confirm(u64),
    Send(u64),
    TakePointAndSend,
    HandOver(u64),
}

pub(super) fn next_step(local: &ReplicationSide, peer: &PeerSide) -> Step {
    if local.role() != ReplicationRole::Primary {
        return match local.points.last() {
            _ if local.switching_over && peer.is_primary => Step::RecordPeerRole(ReplicationRole::Primary),
            Some(newest) if local.switching_over => Step::HandOver(newest.id),
            Some(_) | None => Step::Wait(IDLE_CHECK),
        };
    }
    if peer.is_primary {
        return if local.split_brain {
            Step::MeasureDivergence
        } else {
            Step::RecordPeerRole(ReplicationRole::Primary)
        };
    }
    if peer.switching_over {
        return Step::Wait(HANDOVER_CHECK);
    }
    if local.split_brain || local.failed_over {
        return Step::RecordPeerRole(ReplicationRole::Standby);
    }
    let index = |id| local.points.iter().position(|point| point.id == id);
    let common = common_point(local, peer).map(|point| point.id);
    let common_index = common.and_then(index);
    let committed = common.filter(|id| *id == peer.confirmed_point_id);
    if let Some(id) = committed.filter(|_| common_index > index(local.confirmed_point_id)) {
        return Step::Confirm(id);
    }
    if local.paused && !local.switching_over {
        return Step::Wait(IDLE_CHECK);
    }
    if index(peer.incoming_point_id) > common_index {
        return Step::Send(peer.incoming_point_id);
    }
    let Some(newest) = local.points.last() else { return Step::TakePointAndSend };
    let interval_ms = local.rpo_ms / POINTS_PER_RPO;
    if common != Some(newest.id) {
        let is_current = newest.is_final == local.switching_over && newest.age_ms < interval_ms.min(MAX_UNSENT_AGE_MS);
        return if is_current { Step::Send(newest.id) } else { Step::TakePointAndSend };
    }
    let has_new_member = newest.volumes.len() < local.member_count as usize;
    if committed.is_none() || local.switching_over || has_new_member || newest.age_ms >= interval_ms {
        return Step::TakePointAndSend;
    }
    Step::Wait(Duration::from_millis(interval_ms - newest.age_ms).min(IDLE_CHECK))
}

/// Returns the newest point that both sides have.
pub(super) fn common_point<'a>(local: &'a ReplicationSide, peer: &PeerSide) -> Option<&'a RecoveryPoint> {
    local.points.iter().rev().find(|point| peer.point(point.id).is_some())
}

/// Returns the volume of the common point from which the differences of `volume` can be taken; `None` if it must be
/// sent in full.
pub(super) fn base_of<'a>(
    volume: &PointVolume,
    local: &'a ReplicationSide,
    peer: &PeerSide,
) -> Option<&'a PointVolume> {
    let common = common_point(local, peer)?;
    let base = common.volumes.iter().find(|base| base.member == volume.member && base.tree_id == volume.tree_id)?;
    peer.point(common.id)?.members.contains(&volume.member).then_some(base)
}

/// Whether a transfer must stop yielding to applications. `lag` is `None` during the initial sync, which has no deadline.
pub(super) fn is_urgent(lag: Option<Duration>, rpo_ms: u64, switching_over: bool) -> bool {
    switching_over || lag.is_some_and(|lag| lag >= Duration::from_millis(rpo_ms / 2))
}

#[cfg(test)]
mod tests;
