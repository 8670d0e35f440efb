//! Tests of the leader's PG splits, and of who decides on a pool's PG count.

use std::time::Instant;

use pflex_proto::ids::{ByteCount, DeviceId, LogTime};

use crate::{
    command::{Answer, Body, Command, ErrorCode, compat, proto},
    planner::{moves::MoveInputs, pg_count, primary_balance::BalancerState, rebuild::RebuildInputs},
    state::{
        model::{JobKind, Setting},
        tests::{
            rebuild::{jobs::complete_all_resyncs, replica_moves::drain},
            snapshot::barrier::{begin, end, retry},
            testing::{
                leader_actions::{all_accepted, run_planner, set, settle},
                world::{
                    GIB, POOL, World, create_pool, create_sds, create_volume, lost, opened, register_sds, split_pgs,
                },
            },
            topology::maintenance::enter,
        },
    },
};

fn automatic(pg_count: u32) -> Body {
    Body::DoubleGroups(proto::DoubleGroups { pool: "p".into(), pg_count, automatic: true })
}

/// Returns a pool with a fixed count of 8 PGs that was placed on three servers, and then grew.
fn grown_to(servers: u8) -> World {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    world.ok(set(Setting::LeadReturn, 0));
    for n in 4..=servers {
        world.ok(create_sds(&format!("s{n}")));
        world.ok(register_sds(n, n, 1));
    }
    world
}

fn automatic_with(servers: u8) -> World {
    let mut world = grown_to(servers);
    world.ok(automatic(0));
    world
}

fn balancer(world: &World) -> BalancerState {
    let mut balancer = BalancerState::default();
    balancer.refresh(&world.state, LogTime(world.now));
    balancer
}

fn planned(world: &World) -> Vec<Body> {
    pg_count::commands(&world.state, &balancer(world), LogTime(world.now), |_, _| true)
}

fn notice(world: &World) -> Option<String> {
    world.findings().into_iter().find(|text| text.contains("placement groups leave") || text.contains("slows rebuilds"))
}

#[test]
fn the_count_follows_the_devices_between_64_and_the_maximum() {
    let counts = [(3, 1), (8, 2), (9, 2), (16, 2), (17, 2), (800, 2), (800, 3), (16_384, 1)];
    let counts = counts.map(|(devices, copies)| pg_count::wanted(devices, copies));
    assert_eq!(counts, [64, 64, 256, 256, 512, 16_384, 16_384, 16_384]);
}

#[test]
fn a_grown_pool_doubles_until_it_suits_its_devices_and_is_rebalanced_only_then() {
    let mut world = automatic_with(9);
    assert_eq!(world.state.event(world.last_revision).unwrap().kind, "pool.pg-mode");
    for count in [16, 32, 64, 128, 256] {
        assert!(MoveInputs::all(&world.state, &balancer(&world), LogTime(world.now)).is_empty());
        assert_eq!(planned(&world), [automatic(count)]);
        world.ok(automatic(count));
    }
    assert!(world.state.event(world.last_revision).unwrap().what.contains("from 128 to 256 automatically"));
    assert_eq!(planned(&world), []);
    assert_eq!(MoveInputs::all(&world.state, &balancer(&world), LogTime(world.now)).len(), 1);
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_split_waits_for_a_healthy_and_quiet_pool() {
    let Body::RegisterComponent(mut old) = register_sds(9, 19, 2) else { unreachable!() };
    old.follows_doubling = false;
    for obstacle in [lost(1, 1), drain("s1"), enter("s9"), set(Setting::LeadReturn, 1), Body::RegisterComponent(old)] {
        let mut world = automatic_with(9);
        world.ok(obstacle.clone());
        assert_eq!(planned(&world), [], "{obstacle:?}");
    }
    let mut world = automatic_with(9);
    assert_eq!(pg_count::commands(&world.state, &balancer(&world), LogTime(world.now), |_, _| false), []);
    world.ok(lost(9, 9));
    assert_eq!(planned(&world), [automatic(16)], "a dead device without replicas is no obstacle");

    let mut world = World::with_sds(9);
    world.ok(set(Setting::LeadReturn, 0));
    world.ok(automatic(0));
    assert_eq!(planned(&world), [], "the pool has no data");
}

#[test]
fn a_split_waits_for_the_moves_in_flight() {
    let mut world = grown_to(9);
    let mut balancer = balancer(&world);
    assert!((0..10).any(|_| run_planner(&mut world, &mut balancer) > 0));
    world.ok(automatic(0));
    assert_eq!(planned(&world), []);
    complete_all_resyncs(&mut world);
    assert_eq!(planned(&world), [automatic(16)]);
}

#[test]
fn constant_snapshots_delay_each_split_for_half_a_minute_and_lose_one_attempt_to_it() {
    let mut world = automatic_with(9);
    let mut balancer = BalancerState::default();
    let mut split_at = Vec::new();
    let began = world.now;
    for poll in 0..9 {
        world.now = began + poll * 10_000;
        let Answer::Created(barrier) = world.ok(begin(&[("v", &format!("s{poll}"))])) else { unreachable!() };
        let now = LogTime(began + poll * 10_000);
        balancer.refresh(&world.state, now);
        let mut attempt = 1;
        for split in pg_count::commands(&world.state, &balancer, now, |_, _| true) {
            world.ok(split);
            world.ok(retry(barrier.id, attempt));
            attempt += 1;
            split_at.push(poll);
        }
        world.ok(end(barrier.id, attempt));
    }
    assert_eq!(split_at, [3, 7]);
}

#[test]
fn a_split_that_is_held_back_is_a_notice() {
    for (obstacle, why) in [(drain("s1"), "a drain"), (lost(1, 1), "a rebuild"), (enter("s9"), "in maintenance")] {
        let mut world = automatic_with(18);
        world.ok(obstacle);
        assert!(notice(&world).is_some_and(|text| text.contains(why)), "{why}: {:?}", world.findings());
    }
}

#[test]
fn an_operators_count_is_fixed_even_against_a_split_that_was_already_planned() {
    for count in [8, 16] {
        let mut world = automatic_with(9);
        assert_eq!(world.refused(split_pgs(64)), ErrorCode::Invalid);
        assert!(world.state.pool(POOL).unwrap().automatic_pgs, "a rejected count changes nothing");
        world.ok(split_pgs(count));
        assert_eq!(planned(&world), []);
        assert_eq!(world.refused(automatic(2 * count)), ErrorCode::Stale);
    }
}

#[test]
fn a_fixed_count_that_is_too_low_is_a_notice() {
    assert_eq!(notice(&grown_to(8)), None);
    assert!(notice(&grown_to(9)).unwrap().contains("only 16 replicas for 9 devices"));
    assert!(notice(&grown_to(18)).unwrap().contains("leave 2 of its 18 devices idle, and the count is fixed"));
    assert_eq!(notice(&automatic_with(18)), None);
}

#[test]
fn an_upgrade_neither_splits_a_pool_nor_begins_a_new_format() {
    let create = Body::CreatePool(proto::CreatePool {
        name: "q".into(),
        copies: 2,
        pg_count: 64,
        automatic_pgs: true,
        ..Default::default()
    });
    assert!(compat::wants_new_format(&World::new().state, &create), "the first pool of a new cluster is automatic");

    let mut world = grown_to(9);
    assert_eq!(planned(&world), []);
    assert!(!compat::wants_new_format(&world.state, &create));
    assert_eq!(compat::in_old_format(&world.state, create), create_pool("q", 2, 64));
    // Release 0.4.0 logged this request, and rejected it.
    let logged = Command { version: 2, ..Command::internal(1, create_pool("q", 2, 8_192)) };
    assert!(world.command(&logged).error().is_some());
    assert!(!world.state.has_attributes());
    world.ok(create_pool("q", 2, 8_192));
    assert!(world.state.has_attributes());
}

#[test]
fn the_leader_evens_out_a_large_pool_a_few_moves_at_a_time() {
    let mut world = grown_to(40);
    for count in [16, 32, 64] {
        world.ok(split_pgs(count));
    }
    settle(&mut world, &mut BalancerState::default());
    assert!((1..=40).all(|n| (3..=4).contains(&world.state.rebuild().replicas_on(DeviceId(n)))));
}

fn add_server(world: &mut World, n: u8, disks: u8) {
    let Body::RegisterComponent(mut server) = register_sds(n, n, 1) else { unreachable!() };
    for disk in 1..disks {
        let uuid = [[n; 8], [200 + disk; 8]].concat();
        let path = format!("/dev/{n}-{disk}");
        server.devices.push(proto::OpenedDevice { uuid, path, ..opened(n, 1) });
    }
    world.ok(create_sds(&format!("s{n}")));
    world.ok(Body::RegisterComponent(server));
}

#[test]
fn the_rebalance_after_splits_gives_each_device_all_partners_and_so_shortens_its_rebuild() {
    let mut world = World::with_sds(8);
    world.ok(create_volume("v", GIB));
    for count in [16, 32, 64] {
        world.ok(split_pgs(count));
    }
    // Each of the 64 PGs takes a second.
    let estimate = |world: &World| {
        let estimate = world.state.rebuild().estimate(world.state.pool(POOL).unwrap(), ByteCount(64 * (200 << 20)));
        estimate.map(|it| (it.partners, it.time.as_secs())).unwrap()
    };
    assert_eq!(estimate(&world), (2, 8));
    assert!(settle(&mut world, &mut BalancerState::default()) > 0);
    assert!(matches!(estimate(&world), (7, ..=4)), "{:?}", estimate(&world));
    assert!((1..=8).all(|n| world.state.rebuild().replicas_on(DeviceId(n)) == 16));
    assert!(world.state.rebuild().open_job(POOL, JobKind::Rebalance).is_none());
}

#[test]
fn a_pool_that_has_outgrown_the_most_pgs_is_a_notice() {
    let is_too_large = |world: &World| world.findings().iter().any(|text| text.contains("about 23 others rebuild"));
    let mut world = automatic_with(5);
    (6..=90).for_each(|n| add_server(&mut world, n, 16));
    while let Some(split) = planned(&world).pop() {
        world.ok(split);
    }
    assert_eq!(world.state.all_devices().count(), 1_365);
    assert!(!is_too_large(&world));
    add_server(&mut world, 91, 1);
    assert!(is_too_large(&world), "{:?}", world.findings());
}

#[expect(clippy::disallowed_methods, reason = "the time is only printed")]
fn timed<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = work();
    println!("{what}: {:.0?}", began.elapsed());
    result
}

#[test]
#[ignore = "a measurement; run by `make bench-placement`"]
fn the_leader_splits_and_plans_for_100_servers() {
    let mut world = automatic_with(3);
    (4..=100).for_each(|n| add_server(&mut world, n, 8));
    while let Some(split) = planned(&world).pop() {
        timed("split", || world.ok(split));
    }
    assert_eq!(world.state.all_pgs().len(), 16_384);
    let mut balancer = balancer(&world);
    let now = LogTime(world.now);
    timed("primaries", || balancer.commands(&world.state, now));
    let inputs = timed("inputs of the rebalance", || MoveInputs::all(&world.state, &balancer, now));
    let moves = timed("rebalance", || inputs[0].command().0.into_iter().collect());
    assert!(timed("starting its moves", || all_accepted(&mut world, moves)) > 0);
    timed("findings", || world.findings());
    timed("server down", || world.ok(lost(1, 1)));
    world.now += 3_600_000;
    let inputs = RebuildInputs::all(&world.state, LogTime(world.now));
    assert!(timed("rebuild", || inputs[0].command()).is_some());
}
