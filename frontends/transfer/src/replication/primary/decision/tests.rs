use ReplicationRole::{Primary, Standby};
use proptest::prelude::*;

use super::*;
use crate::replication::link::message::PeerPoint;

/// A primary with a 15 s objective whose points are given as (id, age in seconds).
fn primary(points: &[(u64, u64)], confirmed_point_id: u64) -> ReplicationSide {
    let point = |&(id, age): &(u64, u64)| RecoveryPoint { id, age_ms: age * 1_000, ..RecoveryPoint::default() };
    let points = points.iter().map(point).collect();
    ReplicationSide { role: Primary.into(), rpo_ms: 15_000, points, confirmed_point_id, ..ReplicationSide::default() }
}

fn standby(points: &[u64], incoming_point_id: u64) -> PeerSide {
    let confirmed_point_id = points.last().copied().unwrap_or(0);
    let points = points.iter().map(|&id| PeerPoint { id, members: vec![1, 2] }).collect();
    PeerSide { exists: true, points, incoming_point_id, confirmed_point_id, ..PeerSide::default() }
}

#[test]
fn a_cycle_starts_a_third_of_the_objective_after_the_previous_point() {
    assert_eq!(next_step(&primary(&[], 0), &PeerSide::default()), Step::TakePointAndSend);
    assert_eq!(next_step(&primary(&[(1, 2)], 1), &standby(&[1], 0)), Step::Wait(Duration::from_secs(3)));
    assert_eq!(next_step(&primary(&[(1, 5)], 1), &standby(&[1], 0)), Step::TakePointAndSend);
}

#[test]
fn an_added_volume_does_not_wait_for_the_next_cycle() {
    let mut local = ReplicationSide { member_count: 2, ..primary(&[(1, 2)], 1) };
    local.points[0].volumes = vec![PointVolume::default()];
    assert_eq!(next_step(&local, &standby(&[1], 0)), Step::TakePointAndSend);
    local.points[0].volumes.push(PointVolume::default());
    assert_eq!(next_step(&local, &standby(&[1], 0)), Step::Wait(Duration::from_secs(3)));
}

#[test]
fn an_interrupted_cycle_continues_where_it_stopped() {
    let old = primary(&[(1, 900), (2, 800)], 1);
    assert_eq!(next_step(&old, &standby(&[1], 2)), Step::Send(2));
    assert_eq!(next_step(&old, &standby(&[2], 0)), Step::Confirm(2));
    assert_eq!(next_step(&old, &standby(&[1], 0)), Step::TakePointAndSend, "an old point that was never begun");
    assert_eq!(next_step(&old, &standby(&[1], 7)), Step::TakePointAndSend, "the incoming point is gone here");
    assert_eq!(next_step(&primary(&[(1, 9), (2, 1)], 1), &standby(&[1], 0)), Step::Send(2));
}

#[test]
fn a_switchover_takes_a_final_point_despite_a_pause_and_then_hands_over() {
    let mut local = ReplicationSide { paused: true, switching_over: true, ..primary(&[(1, 1), (2, 0)], 1) };
    assert_eq!(next_step(&local, &standby(&[1], 0)), Step::TakePointAndSend);
    local.points[1].is_final = true;
    assert_eq!(next_step(&local, &standby(&[1], 0)), Step::Send(2));
    local.set_role(Standby);
    assert_eq!(next_step(&local, &standby(&[2], 0)), Step::HandOver(2));
    assert_eq!(next_step(&local, &PeerSide { is_primary: true, ..standby(&[2], 0) }), Step::RecordPeerRole(Primary));
    let handing_over = PeerSide { switching_over: true, ..standby(&[2], 0) };
    assert_eq!(next_step(&primary(&[(2, 60)], 2), &handing_over), Step::Wait(HANDOVER_CHECK));
}

#[test]
fn a_split_brain_is_recorded_while_paused_and_ends_when_the_peer_is_demoted() {
    let mut local = ReplicationSide { paused: true, ..primary(&[(1, 60)], 1) };
    let promoted = PeerSide { is_primary: true, ..standby(&[1], 0) };
    assert_eq!(next_step(&local, &promoted), Step::RecordPeerRole(Primary));
    local.split_brain = true;
    assert_eq!(next_step(&local, &promoted), Step::MeasureDivergence);
    assert_eq!(next_step(&local, &standby(&[1], 0)), Step::RecordPeerRole(Standby));
}

#[test]
fn a_demoted_peer_gets_a_new_point_at_once_although_it_has_the_newest() {
    let demoted = PeerSide { confirmed_point_id: 0, ..standby(&[1], 0) };
    for confirmed in [0, 1] {
        assert_eq!(next_step(&primary(&[(1, 0)], confirmed), &demoted), Step::TakePointAndSend);
    }
}

#[test]
fn a_volume_is_incremental_only_if_both_sides_have_it_in_the_base_and_its_tree_is_the_same() {
    let volume = |member, tree_id| PointVolume { member, tree_id, volume_id: member + 100, ..PointVolume::default() };
    let mut local = primary(&[(1, 9), (2, 5), (3, 0)], 2);
    local.points[1].volumes = vec![volume(1, 10), volume(3, 30)];
    let base = |member, tree| base_of(&volume(member, tree), &local, &standby(&[1, 2], 0)).map(|base| base.volume_id);
    assert_eq!([base(1, 10), base(1, 11), base(2, 20), base(3, 30)], [Some(101), None, None, None]);
}

#[test]
fn a_transfer_yields_during_the_initial_sync_and_the_first_half_of_the_objective() {
    let after = |seconds| is_urgent(Some(Duration::from_secs(seconds)), 15_000, false);
    assert_eq!([is_urgent(None, 15_000, false), after(7), after(8)], [false, false, true]);
    assert!(is_urgent(None, 15_000, true));
}

proptest! {
    #[test]
    fn every_step_is_safe(
        ages in prop::collection::vec(0..10_u64, 0..4),
        peer_points in prop::collection::vec(1..6_u64, 0..3),
        (confirmed, incoming) in (0..5_u64, 0..6_u64),
        [is_standby, paused, switching_over, split_brain, failed_over, is_primary, is_handing_over]: [bool; 7],
    ) {
        let points: Vec<_> = (1..).zip(ages).collect();
        let role = if is_standby { Standby } else { Primary }.into();
        let local = ReplicationSide { role, paused, switching_over, split_brain, failed_over, ..primary(&points, confirmed) };
        let peer = PeerSide { is_primary, switching_over: is_handing_over, ..standby(&peer_points, incoming) };
        let is_local = |id| local.points.iter().any(|point| point.id == id);
        let may_replicate = !(is_standby || is_primary || is_handing_over || split_brain);
        let may_send = may_replicate && (switching_over || !paused);
        let step = next_step(&local, &peer);
        let is_safe = match step {
            Step::Send(id) => may_send && is_local(id) && peer.point(id).is_none(),
            Step::TakePointAndSend => may_send,
            Step::Confirm(id) => may_replicate && is_local(id) && peer.point(id).is_some() && id != confirmed,
            Step::HandOver(id) => is_standby && switching_over && id == points.len() as u64,
            Step::MeasureDivergence => !is_standby && is_primary,
            Step::RecordPeerRole(role) => (role == Primary) == is_primary,
            Step::Wait(pause) => !pause.is_zero() && pause <= IDLE_CHECK,
        };
        prop_assert!(is_safe, "{:?}", step);
    }
}
