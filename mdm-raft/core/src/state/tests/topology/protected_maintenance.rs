//! Tests of protected maintenance: all replicas move away before a server may stop, and return afterwards.

use pflex_proto::ids::{DeviceId, Revision, SdsId};

use super::maintenance::{enter, exit};
use crate::{
    command::{Body, ErrorCode, proto},
    planner::{maintenance, primary_balance::BalancerState},
    state::{
        model::{JobKind, JobState, Setting},
        tests::{
            rebuild::{
                jobs::{complete_all_resyncs, complete_resync, resyncable},
                replica_moves::{cancel, drain, rebalance},
            },
            recovery::restored,
            testing::{
                leader_actions::{primaries_on, rejection_text, replicas_on, run_planner, set, settle, with_extra_sds},
                world::{
                    GIB, POOL, World, create_pool, create_sds, create_volume, delete, lost, opened, register_sds,
                    returned,
                },
            },
        },
    },
};

pub(crate) fn protect(name: &str) -> Body {
    Body::EnterMaintenance(proto::EnterMaintenance { name: name.into(), protected: true, ..Default::default() })
}

fn is_preparing(world: &World, n: u32) -> bool {
    world.state.sds(SdsId(n)).unwrap().is_preparing_maintenance()
}

fn all_drain(world: &World, n: u32) -> bool {
    world.state.devices_of(SdsId(n)).all(|device| device.draining.is_some() && device.drain_is_temporary)
}

fn none_drains(world: &World, n: u32) -> bool {
    world.state.devices_of(SdsId(n)).all(|device| device.draining.is_none() && !device.drain_is_temporary)
}

#[test]
fn all_replicas_move_away_before_maintenance_and_return_afterwards() {
    for auto in [1, 0] {
        let mut world = with_extra_sds(3);
        let mut planner_state = BalancerState::default();
        settle(&mut world, &mut planner_state);
        world.ok(set(Setting::RebalanceAuto, auto));
        world.ok(protect("s1"));
        assert!(is_preparing(&world, 1) && all_drain(&world, 1) && !world.state.topology().is_in_maintenance(SdsId(1)));
        let event = world.state.event(world.state.revision()).unwrap();
        assert!(event.what.starts_with("is draining for protected maintenance: "), "{event:?}");
        let [why] = world.why("sds s1").try_into().unwrap();
        assert!(
            why.state.as_str() == "being prepared for maintenance" && why.causes[1].what.contains("exit"),
            "{why:?}"
        );
        let held = replicas_on(&world, 1);
        let job = world.state.rebuild().open_job(POOL, JobKind::Drain).unwrap();
        assert_eq!(job.pgs_left as usize, held);
        // Requesting protected maintenance a second time changes nothing.
        let since = world.state.sds(SdsId(1)).unwrap().protected;
        world.now += 1_000;
        world.ok(protect("s1"));
        assert_eq!(world.state.sds(SdsId(1)).unwrap().protected, since);

        settle(&mut world, &mut planner_state);
        assert!(world.state.topology().is_in_maintenance(SdsId(1)) && replicas_on(&world, 1) == 0);
        assert!(world.state.all_pgs().all(|pg| pg.is_fully_redundant() && pg.config.in_sync.len() == 2));
        assert!(
            world.state.rebuild().all_jobs().all(|job| job.kind != JobKind::Rebuild),
            "no replica was ever missing"
        );
        let entered = world
            .state
            .events_after(Revision(0))
            .filter(|event| event.what.contains("all its replicas have moved to other servers"));
        assert_eq!(entered.count(), 1, "it is entered once");
        assert!(world.reloaded() == world.state);

        // The server in protected maintenance stops and returns without triggering a rebuild.
        world.ok(lost(1, 1));
        assert!(world.state.rebuild().all_jobs().all(|job| job.kind != JobKind::Rebuild), "nothing is missing");
        world.ok(register_sds(1, 11, 2));
        assert_eq!(settle(&mut world, &mut planner_state), 0);
        world.ok(exit("s1"));
        assert!(none_drains(&world, 1) && world.reloaded() == world.state);
        settle(&mut world, &mut planner_state);
        assert_eq!((replicas_on(&world, 1), primaries_on(&world, 1) > 0), (held, true), "it has its share again");
        assert!(world.state.rebuild().all_jobs().all(|job| job.is_finished()));
        let job = world.state.rebuild().jobs_of(POOL).next_back().unwrap();
        assert_eq!(
            (job.kind, job.state, job.why.as_str()),
            (JobKind::Rebalance, JobState::Done, "refill after a protected maintenance")
        );
    }
}

/// The maintenance ends while the server is down, or the server fails again before any replica has returned.
#[test]
fn replicas_return_with_their_server_regardless_of_rebalance_auto() {
    for (down_at_exit, auto) in [(true, 0), (true, 1), (false, 0), (false, 1)] {
        let mut world = with_extra_sds(3);
        let mut planner_state = BalancerState::default();
        settle(&mut world, &mut planner_state);
        world.ok(set(Setting::RebalanceAuto, auto));
        let held = replicas_on(&world, 1);
        world.ok(protect("s1"));
        settle(&mut world, &mut planner_state);
        assert_eq!(replicas_on(&world, 1), 0);
        if down_at_exit {
            world.ok(lost(1, 1));
        }
        world.ok(exit("s1"));
        if !down_at_exit {
            assert!(world.state.rebuild().open_job(POOL, JobKind::Rebalance).is_some());
            world.ok(lost(1, 1));
        }
        settle(&mut world, &mut planner_state);
        assert!(world.state.rebuild().all_jobs().all(|job| job.is_finished()), "nothing waits for it");
        let [why] = world.why("device 1").try_into().unwrap();
        assert!(why.causes.iter().any(|cause| cause.what.contains("refilled once it is in service")), "{why:?}");
        assert!(world.reloaded() == world.state);

        world.ok(register_sds(1, 11, 2));
        let job = world.state.rebuild().open_job(POOL, JobKind::Rebalance).unwrap();
        assert_eq!(job.why, "refill after a protected maintenance");
        settle(&mut world, &mut planner_state);
        assert_eq!((replicas_on(&world, 1), world.state.device(DeviceId(1)).unwrap().needs_refill), (held, false));
        assert!(world.state.rebuild().all_jobs().all(|job| job.is_finished()) && world.reloaded() == world.state);
        world.ok(lost(1, 11));
        world.ok(register_sds(1, 12, 3));
        assert!(world.state.rebuild().open_job(POOL, JobKind::Rebalance).is_none(), "the refill has finished");
    }
}

#[test]
fn cancelling_the_rebalance_cancels_the_refill() {
    let mut world = with_extra_sds(3);
    let mut planner_state = BalancerState::default();
    world.ok(protect("s1"));
    settle(&mut world, &mut planner_state);
    world.ok(exit("s1"));
    world.ok(rebalance("p", 0, true));
    world.ok(lost(1, 1));
    world.ok(register_sds(1, 11, 2));
    settle(&mut world, &mut planner_state);
    assert_eq!(replicas_on(&world, 1), 0);

    // A permanent drain clears the pending refill, even if the drain is then cancelled.
    world.ok(protect("s1"));
    world.ok(exit("s1"));
    assert!(world.state.device(DeviceId(1)).unwrap().needs_refill);
    world.ok(drain("s1"));
    world.ok(cancel("s1"));
    assert!(!world.state.device(DeviceId(1)).unwrap().needs_refill);
}

#[test]
fn protected_maintenance_is_rejected_if_the_others_cannot_take_the_replicas() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    let why = rejection_text(&mut world, protect("s1"));
    assert!(why.contains("1 would be left") && why.ends_with("; add a server first"), "{why}");
    assert!(none_drains(&world, 1) && !is_preparing(&world, 1), "a refusal changes nothing");
    world.ok(enter("s1"));
    world.ok(exit("s1"));

    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let used = vec![proto::PoolUse { pool_id: POOL.get(), bytes: 21 * GIB }];
    let full = proto::EnterMaintenance { name: "s1".into(), protected: true, used, prepared: false };
    assert!(rejection_text(&mut world, Body::EnterMaintenance(full)).contains("stores 21 GiB"));
    // A server in maintenance is no target for the replicas.
    world.ok(enter("s3"));
    assert!(rejection_text(&mut world, protect("s1")).contains("1 would be left"));
    // A server in ordinary maintenance keeps its replicas, so it cannot switch to protected maintenance.
    assert!(rejection_text(&mut world, protect("s3")).contains("replicas; run `pflex sds maintenance exit` first"));
    assert_eq!(world.refused(protect("s9")), ErrorCode::NotFound);
}

#[test]
fn exit_works_at_any_time_and_moved_replicas_return() {
    let mut world = with_extra_sds(3);
    let mut planner_state = BalancerState::default();
    settle(&mut world, &mut planner_state);
    let held = replicas_on(&world, 1);
    world.ok(protect("s1"));
    assert!(run_planner(&mut world, &mut planner_state) > 0);
    let first = resyncable(&world)[0];
    complete_resync(&mut world, first);
    world.ok(exit("s1"));
    assert!(none_drains(&world, 1) && !is_preparing(&world, 1));
    assert!(world.state.all_pgs().all(|pg| pg.leaving.is_none() && pg.is_fully_redundant()));
    settle(&mut world, &mut planner_state);
    assert_eq!(replicas_on(&world, 1), held);
    // A late command from the leader does not enter maintenance.
    let late = proto::EnterMaintenance { name: "s1".into(), protected: true, prepared: true, used: Vec::new() };
    assert_eq!(world.refused(Body::EnterMaintenance(late)), ErrorCode::Stale);
    assert_eq!(world.refused(exit("s1")), ErrorCode::Precondition);
}

#[test]
fn a_server_that_fails_while_preparing_is_rebuilt_at_once_and_may_enter_early() {
    let mut world = with_extra_sds(3);
    let mut planner_state = BalancerState::default();
    settle(&mut world, &mut planner_state);
    world.ok(protect("s1"));
    world.ok(lost(1, 1));
    // `rebuild.delay_ms` does not apply, because the replicas were to move anyway.
    settle(&mut world, &mut planner_state);
    assert!(world.state.topology().is_in_maintenance(SdsId(1)) && replicas_on(&world, 1) == 0);

    // An operator who cannot wait enters ordinary maintenance, which keeps the remaining replicas in place.
    let mut world = with_extra_sds(3);
    world.ok(protect("s1"));
    world.ok(enter("s1"));
    assert!(world.state.topology().is_in_maintenance(SdsId(1)) && replicas_on(&world, 1) > 0);
    assert_eq!(settle(&mut world, &mut planner_state), 0);
    world.ok(exit("s1"));
    assert!(none_drains(&world, 1));
}

#[test]
fn a_permanent_drain_is_independent_of_protected_maintenance() {
    let mut world = with_extra_sds(3);
    let mut planner_state = BalancerState::default();
    settle(&mut world, &mut planner_state);
    world.ok(protect("s1"));
    assert!(rejection_text(&mut world, cancel("s1")).contains("end that with `pflex sds maintenance exit`"));
    // A permanent drain started meanwhile outlasts the maintenance.
    world.ok(drain("s1"));
    settle(&mut world, &mut planner_state);
    world.ok(exit("s1"));
    settle(&mut world, &mut planner_state);
    assert_eq!((replicas_on(&world, 1), world.state.rebuild().is_draining(DeviceId(1))), (0, true));
    world.ok(cancel("s1"));

    // A permanent drain first, then protected maintenance, with the drain cancelled midway.
    settle(&mut world, &mut planner_state);
    world.ok(drain("s1"));
    world.ok(protect("s1"));
    world.ok(cancel("s1"));
    assert!(all_drain(&world, 1), "the maintenance keeps it draining");
    settle(&mut world, &mut planner_state);
    assert!(world.state.topology().is_in_maintenance(SdsId(1)));
    // A device added during the maintenance receives no replicas until it ends.
    let Body::RegisterComponent(mut start) = register_sds(1, 1, 1) else { unreachable!() };
    start.devices.push(opened(101, 1));
    world.ok(Body::RegisterComponent(start));
    assert!(all_drain(&world, 1));
    assert_eq!(settle(&mut world, &mut planner_state), 0);
    world.ok(exit("s1"));
    assert!(none_drains(&world, 1));
    world.ok(rebalance("p", 0, true));
}

#[test]
fn an_empty_pool_or_server_enters_at_once() {
    let mut world = World::with_sds(3);
    world.ok(protect("s1"));
    assert!(
        world.state.topology().is_in_maintenance(SdsId(1)) && replicas_on(&world, 1) == 0,
        "the PGs are placed again"
    );
    world.ok(exit("s1"));
    assert!(replicas_on(&world, 1) > 0 && world.state.rebuild().open_job(POOL, JobKind::Rebalance).is_none());
    world.ok(create_sds("s4"));
    world.ok(protect("s4"));
    assert!(world.state.topology().is_in_maintenance(SdsId(4)));
    world.ok(exit("s4"));
    // With a single replica, only protected maintenance allows the server to stop.
    world.ok(delete(proto::Object::Pool, "p"));
    world.ok(create_pool("q", 1, 8));
    for n in 1..=2_u8 {
        world.ok(Body::AssignDevice(proto::AssignDevice {
            device_id: n.into(),
            pool: "q".into(),
            if_not_exists: true,
        }));
    }
    world.ok(Body::CreateVolume(proto::CreateVolume {
        name: "v".into(),
        pool: "q".into(),
        size_bytes: GIB,
        ..Default::default()
    }));
    assert_eq!(world.refused(enter("s1")), ErrorCode::Precondition);
    world.ok(protect("s1"));
    let mut planner_state = BalancerState::default();
    settle(&mut world, &mut planner_state);
    assert!(
        world.state.topology().is_in_maintenance(SdsId(1))
            && world.state.all_pgs().all(|pg| pg.config.in_sync.len() == 1)
    );
}

#[test]
fn a_restored_cluster_goes_on_preparing_when_its_recovery_is_over() {
    let mut world = with_extra_sds(3);
    world.ok(protect("s1"));
    let mut back = restored(&world.state.dump());
    assert!(is_preparing(&back, 1) && maintenance::commands(&back.state).is_empty());
    assert_eq!(back.refused(protect("s1")), ErrorCode::Precondition);
    back.ok(exit("s1"));
    assert!(none_drains(&back, 1));
    world.ok(lost(1, 1));
    world.ok(returned(1, 1, 1));
    complete_all_resyncs(&mut world);
    assert!(is_preparing(&world, 1), "a failure in between changes nothing");
}
