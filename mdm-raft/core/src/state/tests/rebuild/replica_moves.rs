//! Tests of replica moves between live devices, drains and rebalances. `check_step` verifies after every command that a
//! move never reduces the number of in-sync replicas.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, LogTime, PgId, SdsId};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::jobs::{complete_resync, resyncable};
use crate::{
    command::{Body, ErrorCode, proto},
    planner::{
        primary_balance::BalancerState,
        rebuild::{RebuildInputs, kept_sources},
    },
    state::{
        PgState,
        model::{JobKind, JobState, Pg, Setting},
        tests::{
            pg::primary_transfer::transfer_primaries,
            recovery::restored,
            testing::{
                leader_actions::{
                    first_on, primaries_on, refused, rejection_text, replicas_on, results, run_planner, set, settle,
                    step, with_extra_sds,
                },
                world::{
                    GIB, POOL, World, create_pool, create_sds, create_volume, delete, lost, member_message, opened,
                    register_sds, returned,
                },
            },
            topology::{
                maintenance::{enter, exit},
                protected_maintenance::protect,
            },
        },
    },
    test_seeds::{Seeds, rng},
};

pub(crate) fn move_live(kind: proto::MoveKind, moves: Vec<proto::CopyMove>) -> Body {
    Body::MoveCopies(proto::MoveCopies { pool_id: POOL.get(), kind: kind.into(), moves, left: 0 })
}

pub(crate) fn drain(sds: &str) -> Body {
    Body::Drain(proto::Drain { sds: sds.into(), ..Default::default() })
}

pub(crate) fn drain_device(device_id: u32) -> Body {
    Body::Drain(proto::Drain { device_id, ..Default::default() })
}

pub(crate) fn cancel(sds: &str) -> Body {
    Body::Drain(proto::Drain { sds: sds.into(), cancel: true, ..Default::default() })
}

pub(crate) fn rebalance(pool: &str, planned: u32, cancel: bool) -> Body {
    Body::Rebalance(proto::Rebalance { pool: pool.into(), planned, cancel })
}

/// Starts moving a replica from device 1 to device 4. Also returns its placement group (PG) as it was before.
pub(crate) fn move_in_flight() -> (World, Pg) {
    let mut world = with_extra_sds(3);
    let before = first_on(&world, 1);
    let [result] =
        results(&mut world, move_live(proto::MoveKind::Balance, vec![step(&before, 1, 4)])).try_into().unwrap();
    assert!(result.accepted, "{}", result.why);
    (world, before)
}

pub(crate) fn now(world: &World, pg: &Pg) -> Pg {
    world.state.pg(pg.id).unwrap().clone()
}

#[test]
fn the_source_leaves_in_the_epoch_in_which_the_target_is_in_sync() {
    for was_primary in [true, false] {
        let (mut world, before) = move_in_flight();
        let other = before.replicas.iter().find(|device| device.get() != 1).unwrap().get();
        let moving = now(&world, &before);
        assert_eq!(moving.config.epoch, before.config.epoch.next());
        assert_eq!((&moving.config.in_sync, moving.config.primary), (&before.config.in_sync, before.config.primary));
        assert_eq!((moving.leaving, moving.move_target()), (Some(DeviceId(1)), Some(DeviceId(4))));
        assert_eq!(moving.replicas, [before.replicas.clone(), vec![DeviceId(4)]].concat());
        assert_eq!(world.state.joiners(&moving).map(|device| device.id).collect::<Vec<_>>(), [DeviceId(4)]);
        assert_eq!((world.state.pg_state(&moving), moving.is_fully_redundant()), (PgState::Active, true));
        assert_eq!(world.state.rebuild().open_rebuild(POOL), None, "nothing is missing");
        let event = world.state.event(world.state.revision()).unwrap();
        let words = "started moving 1 replica for a rebalance: from device 1 on server s1 to device 4 on server s4; ";
        assert!(event.kind == "pg.move" && event.what.starts_with(words), "{event:?}");
        let leader = if was_primary { 1 } else { other };
        if moving.config.primary != Some(DeviceId(leader)) {
            let index = moving.id.index.get();
            let to = proto::LeadMove { index, expected_epoch: moving.config.epoch.get(), to_device_id: leader };
            world.ok(transfer_primaries(vec![to]));
        }
        assert!(world.reloaded() == world.state);

        let moving = now(&world, &before);
        complete_resync(&mut world, before.id);
        let after = now(&world, &before);
        assert_eq!(after.config.epoch, moving.config.epoch.next());
        assert_eq!(after.replicas.iter().map(|d| d.get()).collect::<BTreeSet<_>>(), BTreeSet::from([other, 4]));
        assert_eq!((after.leaving, after.config.in_sync.len(), after.is_fully_redundant()), (None, 2, true));
        assert!(was_primary == (after.config.primary != Some(DeviceId(other))) || primaries_on(&world, 4) == 0);
        let event = world.state.event(world.state.revision()).unwrap();
        assert!(
            event.what.contains("finished resyncing replicas on device 4, replacing replicas on device 1"),
            "{event:?}"
        );
        let job = world.state.rebuild().jobs_of(POOL).next_back().unwrap();
        assert_eq!((job.kind, job.state, job.pgs_done), (JobKind::Rebalance, JobState::Done, 1));
        assert!(world.reloaded() == world.state);
    }
}

#[test]
fn a_move_is_cancelled_if_its_target_fails_and_continues_if_its_source_does() {
    let (mut world, before) = move_in_flight();
    world.ok(lost(4, 4));
    let after = now(&world, &before);
    assert_eq!((&after.replicas, after.leaving), (&before.replicas, None));
    assert_eq!((after.config.primary, &after.config.in_sync), (before.config.primary, &before.config.in_sync));
    assert!(world.state.rebuild().jobs_of(POOL).all(|job| job.is_finished()));

    // A restart of a replica move's target is no failure: it joins the PG in its new incarnation.
    let (mut world, before) = move_in_flight();
    world.ok(register_sds(4, 44, 2));
    assert_eq!(now(&world, &before).leaving, Some(DeviceId(1)));
    complete_resync(&mut world, before.id);
    assert_eq!(now(&world, &before).leaving, None);

    // The move's source fails: one replica is missing, and the target is the one to resync.
    let (mut world, before) = move_in_flight();
    world.ok(lost(1, 1));
    let moving = now(&world, &before);
    assert_eq!(
        (moving.leaving, moving.config.in_sync.len(), moving.is_fully_redundant()),
        (Some(DeviceId(1)), 1, false)
    );
    assert_eq!(moving.missing_replicas().collect::<Vec<_>>(), [DeviceId(4)]);
    world.now += 10_000_000;
    let elsewhere = RebuildInputs::all(&world.state, LogTime(world.now));
    let others = elsewhere.iter().filter_map(RebuildInputs::command).flat_map(|body| match body {
        Body::MoveCopies(moves) => moves.moves,
        other => panic!("{other:?}"),
    });
    assert!(others.into_iter().all(|step| step.index != before.id.index.get()), "the replica already has a target");
    complete_resync(&mut world, before.id);
    let after = now(&world, &before);
    assert_eq!((after.leaving, after.is_fully_redundant(), after.replicas.contains(&DeviceId(1))), (None, true, false));

    // If the move's source returns first, it is a normal replica and leaves when the target is in sync.
    let (mut world, before) = move_in_flight();
    world.ok(lost(1, 1));
    world.ok(returned(1, 1, 1));
    complete_resync(&mut world, before.id);
    let after = now(&world, &before);
    assert_eq!((after.leaving, after.config.in_sync.len()), (None, 2));

    // The PG has no primary: no resync is possible, and the replicas with data stay assigned.
    let (mut world, before) = move_in_flight();
    for n in before.replicas.iter().map(|device| device.get() as u8) {
        world.ok(lost(n, n));
    }
    let after = now(&world, &before);
    assert_eq!((&after.replicas, after.leaving, after.config.primary), (&before.replicas, None, None));
}

/// The target is in sync, another replica is missing, and the source drops out. The source stays assigned until the PG
/// is complete.
#[test]
fn a_move_does_not_complete_while_another_replica_is_missing() {
    let (mut world, before) = move_in_flight();
    let other = before.replicas.iter().find(|device| device.get() != 1).unwrap().get() as u8;
    world.ok(lost(other, other));
    complete_resync(&mut world, before.id);
    let moving = now(&world, &before);
    let in_sync: BTreeSet<_> = moving.config.in_sync.iter().map(|member| member.device.get()).collect();
    assert_eq!((in_sync, moving.leaving), (BTreeSet::from([1, 4]), Some(DeviceId(1))));
    let proposal = proto::Proposal {
        pool_id: before.id.pool.get(),
        index: before.id.index.get(),
        expected_epoch: moving.config.epoch.get(),
        in_sync: vec![member_message(4, 1)],
        primary_device_id: 4,
        activate: false,
        lost_writes_device_id: 0,
        ..Default::default()
    };
    let result = world.propose(1, 1, proposal);
    assert!(result.accepted, "{}", result.why);
    let moving = now(&world, &before);
    assert_eq!((moving.leaving, moving.config.in_sync.len()), (Some(DeviceId(1)), 1), "the source stays assigned");
    assert!(moving.replicas.contains(&DeviceId(1)));
    world.ok(returned(other, other, 1));
    complete_resync(&mut world, before.id);
    let after = now(&world, &before);
    let replica_targets: BTreeSet<_> = after.replicas.iter().map(|device| device.get()).collect();
    assert_eq!(
        (replica_targets, after.leaving, after.is_fully_redundant()),
        (BTreeSet::from([other.into(), 4]), None, true)
    );
}

/// Every device is listed in the PG, so the lost replica has no new device to go to.
#[test]
fn the_source_of_a_move_stays_for_a_lost_replica_that_no_other_device_can_take() {
    for is_target_in_sync in [false, true] {
        let mut world = World::with_sds(2);
        world.ok(Body::BeginContentChecks(proto::BeginContentChecks {}));
        world.ok(create_volume("v", GIB));
        world.ok(create_sds("s3"));
        world.ok(register_sds(3, 3, 1));
        let before = first_on(&world, 1);
        world.ok(move_live(proto::MoveKind::Balance, vec![step(&before, 1, 3)]));
        let keep = |world: &World, from, to| {
            move_live(proto::MoveKind::KeepSource, vec![step(&now(world, &before), from, to)])
        };
        let early = keep(&world, 2, 1);
        refused(&mut world, early, "is in sync");
        world.ok(lost(2, 2));
        if is_target_in_sync {
            complete_resync(&mut world, before.id);
        }
        assert_eq!(now(&world, &before).leaving, Some(DeviceId(1)));
        let to_the_target = keep(&world, 2, 3);
        refused(&mut world, to_the_target, "not the source");
        assert!(kept_sources(&world.state, LogTime(world.now)).is_empty(), "the replica may return");

        world.now += 10_000_000;
        settle(&mut world, &mut BalancerState::default());
        let after = now(&world, &before);
        assert_eq!((after.leaving, after.config.in_sync.len(), replicas_on(&world, 2)), (None, 2, 0));
        assert!(world.state.rebuild().jobs_of(POOL).all(|job| job.is_finished()));
    }
}

/// The move's target has every acknowledged write, and the remaining replica has not served alone yet.
#[test]
fn a_complete_target_that_fails_can_be_chosen_until_activation() {
    for answers in [false, true] {
        let (mut world, before) = move_in_flight();
        let other = before.replicas.iter().find(|device| device.get() != 1).unwrap().get() as u8;
        world.ok(lost(other, other));
        complete_resync(&mut world, before.id);
        world.manual_activation = true;
        world.ok(lost(4, 4));
        let alone = now(&world, &before);
        assert_eq!((alone.config.in_sync.len(), alone.is_activated()), (1, false));
        assert_eq!((alone.move_target(), alone.is_complete_on(DeviceId(4))), (Some(DeviceId(4)), true), "{alone:?}");
        if answers {
            world.activate_all();
            let alone = now(&world, &before);
            assert_eq!((&alone.replicas, alone.leaving), (&before.replicas, None), "the move is cancelled now");
            continue;
        }
        world.ok(lost(1, 1));
        world.ok(returned(4, 4, 1));
        let chosen = now(&world, &before);
        assert_eq!(chosen.config.in_sync.iter().map(|member| member.device.get()).collect::<Vec<_>>(), [4]);
        assert!(world.reloaded() == world.state);
    }
}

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
fn invalid_moves_are_rejected_individually() {
    let balance = proto::MoveKind::Balance;
    let mut world = with_extra_sds(3);
    let pg = first_on(&world, 1);
    let other = pg.replicas.iter().find(|device| device.get() != 1).unwrap().get();
    let third = 5 - other;
    refused(
        &mut world,
        move_live(balance, vec![proto::CopyMove { expected_epoch: 99, ..step(&pg, 1, 4) }]),
        "the epoch is",
    );
    refused(
        &mut world,
        move_live(balance, vec![proto::CopyMove { index: 99, ..step(&pg, 1, 4) }]),
        "no such placement group",
    );
    refused(&mut world, move_live(balance, vec![step(&pg, third, 4)]), "has no replica of it");
    refused(&mut world, move_live(balance, vec![step(&pg, 1, 1)]), "already holds that replica");
    refused(&mut world, move_live(balance, vec![step(&pg, 1, other)]), "shares a fault domain");
    refused(&mut world, move_live(balance, vec![step(&pg, 1, 77)]), "there is no device 77");
    refused(&mut world, move_live(proto::MoveKind::Drain, vec![step(&pg, 1, 4)]), "is not draining");
    refused(&mut world, move_live(proto::MoveKind::Lost, vec![step(&pg, 1, 4)]), "is in sync");
    world.ok(enter("s4"));
    refused(&mut world, move_live(balance, vec![step(&pg, 1, 4)]), "in maintenance");
    world.ok(exit("s4"));
    world.ok(drain("s4"));
    refused(&mut world, move_live(balance, vec![step(&pg, 1, 4)]), "device 4 is draining");
    world.ok(cancel("s4"));
    world.ok(drain("s1"));
    refused(&mut world, move_live(balance, vec![step(&pg, 1, 4)]), "device 1 is draining");
    world.ok(cancel("s1"));
    // A PG moves one replica at a time, and none while it is degraded.
    let two =
        vec![step(&pg, 1, 4), proto::CopyMove { expected_epoch: pg.config.epoch.get() + 1, ..step(&pg, other, third) }];
    let answers = results(&mut world, move_live(balance, two));
    assert!(answers[0].accepted && answers[1].why.contains("another of its replicas is moving"), "{answers:?}");
    world.ok(lost(third as u8, third as u8));
    let lacking = world.state.all_pgs().find(|pg| !pg.is_fully_redundant()).unwrap().clone();
    let here = lacking.config.in_sync[0].device.get();
    refused(&mut world, move_live(balance, vec![step(&lacking, here, 4)]), "which is rebuilt first");
    refused(&mut world, move_live(balance, vec![step(&lacking, third, 4)]), "out of sync or down");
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
fn a_new_server_gets_its_share_of_replicas_and_primaries() {
    let mut world = with_extra_sds(3);
    let mut planner_state = BalancerState::default();
    world.now += 1_000;
    assert_eq!(run_planner(&mut world, &mut planner_state), 0, "the server must stay up for a while first");
    world.now += 6_000;
    assert_eq!(run_planner(&mut world, &mut planner_state), 4, "moves are batched");
    assert_eq!(world.state.rebuild().open_job(POOL, JobKind::Rebalance).unwrap().state, JobState::Running);
    settle(&mut world, &mut planner_state);
    assert_eq!((1..=4).map(|n| replicas_on(&world, n)).collect::<Vec<_>>(), [4; 4]);
    assert!(
        (1..=4).all(|n| (1..=3).contains(&primaries_on(&world, n))),
        "{:?}",
        (1..=4).map(|n| primaries_on(&world, n)).collect::<Vec<_>>()
    );
    let job = world.state.rebuild().jobs_of(POOL).next_back().unwrap();
    assert_eq!((job.kind, job.state, job.pgs_done), (JobKind::Rebalance, JobState::Done, 4));
    assert_eq!(settle(&mut world, &mut planner_state), 0, "nothing moves afterwards");
    assert!(world.state.rebuild().all_jobs().all(|job| job.kind == JobKind::Rebalance), "no replica was ever missing");
}

#[test]
fn a_requested_rebalance_is_a_job_and_ends() {
    let mut world = with_extra_sds(3);
    world.ok(set(Setting::RebalanceAuto, 0));
    let mut planner_state = BalancerState::default();
    assert_eq!(settle(&mut world, &mut planner_state), 0);
    world.ok(rebalance("p", 4, false));
    let job = world.state.rebuild().open_job(POOL, JobKind::Rebalance).unwrap().clone();
    assert_eq!((job.pgs_left, job.state, job.why.as_str()), (4, JobState::Waiting, "requested by an operator"));
    let event = world.state.event(world.state.revision()).unwrap();
    assert_eq!((event.kind.as_str(), event.object.as_str()), ("pool.rebalance", "pool p"));
    world.ok(rebalance("p", 4, false));
    assert_eq!(settle(&mut world, &mut planner_state), 4);
    let job = world.state.rebuild().jobs_of(POOL).next_back().unwrap();
    assert_eq!((job.state, job.pgs_done, job.planned), (JobState::Done, 4, 0));
    world.ok(rebalance("p", 0, false));
    assert_eq!(world.state.rebuild().open_job(POOL, JobKind::Rebalance), None, "nothing needs to move");

    // The leader closes a rebalance that has nothing to move, and a cancel closes it at once.
    world.ok(rebalance("p", 7, false));
    assert_eq!(settle(&mut world, &mut planner_state), 0);
    assert_eq!(world.state.rebuild().open_job(POOL, JobKind::Rebalance), None);
    world.ok(rebalance("p", 7, false));
    world.ok(rebalance("p", 0, true));
    assert_eq!(world.state.rebuild().open_job(POOL, JobKind::Rebalance), None);
    assert_eq!(world.refused(rebalance("p", 0, true)), ErrorCode::Precondition);
    assert_eq!(world.refused(rebalance("q", 0, true)), ErrorCode::NotFound);
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_cancelled_rebalance_does_not_restart_automatically() {
    let mut world = with_extra_sds(3);
    let mut planner_state = BalancerState::default();
    world.now += 1_000;
    assert_eq!(run_planner(&mut world, &mut planner_state), 0, "the server must stay up for a while first");
    world.now += 6_000;
    assert!(run_planner(&mut world, &mut planner_state) > 0);
    world.ok(rebalance("p", 0, true));
    assert!(world.state.all_pgs().all(|pg| pg.leaving.is_none()));
    assert_eq!(settle(&mut world, &mut planner_state), 0, "the rebalance was cancelled");
    assert!(world.reloaded() == world.state);
    let why = world.why("pool p").remove(0);
    assert!(why.causes.iter().any(|cause| cause.what.contains("an operator cancelled a rebalance")), "{why:?}");
    // Moves that the planner had in flight do not restart the cancelled rebalance either.
    let late = move_live(proto::MoveKind::Balance, vec![step(&first_on(&world, 1), 1, 4)]);
    assert_eq!(world.refused(late), ErrorCode::Precondition);
    // A cancelled rebalance restarts only on request or when a device is added.
    world.ok(rebalance("p", 4, false));
    assert!(settle(&mut world, &mut planner_state) > 0);
    assert!(!world.state.pool(POOL).unwrap().rebalance_cancelled);
    world.ok(drain("s4"));
    settle(&mut world, &mut planner_state);
    world.ok(cancel("s4"));
    world.now += 1_000;
    while run_planner(&mut world, &mut planner_state) == 0 {
        world.now += 1_000;
    }
    world.ok(rebalance("p", 0, true));
    assert_eq!(settle(&mut world, &mut planner_state), 0);
    world.ok(create_sds("s5"));
    world.ok(register_sds(5, 5, 1));
    assert!(settle(&mut world, &mut planner_state) > 0 && replicas_on(&world, 5) > 0 && replicas_on(&world, 4) > 0);
}

#[test]
fn a_pool_without_volumes_has_nothing_to_rebalance() {
    let mut world = World::with_sds(3);
    world.ok(rebalance("p", 7, false));
    assert_eq!(world.state.rebuild().open_job(POOL, JobKind::Rebalance), None, "it would never end");
}

#[test]
fn a_drain_ends_when_the_device_leaves_its_pool() {
    let mut world = with_extra_sds(3);
    world.ok(drain("s4"));
    world.ok(create_pool("q", 2, 8));
    world.ok(crate::state::tests::topology::assign(4, "q"));
    assert!(!world.state.rebuild().is_draining(DeviceId(4)), "the drain ended with the old pool");
}

#[test]
fn a_restore_during_a_move_keeps_the_replicas_with_the_data() {
    let (world, before) = move_in_flight();
    let mut back = restored(&world.state.dump());
    assert_eq!(now(&back, &before).leaving, Some(DeviceId(1)));
    let names = (1..=4).map(|n| format!("s{n}")).collect();
    back.ok(Body::EndRecovery(proto::EndRecovery { without: names }));
    let after = now(&back, &before);
    assert_eq!((after.leaving, after.replicas.len()), (None, 2));
    assert!(before.replicas.iter().all(|device| after.replicas.contains(device)), "{after:?}");
}

/// A cluster of 3 to 10 servers with one or two devices each.
fn random_cluster(rng: &mut rand_chacha::ChaCha8Rng) -> (World, u8) {
    let count = rng.random_range(3..=10_u8);
    let mut world = World::new();
    world.ok(Body::CreateDomain(proto::CreateDomain { name: "d".into(), if_not_exists: false }));
    world.ok(create_pool("p", rng.random_range(1..=2), 32));
    for n in 1..=count {
        world.ok(create_sds(&format!("s{n}")));
        let Body::RegisterComponent(mut start) = register_sds(n, n, 1) else { unreachable!() };
        if n % 2 == 0 {
            start.devices.push(opened(100 + n, 1));
        }
        world.ok(Body::RegisterComponent(start));
        if n == 2 {
            world.ok(create_volume("v", GIB));
        }
    }
    world.ok(set(Setting::MovesPerDevice, rng.random_range(1..=8)));
    (world, count)
}

#[test]
fn random_clusters_drain_and_rebalance_under_failures() {
    let (mut moved, mut drained) = (0, 0);
    // Regression seeds. The first drained an empty server that was the only target of another drain; the second ended a
    // protected maintenance during moves.
    for seed in Seeds::half_fixed(12).and(&[7_852_649_413_165_574_974, 1_096_376_937_231_545_360]) {
        let mut rng = rng(seed);
        let (mut world, count) = random_cluster(&mut rng);
        world.ok(Body::ChangeSettings(proto::ChangeSettings {
            entries: vec![proto::Setting { key: "readmission.most_ms".into(), value: 0, to_default: false }],
        }));
        let mut planner_state = BalancerState::default();
        for _ in 0..120 {
            world.now += rng.random_range(0..20_000_u64);
            let n = rng.random_range(1..=count);
            let device_list: Vec<proto::DeviceLife> = world
                .state
                .devices_of(SdsId(n.into()))
                .map(|device| proto::DeviceLife { device_id: device.id.get(), incarnation: 1 })
                .collect();
            match rng.random_range(0..14_u32) {
                0 => drop(world.apply(lost(n, n))),
                1..=3 => drop(world.apply(Body::SdsReturned(proto::SdsReturned {
                    sds_id: n.into(),
                    devices: device_list,
                    process_id: vec![n; 16],
                }))),
                4 => drop(world.apply(drain(&format!("s{n}")))),
                5 => drop(world.apply(cancel(&format!("s{n}")))),
                6 => drop(world.apply(rebalance("p", 3, rng.random_bool(0.3)))),
                7 => drop(world.apply(protect(&format!("s{n}")))),
                8 => drop(world.apply(exit(&format!("s{n}")))),
                _ => {}
            }
            world.activate_all();
            moved += run_planner(&mut world, &mut planner_state);
            let groups: Vec<PgId> = resyncable(&world);
            if let Some(group) = groups.choose(&mut rng) {
                complete_resync(&mut world, *group);
            }
        }
        // Bring all servers back, so that the remaining drains can finish.
        for n in 1..=count {
            drop(world.apply(exit(&format!("s{n}"))));
            let device_list = world.state.devices_of(SdsId(n.into())).map(|device| device.id.get()).collect::<Vec<_>>();
            world.ok(Body::SdsReturned(proto::SdsReturned {
                sds_id: n.into(),
                devices: device_list
                    .into_iter()
                    .map(|device_id| proto::DeviceLife { device_id, incarnation: 1 })
                    .collect(),
                process_id: vec![n; 16],
            }));
        }
        world.now += 4_000_000;
        // A cancelled rebalance does not restart by itself.
        world.ok(rebalance("p", 3, false));
        settle(&mut world, &mut planner_state);
        assert!(
            world.state.rebuild().all_jobs().all(|job| job.is_finished()),
            "seed {seed}: {:?}",
            world.why("pool p")
        );
        for device in world.state.rebuild().draining_in(POOL) {
            assert_eq!(
                world.state.rebuild().replicas_on(device.id),
                0,
                "seed {seed}: device {} is not empty",
                device.id
            );
            drained += 1;
        }
        let candidates = world.state.candidates(POOL);
        let groups: Vec<_> = world.state.all_pgs().map(|pg| pg.replicas.clone()).collect();
        let copies = world.state.pool(POOL).unwrap().copies as usize;
        let plan = crate::placement::plan(&groups, copies, &candidates).expect("there are enough devices");
        assert_eq!(plan.moves, [], "seed {seed}: the pool is not balanced");
        assert!(world.reloaded() == world.state, "seed {seed}");
    }
    assert!((moved > 0 && drained > 0) || pflex_proto::test_seed::seed_from_env().is_some(), "nothing ever moved");
}
