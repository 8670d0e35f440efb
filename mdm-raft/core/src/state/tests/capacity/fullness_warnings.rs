//! Tests of pool fullness warnings.

use pflex_proto::ids::{ByteCount, DeviceId};

use crate::{
    command::{Body, ErrorCode, proto},
    state::{
        DeviceReports, DeviceSpace,
        model::{Fullness, Pool, Setting, Severity},
        tests::testing::world::World,
    },
};

const GIB: u64 = 1 << 30;

fn reports(free_percent: [u64; 3]) -> DeviceReports {
    let space = |free| DeviceSpace {
        free: ByteCount(free * GIB),
        usable: ByteCount(100 * GIB),
        used: ByteCount((100 - free) * GIB),
    };
    let spaces = free_percent.into_iter().zip(1..).map(|(free, id)| (DeviceId(id), space(free))).collect();
    DeviceReports { spaces, ..DeviceReports::default() }
}

fn pool(world: &World) -> &Pool {
    world.state.all_pools().next().unwrap()
}

/// Applies what the leader would log for this free space, and returns the pool's fullness level.
fn record_fullness(world: &mut World, free_percent: [u64; 3]) -> Option<Fullness> {
    let filling = world.state.capacity().pool_space(pool(world), &reports(free_percent)).fullness;
    let space = proto::PoolRoom {
        pool_id: pool(world).id.get(),
        stage: filling.map_or(0, |filling| filling.stage as u32),
        percent: filling.map_or(0, |filling| filling.percent),
        device_id: filling.map_or(0, |filling| filling.device.get()),
        writable_bytes: filling.map_or(0, |filling| filling.writable.get()),
    };
    world.ok(Body::JudgeRoom(proto::JudgeRoom {
        pools: vec![space, proto::PoolRoom { pool_id: 99, ..space }],
        places: vec![],
    }));
    assert_eq!(world.reloaded(), world.state);
    filling.map(|filling| filling.stage)
}

fn severities(world: &World) -> Vec<Severity> {
    world.state.events.values().filter(|event| event.kind == "pool.room").map(|event| event.severity).collect()
}

#[test]
fn a_pool_is_as_full_as_the_device_that_is_full_first() {
    let world = World::with_sds(3);
    let space = world.state.capacity().pool_space(pool(&world), &reports([90, 20, 50])).left.unwrap();
    assert_eq!((space.device, space.percent), (DeviceId(2), 80));
    let all = world.state.pgs_of(pool(&world).id).count() as u64;
    let there = world.state.pgs_of(pool(&world).id).filter(|pg| pg.replicas.contains(&DeviceId(2))).count() as u64;
    assert_eq!(space.writable, ByteCount(20 * GIB * all / there), "the device holds only some of the PGs");
    assert_eq!(
        world.state.capacity().pool_space(pool(&world), &DeviceReports::default()).left,
        None,
        "no device has reported"
    );
}

#[test]
fn each_stage_is_reported_once_with_hysteresis() {
    let mut world = World::with_sds(3);
    assert_eq!(record_fullness(&mut world, [30, 30, 21]), None);
    assert_eq!(record_fullness(&mut world, [30, 30, 20]), Some(Fullness::Filling));
    assert_eq!(record_fullness(&mut world, [30, 30, 21]), Some(Fullness::Filling), "hysteresis keeps the level");
    assert_eq!(record_fullness(&mut world, [30, 30, 9]), Some(Fullness::NearlyFull));
    assert_eq!(record_fullness(&mut world, [30, 0, 9]), Some(Fullness::Full));
    let words = pool(&world).fullness.unwrap().describe();
    assert!(words.starts_with("it is full: device 2 is out of space"), "{words}");
    assert_eq!(record_fullness(&mut world, [30, 1, 9]), Some(Fullness::Full));
    assert_eq!(record_fullness(&mut world, [30, 40, 40]), None);
    use Severity::{Critical, Info, Warning};
    assert_eq!(severities(&world), [Warning, Warning, Critical, Info]);
}

#[test]
fn the_stages_are_settings() {
    let mut world = World::with_sds(3);
    let entry = |setting: Setting, value| proto::Setting { key: setting.key().to_owned(), value, to_default: false };
    let entries = vec![entry(Setting::PoolFilling, 50), entry(Setting::PoolNearlyFull, 60)];
    world.ok(Body::ChangeSettings(proto::ChangeSettings { entries }));
    assert_eq!(record_fullness(&mut world, [50, 50, 50]), Some(Fullness::Filling));
    assert_eq!(record_fullness(&mut world, [40, 50, 50]), Some(Fullness::NearlyFull));
}

#[test]
fn a_pool_can_have_thresholds_of_its_own() {
    let mut world = World::with_sds(3);
    let set = |filling_percent, nearly_full_percent| {
        Body::SetPoolThresholds(proto::SetPoolThresholds { pool: "p".into(), filling_percent, nearly_full_percent })
    };
    world.ok(set(Some(50), None));
    assert_eq!(record_fullness(&mut world, [40, 50, 50]), Some(Fullness::Filling));
    world.ok(set(None, Some(60)));
    assert_eq!(record_fullness(&mut world, [40, 50, 50]), Some(Fullness::NearlyFull));
    assert_eq!(world.refused(set(Some(61), None)), ErrorCode::Invalid);
    assert_eq!(world.refused(set(None, Some(101))), ErrorCode::Invalid);
    world.ok(set(Some(0), Some(0)));
    assert_eq!(record_fullness(&mut world, [40, 50, 50]), None);
}
