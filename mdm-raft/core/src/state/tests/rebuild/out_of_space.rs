//! Tests of resync targets that are out of space: moves are cancelled, missing replicas get another target or a reason
//! why not, and replicas do not move back and forth forever.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, LogTime, PgId};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::{
    jobs::{complete_resync, resyncable},
    replacement::move_replicas,
    replica_moves::{drain, move_live},
};
use crate::{
    command::{Body, proto},
    planner::{
        pool_alerts::placement_changes,
        primary_balance::BalancerState,
        rebuild::{NoSpaceReplicas, RebuildInputs},
    },
    state::{
        model::{OutOfSpaceBackoff, Pg, PlacementProblem, Setting},
        tests::testing::{
            leader_actions::{
                all_accepted, first_on, refused, replicas_on, results, run_planner, set, step, with_extra_sds,
            },
            world::{World, create_volume, lost, register_sds},
        },
    },
    test_seeds::{Seeds, rng},
};

const PAUSE_MS: u64 = 600_000;

fn out_of_space(pg: &Pg, from: u32, to: u32) -> Body {
    move_live(proto::MoveKind::NoRoom, vec![step(pg, from, to)])
}

/// Applies the leader's reaction to these out-of-space reports, and returns the number of replicas affected.
fn report(world: &mut World, refused: &[(PgId, u32)]) -> usize {
    let refused: NoSpaceReplicas = refused.iter().map(|(pg, device)| (*pg, DeviceId(*device))).collect();
    let plans = RebuildInputs::out_of_space(&world.state, &refused, LogTime(world.now));
    let bodies = plans.iter().filter_map(RebuildInputs::command).collect();
    all_accepted(world, bodies)
}

fn now(world: &World, id: PgId) -> Pg {
    world.state.pg(id).unwrap().clone()
}

fn last_event_text(world: &World) -> String {
    world.state.event(world.last_revision).map(|event| event.what.clone()).unwrap_or_default()
}

fn backoff_ms(world: &World, device: u32) -> Option<u64> {
    let until = world.state.device(DeviceId(device)).unwrap().out_of_space_until(LogTime(world.now));
    until.map(|until| until.get() - world.now)
}

#[test]
fn a_move_to_a_full_device_is_cancelled_and_starts_a_backoff() {
    let mut world = with_extra_sds(3);
    let before = first_on(&world, 1);
    let [began] =
        results(&mut world, move_live(proto::MoveKind::Balance, vec![step(&before, 1, 4)])).try_into().unwrap();
    assert!(began.accepted, "{}", began.why);
    assert_eq!(report(&mut world, &[(before.id, 4)]), 1);
    let words = "no space on device 4 on server s4 for replicas that were resyncing there: 1 move was cancelled";
    assert!(last_event_text(&world).starts_with(words), "{}", last_event_text(&world));
    let after = now(&world, before.id);
    assert_eq!((&after.replicas, after.leaving), (&before.replicas, None));
    assert_eq!((&after.config.in_sync, after.config.primary), (&before.config.in_sync, before.config.primary));
    assert_eq!(backoff_ms(&world, 4), Some(PAUSE_MS));
    let why = format!("{:?}", world.why("device 4"));
    assert!(why.contains("it ran out of space, and receives no replicas for another"), "{why}");
    assert!(world.reloaded() == world.state);
    assert_eq!(report(&mut world, &[(before.id, 4)]), 0, "a stale report is ignored");

    let mut planner_state = BalancerState::default();
    let mut began = |world: &mut World, seconds: u64| {
        let begun = (0..seconds).map(|_| {
            world.now += 1_000;
            run_planner(world, &mut planner_state)
        });
        begun.sum::<usize>()
    };
    assert_eq!((began(&mut world, 595), replicas_on(&world, 4)), (0, 0), "rebalance.auto would have filled it");
    assert!(began(&mut world, 60) > 0 && replicas_on(&world, 4) > 0, "there may be room by now");

    // The device still has no space for a replica, so its backoff doubles. A capacity change resets it.
    let moving: Vec<(PgId, u32)> = resyncable(&world).into_iter().map(|id| (id, 4)).collect();
    assert_eq!(report(&mut world, &moving), moving.len());
    assert_eq!((backoff_ms(&world, 4), replicas_on(&world, 4)), (Some(2 * PAUSE_MS), 0));
    let Body::RegisterComponent(mut again) = register_sds(4, 4, 1) else { unreachable!() };
    again.devices[0].capacity_bytes *= 2;
    world.ok(Body::RegisterComponent(again));
    assert_eq!(backoff_ms(&world, 4), None);
}

#[test]
fn a_replica_on_a_full_device_gets_another_target_or_one_event() {
    let mut world = with_extra_sds(4);
    world.ok(lost(3, 3));
    let pg = first_on(&world, 3);
    let mut others = [1, 2, 4].into_iter().filter(|n| !pg.replicas.contains(&DeviceId(*n)));
    let third = others.next().unwrap();
    let fourth = others.next().unwrap();
    let [began] = results(&mut world, move_replicas(vec![step(&pg, 3, 5)])).try_into().unwrap();
    assert!(began.accepted, "{}", began.why);
    assert_eq!(report(&mut world, &[(pg.id, 5)]), 1);
    let elsewhere = now(&world, pg.id);
    let target = *elsewhere.replicas.iter().find(|device| !pg.replicas.contains(device)).unwrap();
    assert!([third, fourth].contains(&target.get()), "{elsewhere:?}");
    assert!(last_event_text(&world).contains("no space on device 5 on server s5"), "{}", last_event_text(&world));
    assert!(last_event_text(&world).contains(&format!("reassigned to device {target}")), "{}", last_event_text(&world));

    let last = third + fourth - target.get();
    assert_eq!(report(&mut world, &[(pg.id, target.get())]), 1);
    assert!(now(&world, pg.id).replicas.contains(&DeviceId(last)));
    let epoch = now(&world, pg.id).config.epoch;
    let at = world.last_revision;
    assert_eq!(report(&mut world, &[(pg.id, last)]), 1);
    assert_eq!(now(&world, pg.id).config.epoch, epoch, "the epoch does not change needlessly");
    assert!(last_event_text(&world).contains("no other device can take them"), "{}", last_event_text(&world));
    assert!(world.last_revision > at);
    assert_eq!(report(&mut world, &[(pg.id, last)]), 0, "a repeated report is ignored");
    let why = format!("{:?}", world.why(&format!("pg {}", pg.id)));
    assert!(why.contains("recently ran out of space, and no other eligible device has any"), "{why}");
    let waits = world.state.rebuild().rebuild_waits_for(pg.id.pool, LogTime(world.now));
    assert!(waits.iter().any(|wait| wait.contains("recently ran out of space")), "{waits:?}");
    let placements = placement_changes(&world.state, LogTime(world.now));
    assert_eq!((placements[0].no_place, placements[0].copies), (PlacementProblem::NoSpace as u32, 1));
    world.ok(Body::JudgeRoom(proto::JudgeRoom { pools: vec![], places: placements }));
    assert!(last_event_text(&world).ends_with("add devices or servers, delete volumes, or run fstrim on the clients"));
    assert!(placement_changes(&world.state, LogTime(world.now + 2 * PAUSE_MS)).is_empty(), "a retry creates no event");
    complete_resync(&mut world, pg.id);
    assert!(now(&world, pg.id).is_fully_redundant(), "the retried resync found space");
    assert_eq!(report(&mut world, &[(pg.id, last)]), 0, "a late report is ignored");
}

#[test]
fn invalid_out_of_space_reports_are_rejected() {
    let mut world = with_extra_sds(3);
    let pg = first_on(&world, 1);
    refused(&mut world, out_of_space(&pg, 1, 0), "has all acknowledged writes");
    refused(&mut world, out_of_space(&pg, 4, 0), "has no replica of it");
    let [began] = results(&mut world, move_live(proto::MoveKind::Balance, vec![step(&pg, 1, 4)])).try_into().unwrap();
    assert!(began.accepted, "{}", began.why);
    let pg = now(&world, pg.id);
    let other = (1..=3).find(|n| !pg.replicas.contains(&DeviceId(*n))).unwrap();
    refused(&mut world, out_of_space(&pg, 4, other), "is already part of a move");
    world.ok(lost(4, 4));
    let mut world = with_extra_sds(3);
    world.ok(lost(3, 3));
    let pg = first_on(&world, 3);
    refused(&mut world, out_of_space(&pg, 3, 4), "is down");
    let mut before = OutOfSpaceBackoff::after(None, LogTime(0));
    for minutes in [10, 20, 40, 80, 160, 320, 640, 1_280, 1_440, 1_440] {
        assert_eq!(before.pause_ms, minutes * 60_000);
        before = OutOfSpaceBackoff::after(Some(before), before.until);
    }
    assert_eq!(
        OutOfSpaceBackoff::after(Some(before), LogTime(before.until.get() + 86_400_000)).pause_ms,
        PAUSE_MS,
        "forgotten"
    );
}

/// Servers are randomly full, lost or drained. Resyncs complete where there is space, and are reported as failed
/// elsewhere.
#[test]
fn random_clusters_with_full_devices_converge() {
    for seed in Seeds::new(8) {
        let mut rng = rng(seed);
        let n = rng.random_range(3..=6_u8);
        let mut world = with_extra_sds(n);
        world.ok(create_volume("w", 1 << 30));
        world.ok(set(Setting::RebuildDelay, 1_000));
        let full: BTreeSet<DeviceId> = (1..=u32::from(n) + 1).filter(|_| rng.random_bool(0.4)).map(DeviceId).collect();
        let all: Vec<u8> = (1..=n).collect();
        let gone = *all.choose(&mut rng).unwrap();
        match rng.random_range(0..3) {
            0 => _ = world.ok(lost(gone, gone)),
            1 => _ = world.apply(drain(&format!("s{gone}"))),
            _ => {}
        }
        let mut planner_state = BalancerState::default();
        let mut activity = Vec::new();
        for _ in 0..1_000 {
            world.now += 1_000;
            let mut changes = run_planner(&mut world, &mut planner_state);
            let mut refused = Vec::new();
            for id in resyncable(&world) {
                let pg = now(&world, id);
                let joiners: Vec<u32> = world.state.joiners(&pg).map(|device| device.id.get()).collect();
                match joiners.iter().all(|device| !full.contains(&DeviceId(*device))) {
                    true => complete_resync(&mut world, id),
                    false => refused.extend(joiners.into_iter().map(|device| (id, device))),
                }
            }
            refused.retain(|(_, device)| full.contains(&DeviceId(*device)));
            changes += report(&mut world, &refused);
            activity.push(changes);
        }
        // Each full device is retried once, after ten minutes.
        let quiet = activity.iter().rev().take(300).filter(|changes| **changes > 0).count();
        assert!(quiet < 60, "seed {seed}: the moves do not converge: {activity:?}");
        assert!(world.reloaded() == world.state);
        let stuck: Vec<PgId> = resyncable(&world);
        let joiners: BTreeSet<DeviceId> = stuck
            .iter()
            .flat_map(|id| {
                let pg = now(&world, *id);
                world.state.joiners(&pg).map(|device| device.id).collect::<Vec<_>>()
            })
            .collect();
        assert!(joiners.is_subset(&full), "seed {seed}: {joiners:?} could be resynced, and only {full:?} are full");
    }
}
