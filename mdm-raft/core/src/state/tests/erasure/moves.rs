//! Tests of holders that are replaced or moved (E12).

use pflex_proto::ids::LogTime;

use super::{assert_found, coded, complete, discard, fill_all, id, join, listed, one_pg, resume, seal_without, stop};
use crate::{
    command::{Body, ErrorCode, proto},
    planner::{primary_balance::BalancerState, rebuild::RebuildInputs},
    state::{
        PgState, RebuildOutlook,
        model::Setting,
        tests::{
            pg::forced_promotion::{freeze, promote},
            rebuild::replica_moves::{cancel, drain, move_live},
            snapshot::lifecycle::refused,
            testing::{
                leader_actions::{self, all_accepted, replicas_on, run_planner, set, step},
                world::{POOL, World, create_sds, opened, register_sds},
            },
            topology::{protected_maintenance::protect, remove},
        },
    },
};

pub(super) const HOUR_MS: u64 = 3_600_000;

fn move_of(world: &World, kind: proto::MoveKind, from: u8, to: u8) -> Body {
    move_live(kind, vec![step(world.pg(0), from.into(), to.into())])
}

pub(super) fn start_move(world: &mut World, from: u8, to: u8) {
    let body = move_of(world, proto::MoveKind::Balance, from, to);
    all_accepted(world, vec![body]);
}

/// Applies the replacements that the leader plans now, and returns their number.
pub(super) fn replace_lost(world: &mut World) -> usize {
    let planned = RebuildInputs::all(&world.state, LogTime(world.now));
    all_accepted(world, planned.iter().filter_map(RebuildInputs::command).collect())
}

/// Does the same for the report that device `n` has no space for the first PG.
fn report_full(world: &mut World, n: u8) -> usize {
    let planned = RebuildInputs::out_of_space(&world.state, &[(world.pg(0).id, id(n))].into(), LogTime(world.now));
    all_accepted(world, planned.iter().filter_map(RebuildInputs::command).collect())
}

/// Plays the leader and the primaries until nothing moves.
fn settle(world: &mut World) {
    let mut balancer = BalancerState::default();
    let mut quiet = 0;
    for _ in 0..200 {
        world.now += HOUR_MS;
        let before = world.state.revision();
        run_planner(world, &mut balancer);
        quiet = if world.state.revision() == before { quiet + 1 } else { 0 };
        if quiet == 3 {
            return;
        }
        fill_all(world);
    }
    panic!("the moves do not converge: {:?}", world.why("pool p"));
}

fn with(devices: &[u8], position: usize, device: u8) -> Vec<u8> {
    let mut devices = devices.to_vec();
    devices[position] = device;
    devices
}

#[test]
fn a_holder_that_stays_down_is_replaced_at_its_position() {
    for position in 0..6 {
        let (mut world, devices) = one_pg((4, 2), 7);
        stop(&mut world, &[devices[position]]);
        assert_eq!(replace_lost(&mut world), 0, "it may return");
        world.now += HOUR_MS;
        assert_eq!(replace_lost(&mut world), 1);
        assert_eq!(listed(&world), with(&devices[..6], position, devices[6]));
        assert_eq!(world.state.joiners(world.pg(0)).count(), usize::from(position < 3));
        complete(&mut world, devices[6]).unwrap();
        if position < 3 {
            assert!(world.state.rebuild().open_rebuild(POOL).is_some(), "its replica is missing");
            join(&mut world, devices[6]).unwrap();
        }
        assert_eq!(
            (world.state.pg_state(world.pg(0)), world.state.rebuild().open_rebuild(POOL)),
            (PgState::Active, None)
        );
        world.ok(remove(devices[position].into()));
    }
}

#[test]
fn no_holder_is_replaced_while_fewer_than_k_complete_ones_are_in_service() {
    let (mut world, devices) = one_pg((4, 2), 8);
    seal_without(&mut world, devices[3]);
    stop(&mut world, &devices[4..6]);
    world.now += HOUR_MS;
    assert_eq!(replace_lost(&mut world), 0);
    let targets = world.state.rebuild().replica_targets(POOL, LogTime(world.now));
    assert_eq!(
        world.state.rebuild().rebuild_outlook(world.pg(0), id(devices[5]), &targets),
        Some(RebuildOutlook::ShardsNeeded)
    );
    assert_found(&world, "fewer than 4 complete holders of shards in service");
    for (kind, from) in [(proto::MoveKind::Lost, devices[5]), (proto::MoveKind::NoRoom, devices[3])] {
        let body = move_of(&world, kind, from, devices[6]);
        leader_actions::refused(&mut world, body, "(E12)");
    }
    complete(&mut world, devices[3]).unwrap();
    assert_eq!([(); 3].map(|()| replace_lost(&mut world)), [1, 1, 0]);
}

#[test]
fn the_operator_discards_holders_that_are_gone_for_good() {
    let (mut world, devices) = one_pg((4, 1), 6);
    refused(&mut world, discard(devices[4].into()), ErrorCode::Precondition, "pflex device drain");
    refused(&mut world, discard(99), ErrorCode::NotFound, "no device");
    refused(&mut World::with_sds(2), discard(1), ErrorCode::Invalid, "not in an erasure-coded pool");
    stop(&mut world, &devices[3..5]);
    assert_eq!(world.refused(remove(devices[4].into())), ErrorCode::InUse);
    world.ok(discard(devices[4].into()));
    assert_eq!(listed(&world), with(&devices[..5], 4, devices[5]));
    assert!(world.state.device(id(devices[4])).is_none() && !world.pg(0).is_complete_holder(id(devices[5])));
    refused(&mut world, discard(devices[3].into()), ErrorCode::Precondition, "add a device or a server");
    stop(&mut world, &[devices[1], devices[0]]);
    refused(&mut world, discard(devices[0].into()), ErrorCode::Precondition, "pflex pg force-promote");
}

#[test]
fn a_refused_discard_names_all_pgs_that_block_it() {
    let mut world = coded((2, 1), 3, 4);
    stop(&mut world, &[1]);
    world.activate_all();
    refused(&mut world, discard(1), ErrorCode::Precondition, "position in 4 placement groups (1.0, 1.1, 1.2, 1.3)");

    let mut world = coded((2, 1), 3, 8);
    stop(&mut world, &[1, 2, 3]);
    let ids: Vec<_> = world.state.all_pgs().filter(|pg| pg.is_complete_on(id(3))).map(|pg| pg.id.to_string()).collect();
    assert!(ids.len() > 1, "{ids:?}");
    let words = format!("no other has, in {} placement groups ({})", ids.len(), ids.join(", "));
    refused(&mut world, discard(3), ErrorCode::Precondition, &words);
}

#[test]
fn a_source_leaves_when_its_target_is_whole_in_either_order() {
    for (position, is_audit_first) in [(0, false), (0, true), (2, false), (3, true), (5, true)] {
        let (mut world, devices) = one_pg((4, 2), 7);
        let target = devices[6];
        start_move(&mut world, devices[position], target);
        assert_eq!(world.pg(0).position_of(id(target)), Some(position));
        assert_eq!(
            (world.state.pg_state(world.pg(0)), world.state.rebuild().open_rebuild(POOL)),
            (PgState::Active, None)
        );
        let [first, second] = if is_audit_first { [complete, join] } else { [join, complete] };
        first(&mut world, target).unwrap();
        if position < 3 {
            assert_eq!(listed(&world), devices);
            assert_eq!(world.state.erasure().failures_survived(world.pg(0)), Some(2));
            let epoch = world.pg(0).config.epoch;
            second(&mut world, target).unwrap();
            assert_eq!(world.pg(0).config.epoch, epoch.next());
        }
        assert_eq!((listed(&world), world.pg(0).leaving), (with(&devices[..6], position, target), None));
        assert_eq!(world.state.pg_state(world.pg(0)), PgState::Active);
    }
}

#[test]
fn a_source_and_its_target_count_once() {
    let (mut world, devices) = one_pg((4, 1), 7);
    start_move(&mut world, devices[1], devices[5]);
    complete(&mut world, devices[5]).unwrap();
    stop(&mut world, &devices[3..5]);
    world.now += HOUR_MS;
    assert_eq!((world.state.erasure().complete_positions(world.pg(0)), replace_lost(&mut world)), (3, 0));
    assert_eq!(world.state.erasure().failures_survived(world.pg(0)), None);
}

#[test]
fn a_target_that_fails_is_dropped_unless_stripes_may_need_it() {
    let (mut world, devices) = one_pg((4, 1), 6);
    start_move(&mut world, devices[1], devices[5]);
    complete(&mut world, devices[5]).unwrap();
    stop(&mut world, &devices[3..6]);
    assert_eq!(listed(&world), devices);
    resume(&mut world, &devices[3..4]);
    assert_eq!((listed(&world), world.pg(0).leaving), (devices[..5].to_vec(), None));
    assert!(!world.pg(0).is_complete_holder(id(devices[5])));
}

#[test]
fn a_forced_promotion_keeps_a_target_that_has_the_only_shards_of_its_position() {
    let (mut world, devices) = one_pg((2, 1), 4);
    let target = devices[3];
    start_move(&mut world, devices[0], target);
    complete(&mut world, target).unwrap();
    stop(&mut world, &devices[..2]);
    assert_eq!((world.pg(0).config.primary, listed(&world)), (None, devices.clone()));
    world.ok(freeze(0, target.into()));
    world.ok(promote(&world, 0, target.into()));
    assert_eq!((listed(&world), world.state.erasure().failures_survived(world.pg(0))), (devices.clone(), Some(0)));
    world.ok(discard(devices[0].into()));
    assert_eq!(listed(&world), with(&devices[..3], 0, target));
}

#[test]
fn a_holder_without_space_is_replaced_unless_its_replica_is_in_sync() {
    let (mut world, devices) = one_pg((4, 2), 8);
    start_move(&mut world, devices[1], devices[6]);
    join(&mut world, devices[6]).unwrap();
    assert_eq!(report_full(&mut world, devices[6]), 1);
    assert_eq!((listed(&world), world.pg(0).config.in_sync.len()), (devices[..6].to_vec(), 3));

    seal_without(&mut world, devices[2]);
    assert_eq!([(); 2].map(|()| report_full(&mut world, devices[2])), [1, 0], "it is recorded once");
    let body = move_of(&world, proto::MoveKind::NoRoom, devices[2], devices[7]);
    leader_actions::refused(&mut world, body, "has all acknowledged writes");
    seal_without(&mut world, devices[4]);
    assert_eq!(report_full(&mut world, devices[4]), 1);
    assert_eq!(listed(&world), with(&devices[..6], 4, devices[7]));
}

#[test]
fn a_move_of_shards_alone_is_cancelled_when_its_target_is_full() {
    let (mut world, devices) = one_pg((4, 2), 7);
    start_move(&mut world, devices[5], devices[6]);
    assert_eq!(report_full(&mut world, devices[6]), 1);
    assert_eq!((listed(&world), world.pg(0).leaving), (devices[..6].to_vec(), None));
}

#[test]
fn a_pg_with_a_holder_down_starts_no_move() {
    let (mut world, devices) = one_pg((4, 2), 8);
    stop(&mut world, &devices[5..6]);
    for from in [devices[5], devices[4]] {
        let body = move_of(&world, proto::MoveKind::Balance, from, devices[6]);
        leader_actions::refused(&mut world, body, "rebuilt first");
    }
    world.ok(drain(&format!("s{}", devices[4])));
    assert_eq!(run_planner(&mut world, &mut BalancerState::default()), 0);
}

#[test]
fn the_planners_grow_drain_and_heal_a_coded_pool() {
    let mut world = coded((4, 2), 6, 8);
    refused(&mut world, drain("s1"), ErrorCode::Precondition, "in service on 6 servers");
    for n in 7..=8 {
        world.ok(create_sds(&format!("s{n}")));
        world.ok(register_sds(n, n, 1));
    }
    let shares = |world: &World| Vec::from_iter((1..=8).map(|n| replicas_on(world, n)));
    settle(&mut world);
    assert_eq!(shares(&world), [6; 8]);

    world.ok(drain("s1"));
    world.ok(protect("s2"));
    settle(&mut world);
    assert_eq!(shares(&world), [0, 0, 8, 8, 8, 8, 8, 8]);
    assert!(world.state.topology().is_in_maintenance(2.into()));

    world.ok(cancel("s1"));
    world.ok(crate::state::tests::topology::maintenance::exit("s2"));
    stop(&mut world, &[7, 8]);
    settle(&mut world);
    assert_eq!(shares(&world), [8, 8, 8, 8, 8, 8, 0, 0]);
    assert!(world.state.all_pgs().all(|pg| world.state.erasure().failures_survived(pg) == Some(2)));
    assert!(world.state.rebuild().all_jobs().all(|job| job.is_finished()));
}

#[test]
fn a_moved_disk_keeps_its_position_until_it_is_moved_apart() {
    let (mut world, devices) = one_pg((4, 2), 7);
    world.ok(set(Setting::RebalanceAuto, 0));
    let host = devices[4];
    let moved = devices[5];
    stop(&mut world, &[moved]);
    world.ok(Body::AdoptDevice(proto::AdoptDevice {
        sds_id: host.into(),
        process_id: vec![host; 16],
        uuid: vec![moved; 16],
        incarnation: 1,
        path: "/dev/moved".into(),
        from_sds_id: moved.into(),
    }));
    let Body::RegisterComponent(mut register) = register_sds(host, host, 1) else { unreachable!() };
    register.devices.push(opened(moved, 2));
    world.ok(Body::RegisterComponent(register));
    assert_eq!((listed(&world), world.state.erasure().complete_positions(world.pg(0))), (devices[..6].to_vec(), 6));
    assert_eq!(world.state.erasure().failures_survived(world.pg(0)), Some(1));
    assert_found(&world, "on one server or fault set");
    settle(&mut world);
    assert_eq!(listed(&world), with(&devices[..6], 5, devices[6]));
}
