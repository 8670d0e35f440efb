//! Tests of what follows from a disk's slow mark: its primaries move, and it may be drained.

use std::time::Duration;

use pflex_proto::ids::{ByteCount, DeviceId};

use crate::{
    command::{Body, proto},
    planner::primary_balance::BalancerState,
    state::{
        DeviceReports, DeviceSpace,
        model::Setting,
        tests::{
            pg::primary_transfer::{cluster, watch},
            testing::{
                leader_actions::{primaries_on, replicas_on, set, settle},
                world::{GIB, World, lost},
            },
        },
    },
};

fn judge(device_id: u32, why: &str) -> Body {
    Body::JudgeDisk(proto::JudgeDisk { device_id, why: why.into() })
}

/// Reports of devices that each use `gib` of their 9 GiB.
fn reports(world: &World, gib: u64) -> DeviceReports {
    let [free, usable, used] = [9 - gib, 9, gib].map(|gib| ByteCount(gib * GIB));
    let spaces = world.state.all_devices().map(|device| (device.id, DeviceSpace { free, usable, used })).collect();
    DeviceReports { spaces, ..DeviceReports::default() }
}

#[track_caller]
fn assert_not_drained(world: &World, reports: &DeviceReports, words: &str) {
    assert_eq!(world.state.health().slow_device_to_drain([DeviceId(2)], reports), None);
    let why = world.state.health().slow_drain_obstacle(world.state.device(DeviceId(2)).unwrap(), reports).unwrap();
    assert!(why.contains(words), "{why}");
}

#[test]
fn a_crawling_disk_is_dispensable_only_if_every_pg_takes_writes_without_it() {
    let dispensable = |world: &World, crawling: &[(u32, u64)]| {
        let crawling = crawling.iter().map(|(id, seconds)| (DeviceId(*id), Duration::from_secs(*seconds))).collect();
        Vec::from_iter(world.state.health().dispensable_devices(&crawling).into_iter().map(|id| id.0))
    };
    let mut world = cluster(4);
    assert_eq!(dispensable(&world, &[(2, 5)]), [2]);
    assert_eq!(dispensable(&world, &[(2, 4)]), [0; 0], "too short");
    assert_eq!(dispensable(&world, &[(2, 5), (3, 1)]), [0; 0], "the pool is overloaded");
    world.ok(lost(3, 3));
    assert_eq!(dispensable(&world, &[(2, 5)]), [0; 0], "a slow replica is better than none");
}

#[test]
fn primaries_leave_a_slow_disk_under_any_leader_until_it_has_recovered() {
    let mut world = cluster(4);
    let mut balancer = BalancerState::default();
    assert_eq!(watch(&mut world, &mut balancer, 20), 0);
    world.ok(judge(2, "slow"));
    watch(&mut world, &mut balancer, 1);
    let event = &world.state.event(world.last_revision).unwrap().what;
    assert!(event.contains("off slow device 2"), "{event}");
    watch(&mut world, &mut balancer, 10);
    assert_eq!(primaries_on(&world, 2), 0);
    assert_eq!(watch(&mut world, &mut balancer, 60) + watch(&mut world, &mut BalancerState::default(), 60), 0);
    assert_eq!(world.state.position().command_version_used, 0, "a downgrade is still possible");
    world.ok(judge(2, ""));
    watch(&mut world, &mut balancer, 10);
    assert!(primaries_on(&world, 2) >= 15);
}

#[test]
fn no_primary_moves_if_most_disks_are_slow() {
    let mut world = cluster(3);
    world.ok(judge(1, "slow"));
    world.ok(judge(2, "slow"));
    assert_eq!(watch(&mut world, &mut BalancerState::default(), 20), 0);
}

#[test]
fn the_setting_drains_one_slow_disk_of_a_pool() {
    let mut world = cluster(5);
    let reports = reports(&world, 1);
    world.ok(judge(1, "slow"));
    world.ok(judge(2, "slow"));
    let next = |world: &World| world.state.health().slow_device_to_drain([3, 1, 2].map(DeviceId), &reports);
    assert_eq!(next(&world), None, "it is off by default");
    world.ok(set(Setting::SlowDiskDrain, 1));
    assert_eq!(world.state.position().command_version_used, 10);
    assert_eq!(next(&world), Some(DeviceId(1)));
    world.ok(Body::Drain(proto::Drain { device_id: 1, slow: true, ..Default::default() }));
    assert_not_drained(&world, &reports, "device 1 is draining");
    settle(&mut world, &mut BalancerState::default());
    assert_eq!(replicas_on(&world, 1), 0);
    assert_not_drained(&world, &reports, "device 1 is still in its pool");
    world.ok(Body::RemoveDevice(proto::RemoveDevice { device_id: 1 }));
    assert_eq!(next(&world), Some(DeviceId(2)));
}

#[test]
fn a_slow_disk_is_drained_only_if_its_data_has_somewhere_to_go() {
    let [two, mut four] = [2, 4].map(|servers| {
        let mut world = cluster(servers);
        world.ok(set(Setting::SlowDiskDrain, 1));
        world.ok(judge(2, "slow"));
        world
    });
    assert_not_drained(&two, &reports(&two, 1), "add a server");
    assert_not_drained(&four, &reports(&four, 7), "nearly full");
    assert_not_drained(&four, &DeviceReports::default(), "not known");
    four.ok(lost(1, 1));
    assert_not_drained(&four, &reports(&four, 1), "not fully redundant");
}
