//! Tests of replica moves between live devices. `check_step` verifies after every command that a move never reduces the
//! number of in-sync replicas.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, LogTime};

use super::jobs::complete_resync;
use crate::{
    command::{Body, proto},
    planner::{
        primary_balance::BalancerState,
        rebuild::{RebuildInputs, kept_sources},
    },
    state::{
        PgState,
        model::{JobKind, JobState, Pg},
        tests::{
            pg::primary_transfer::transfer_primaries,
            recovery::restored,
            testing::{
                leader_actions::{first_on, primaries_on, refused, replicas_on, results, settle, step, with_extra_sds},
                world::{GIB, POOL, World, create_sds, create_volume, lost, member_message, register_sds, returned},
            },
            topology::maintenance::{enter, exit},
        },
    },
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
