//! Tests of draining servers and devices.

use pflex_proto::ids::{DeviceId, SdsId};

use super::{
    jobs::{complete_resync, resyncable},
    replica_moves::{cancel, drain, drain_device},
};
use crate::{
    command::{Body, ErrorCode, proto},
    planner::primary_balance::BalancerState,
    state::{
        model::{JobKind, JobState, Setting},
        tests::{
            testing::{
                leader_actions::{rejection_text, replicas_on, run_planner, set, settle, with_extra_sds},
                world::{GIB, POOL, World, create_pool, create_sds, create_volume, delete},
            },
            topology::maintenance::{enter, exit},
        },
    },
};

#[test]
fn a_server_that_is_drained_and_in_maintenance_is_left_alone_until_it_is_back() {
    let mut world = with_extra_sds(3);
    let mut planner_state = BalancerState::default();
    settle(&mut world, &mut planner_state);
    world.ok(drain("s4"));
    world.ok(enter("s4"));
    let copies = replicas_on(&world, 4);
    assert!(
        copies > 0 && settle(&mut world, &mut planner_state) == 0,
        "nothing begins, and nothing is refused each second"
    );
    world.ok(exit("s4"));
    settle(&mut world, &mut planner_state);
    assert_eq!(replicas_on(&world, 4), 0);
}

#[test]
fn a_server_is_drained_and_removed_at_full_redundancy() {
    let mut world = with_extra_sds(3);
    world.ok(set(Setting::RebalanceAuto, 0));
    let mut planner_state = BalancerState::default();
    assert_eq!(settle(&mut world, &mut planner_state), 0, "no move was requested");
    let held = replicas_on(&world, 1);
    assert_eq!(world.refused(delete(proto::Object::Sds, "s1")), ErrorCode::InUse);
    world.ok(drain("s1"));
    let job = world.state.rebuild().open_job(POOL, JobKind::Drain).unwrap().clone();
    assert_eq!((job.pgs_left as usize, job.state), (held, JobState::Waiting));
    assert!(job.why.starts_with("sds s1: is draining"), "{job:?}");
    let [why] = world.why("sds s1").try_into().unwrap();
    let expected_text = format!("device 1 is draining: {held} replicas are still to move");
    assert!(
        why.state.as_str() == "being drained" && why.causes.iter().any(|cause| cause.what == expected_text),
        "{why:?}"
    );
    world.now += 1_000;
    world.ok(set(Setting::MovesPerDevice, 1));
    let most = run_planner(&mut world, &mut planner_state);
    assert!((1..=2).contains(&most), "{most}: each move takes two devices of four");
    assert_eq!(run_planner(&mut world, &mut planner_state), 0, "further moves wait");
    assert_eq!(world.state.rebuild().open_job(POOL, JobKind::Drain).unwrap().state, JobState::Running);
    settle(&mut world, &mut planner_state);
    assert_eq!((1..=4).map(|n| replicas_on(&world, n)).sum::<usize>(), 16);
    assert_eq!(replicas_on(&world, 1), 0);
    assert!(world.state.rebuild().all_jobs().all(|job| job.kind == JobKind::Drain), "no rebuild was needed");
    let job = world.state.rebuild().jobs_of(POOL).next_back().unwrap();
    assert_eq!((job.state, job.pgs_done as usize, job.pgs_left), (JobState::Done, held, 0));
    let [why] = world.why("sds s1").try_into().unwrap();
    assert_eq!(why.state.as_str(), "drained");
    assert_eq!(settle(&mut world, &mut planner_state), 0, "a drained server gets no replicas");
    world.ok(delete(proto::Object::Sds, "s1"));
    assert!(world.state.device(DeviceId(1)).is_none() && world.state.sds(SdsId(1)).is_none());
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_drain_is_refused_when_the_others_cannot_take_it() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    let why = rejection_text(&mut world, drain("s1"));
    assert!(
        why.contains("1 would be left (placement groups 1.0, 1.1, ") && why.ends_with("; add a server first"),
        "{why}"
    );
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let used = vec![proto::PoolUse { pool_id: POOL.get(), bytes: 21 * GIB }];
    let why = rejection_text(&mut world, Body::Drain(proto::Drain { sds: "s1".into(), used, ..Default::default() }));
    assert!(why.contains("stores 21 GiB in all replicas, and its other devices have only 20 GiB"), "{why}");
    world.ok(create_volume("w", 60 * GIB));
    let why = rejection_text(&mut world, drain_device(2));
    assert!(why.contains("over-commit limit"), "{why}");
    assert_eq!(world.refused(drain("s9")), ErrorCode::NotFound);
    assert_eq!(world.refused(drain_device(9)), ErrorCode::NotFound);
    assert_eq!(world.refused(cancel("s1")), ErrorCode::Precondition);
    let both = Body::Drain(proto::Drain { sds: "s1".into(), device_id: 1, ..Default::default() });
    assert_eq!(world.refused(both), ErrorCode::Invalid);
    world.ok(create_sds("s4"));
    assert!(rejection_text(&mut world, drain("s4")).contains("no devices"));
}

#[test]
fn a_drain_that_is_cancelled_leaves_what_has_not_moved() {
    let mut world = with_extra_sds(3);
    world.ok(set(Setting::RebalanceAuto, 0));
    let mut planner_state = BalancerState::default();
    world.ok(drain("s1"));
    let since = world.state.device(DeviceId(1)).unwrap().draining;
    world.now += 1_000;
    world.ok(drain("s1"));
    assert_eq!(world.state.device(DeviceId(1)).unwrap().draining, since, "a repeated drain changes nothing");
    assert!(run_planner(&mut world, &mut planner_state) > 0);
    let held = replicas_on(&world, 1);
    let first = resyncable(&world)[0];
    complete_resync(&mut world, first);
    world.ok(cancel("s1"));
    assert_eq!(replicas_on(&world, 1), held - 1);
    assert!(world.state.all_pgs().all(|pg| pg.leaving.is_none() && pg.is_fully_redundant()));
    assert!(world.state.rebuild().all_jobs().all(|job| job.is_finished()));
    assert_eq!(settle(&mut world, &mut planner_state), 0);
}

#[test]
fn a_drain_ends_when_the_device_leaves_its_pool() {
    let mut world = with_extra_sds(3);
    world.ok(drain("s4"));
    world.ok(create_pool("q", 2, 8));
    world.ok(crate::state::tests::topology::assign(4, "q"));
    assert!(!world.state.rebuild().is_draining(DeviceId(4)), "the drain ended with the old pool");
}
