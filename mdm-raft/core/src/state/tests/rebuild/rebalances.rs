//! Tests of rebalances, and of random clusters that drain and rebalance under failures.

use pflex_proto::ids::{PgId, SdsId};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::{
    jobs::{complete_resync, resyncable},
    replica_moves::{cancel, drain, move_live, rebalance},
};
use crate::{
    command::{Body, ErrorCode, proto},
    planner::primary_balance::BalancerState,
    state::{
        model::{JobKind, JobState, Setting},
        tests::{
            testing::{
                leader_actions::{first_on, primaries_on, replicas_on, run_planner, set, settle, step, with_extra_sds},
                world::{GIB, POOL, World, create_pool, create_sds, create_volume, lost, opened, register_sds},
            },
            topology::{maintenance::exit, protected_maintenance::protect},
        },
    },
    test_seeds::{Seeds, rng},
};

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
    let mut moved = 0;
    let mut drained = 0;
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
