//! Random clusters with unequal servers, two pools and fault sets, through writes, trims, snapshots and lost servers.

use pflex_proto::ids::{SdsId, VtreeId};
use rand::{RngExt as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use super::fixture::{Bug, Cluster, MIB, POOLS};
use crate::{
    command::{Body, proto},
    planner::primary_balance::BalancerState,
    state::tests::{
        rebuild::jobs::complete_all_resyncs,
        snapshot::{barrier::take_snapshots, lifecycle::volume},
        testing::{leader_actions::run_planner, world::lost},
    },
    test_seeds::{Seeds, rng},
};

const STEPS: u64 = 20;

#[test]
fn the_figures_agree_with_the_model() {
    for seed in Seeds::half_fixed(40) {
        assert_eq!(run(seed, None), Ok(()));
    }
}

#[test]
fn injected_bugs_are_detected() {
    for (bug, figure) in [
        (Bug::MixesPools, "USED"),
        (Bug::HidesStaleReplicas, "USED"),
        (Bug::CountsWrittenBlocks, "the volumes"),
        (Bug::ForgetsSpare, "LEFT"),
    ] {
        let found = (0..20).find_map(|seed| run(seed, Some(bug)).err());
        assert!(found.as_ref().is_some_and(|found| found.starts_with(figure)), "{bug:?}: {found:?}");
    }
}

fn run(seed: u64, injected: Option<Bug>) -> Result<(), String> {
    let mut random = rng(seed);
    let server = |n| {
        // The first three servers are in different fault domains, so that every pool can have three copies.
        let fault_set = if n < 3 { ["", "a", "b"][n] } else { *["", "a", "b"].choose(&mut random).unwrap() };
        let largest = if random.random_bool(0.2) { 200 } else { 48 };
        (fault_set, [(); 2].map(|()| random.random_range(24..largest) << 10))
    };
    let servers: Vec<_> = (0..3 + seed as usize % 4).map(server).collect();
    let mut cluster = Cluster::new(1 << random.random_range(3..=5), &servers);
    cluster.injected = injected;
    let mut planner_state = BalancerState::default();
    for number in 0..STEPS {
        step(&mut cluster, &mut planner_state, &mut random, number);
        POOLS.iter().try_for_each(|pool| check_used(&mut cluster, pool))?;
    }
    POOLS.iter().try_for_each(|pool| check_left(&mut cluster, pool, VtreeId(random.random())))
}

fn step(cluster: &mut Cluster, planner_state: &mut BalancerState, random: &mut ChaCha8Rng, number: u64) {
    let pool = *POOLS.choose(random).unwrap();
    let first = number << 10;
    let world = &mut cluster.world;
    world.now += 3_600_000;
    match random.random_range(0..12) {
        0..3 => cluster.write(pool, first..first + random.random_range(1..200)),
        // A partial trim frees nothing, and a trim of whole chunks frees them.
        3 => cluster.data.values_mut().for_each(|share| share.written = share.written.min(MIB / 256)),
        4 => cluster.data.retain(|_, _| random.random_bool(0.8)),
        5 => {
            let name = format!("s{number}");
            take_snapshots(world, &[(pool, &name)]);
            cluster.write(&format!("{pool}@{name}"), first..first + random.random_range(1..50));
        }
        6 => {
            let server = random.random_range(1..=world.state.all_sds().len() as u8);
            let devices = world.state.devices_of(SdsId(server.into()));
            let devices =
                devices.map(|device| proto::DeviceLife { device_id: device.id.get(), incarnation: 1 }).collect();
            if !world.state.sds(SdsId(server.into())).unwrap().alive {
                let process_id = vec![server; 16];
                world.apply(Body::SdsReturned(proto::SdsReturned { sds_id: server.into(), devices, process_id }));
            } else if world.state.all_pgs().all(|pg| pg.config.in_sync.len() > 1) {
                world.ok(lost(server, server));
            }
        }
        7 | 8 => (0..2).for_each(|_| _ = run_planner(world, planner_state)),
        9 => complete_all_resyncs(world),
        10 => cluster.delete_stale_replicas(),
        // The command may be refused while replicas move or a fault domain is down.
        _ => drop(
            world.apply(Body::SetCopies(proto::SetCopies { pool: pool.into(), copies: random.random_range(2..=3) })),
        ),
    }
    cluster.world.activate_all();
}

fn check_used(cluster: &mut Cluster, pool: &str) -> Result<(), String> {
    let device_reports = cluster.reports();
    let expected = cluster.bytes_in(pool);
    let state = &cluster.world.state;
    let used = state.capacity().pool_space(cluster.pool(pool), &device_reports).used.get();
    if used != expected {
        return Err(format!("USED of pool {pool} is {used}, not {expected}"));
    }
    let allocations = state.capacity().allocations([volume(&cluster.world, pool)].into_iter(), &device_reports);
    let volumes: u64 = allocations.values().filter_map(|allocation| Some(allocation.allocated?.get())).sum();
    if volumes != used {
        return Err(format!("the volumes of pool {pool} add up to {volumes}, and USED is {used}"));
    }
    Ok(())
}

fn check_left(cluster: &mut Cluster, pool: &str, tree: VtreeId) -> Result<(), String> {
    let space = cluster.space(pool);
    let stored = cluster.writes_until_full(pool, tree);
    let left = space.left.unwrap().writable.get();
    if stored.abs_diff(left) > left / 20 {
        return Err(format!("LEFT of pool {pool} is {left}, and it stored {stored}"));
    }
    // A lost device does not limit writes. Otherwise only the uneven sizes of placement groups let the sum exceed
    // CAPACITY.
    let is_whole = cluster.world.state.all_devices().all(|device| device.alive);
    let capacity = space.capacity.get();
    if is_whole && left + space.used.get() > capacity + capacity / 100 {
        return Err(format!("CAPACITY of pool {pool} is less than USED and LEFT: {space:?}"));
    }
    Ok(())
}
