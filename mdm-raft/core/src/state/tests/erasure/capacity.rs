//! Tests of the capacity of coded pools, and of the findings about their sealing.

use std::{collections::BTreeMap, sync::Arc};

use pflex_proto::{
    ids::{ByteCount, SdsId},
    pb::{CodedPgReport, CodedSpace, CodingStatus, Compression, DeviceCensus, VolumeCensus},
};
use rand::{RngExt as _, seq::SliceRandom as _};

use super::{coded, codes, creation, id, stop, with_servers};
use crate::{
    command::{Body, proto},
    health::{Code, Noun, Severity},
    state::{
        DeviceReports, DeviceSpace, Operation, PoolSpace,
        limits::OVERCOMMIT_RATIO,
        model::Fullness,
        tests::{
            snapshot::lifecycle::volume,
            testing::world::{GIB, POOL, World, create_pool, create_sds, create_volume, register_sds, split_pgs},
        },
    },
    test_seeds::{Seeds, rng},
};

const MIB: u64 = 1 << 20;
const BLOCKS_PER_MIB: u64 = 256;
/// What the fixture's devices of 10 GiB have beside their spare space, and of that beside their working space.
const USABLE: u64 = 9 * GIB;
const FOR_SHARDS: u64 = USABLE / 16 * 15;

/// A PG whose holders each store `mib` once it is sealed.
fn sealed(mib: u64) -> CodedPgReport {
    CodedPgReport { sealed_blocks: mib * BLOCKS_PER_MIB, ..Default::default() }
}

/// Returns the reports of the devices in service, which each allocate `used`, without those of PGs.
fn spaces(world: &World, used: u64) -> DeviceReports {
    let space = DeviceSpace { free: ByteCount(USABLE - used), usable: ByteCount(USABLE), used: ByteCount(used) };
    let spaces = world.state.all_devices().filter(|device| device.alive).map(|device| (device.id, space)).collect();
    DeviceReports { spaces, ..Default::default() }
}

fn tell(world: &World, reports: &mut DeviceReports, index: u32, report: CodedPgReport) {
    let config = &world.pg(index).config;
    let primary = config.primary.unwrap();
    let report = CodedPgReport { index, epoch: config.epoch.get(), ..report };
    reports.coded.record(&world.state, SdsId(primary.get()), primary, &[report]);
}

fn reports(world: &World, used: u64, each_pg: CodedPgReport) -> DeviceReports {
    let mut reports = spaces(world, used);
    world.state.pgs_of(POOL).for_each(|pg| tell(world, &mut reports, pg.id.index.get(), each_pg));
    reports
}

fn space(world: &World, reports: &DeviceReports) -> PoolSpace {
    world.state.capacity().pool_space(world.state.pool(POOL).unwrap(), reports)
}

fn status(world: &World, reports: &DeviceReports) -> CodingStatus {
    world.state.capacity().coding_status(world.state.pool(POOL).unwrap(), reports).unwrap()
}

#[test]
fn capacity_omits_parity_spare_and_working_space_and_used_is_the_sealed_size() {
    let world = coded((4, 2), 6, 8);
    let space = space(&world, &reports(&world, 3 * GIB, sealed(128)));
    assert_eq!((space.capacity.get(), space.used.get(), space.is_measured), (4 * FOR_SHARDS, 4 * GIB, true));
    // The last chunk is admitted while the other seven PGs have room for one too.
    let left = space.left.unwrap();
    assert_eq!((left.writable.get(), left.percent), (4 * FOR_SHARDS - 4 * GIB - 7 * MIB, 11));
    assert_eq!(world.state.usage_of(world.state.pool(POOL).unwrap()).limit().get(), 40 * GIB * OVERCOMMIT_RATIO);
}

#[test]
fn only_the_sealed_size_fills_a_pool() {
    let world = coded((4, 2), 6, 8);
    let stage = |used, mib| space(&world, &reports(&world, used, sealed(mib))).fullness.map(|it| it.stage);
    let most = FOR_SHARDS / 8 / MIB;
    assert_eq!(stage(USABLE, most / 3), None, "the devices are full of unsealed data");
    assert_eq!(stage(USABLE, most - 1), Some(Fullness::NearlyFull));
    assert_eq!(stage(FOR_SHARDS, most), Some(Fullness::Full), "the working space takes no new data");
}

#[test]
fn the_smallest_holder_sets_the_limit() {
    let world = coded((2, 1), 3, 1);
    let mut reports = reports(&world, 0, sealed(100));
    reports.spaces.get_mut(&id(2)).unwrap().usable = ByteCount(264 * MIB);
    let left = space(&world, &reports).left.unwrap();
    assert_eq!((left.device, left.writable.get(), left.percent), (id(2), 200 * MIB, 50));
}

#[test]
fn no_figure_changes_because_servers_are_down() {
    for seed in Seeds::half_fixed(40).and(&[15_379_806_934_809_621_744]) {
        let mut random = rng(seed);
        let (k, m) = [(2, 1), (4, 2)][random.random_range(0..2)];
        let mut servers: Vec<u8> = (1..=(k + m) as u8 + random.random_range(0..3)).collect();
        let mut world = with_servers(servers.len() as u8);
        let mut reports = DeviceReports::default();
        for n in servers.iter().copied() {
            let Body::RegisterComponent(mut register) = register_sds(n, n, 1) else { unreachable!() };
            let mib: u64 = random.random_range(1_000..40_000);
            register.devices[0].capacity_bytes = mib * MIB;
            world.ok(Body::RegisterComponent(register));
            let usable = ByteCount((mib - mib / 10) * MIB);
            reports.spaces.insert(id(n), DeviceSpace { free: usable, usable, used: ByteCount(0) });
        }
        world.ok(Body::CreatePool(creation((k, m), 16)));
        world.ok(create_volume("v", GIB));
        let most = random.random_range(1..1_000);
        (0..16).for_each(|index| tell(&world, &mut reports, index, sealed(random.random_range(0..most))));
        let whole = space(&world, &reports);
        let left = whole.left.unwrap().writable.get();
        assert!(left == 0 || whole.used.get() + left <= whole.capacity.get(), "{whole:?}");

        let mut capacity_holds = true;
        servers.shuffle(&mut random);
        for n in servers.into_iter().take(m as usize) {
            // A very small device may get no shard, and then counts towards the capacity only while it is up.
            capacity_holds &= world.state.pgs_of(POOL).any(|pg| pg.replicas.contains(&id(n)));
            reports.spaces.remove(&id(n));
            assert_eq!(space(&world, &reports).left, whole.left, "server {n} is silent");
            stop(&mut world, &[n]);
            let degraded = space(&world, &reports);
            let capacity = if capacity_holds { whole.capacity } else { degraded.capacity.min(whole.capacity) };
            assert_eq!(degraded, PoolSpace { capacity, ..whole }, "server {n} is down");
        }
    }
}

#[test]
fn figures_are_unknown_until_primaries_report_and_hold_through_failovers_and_splits() {
    let mut world = coded((2, 1), 3, 2);
    let mut reports = spaces(&world, GIB);
    let figures = |world: &World, reports: &DeviceReports| {
        let space = space(world, reports);
        assert_eq!(status(world, reports).space.is_some(), space.is_measured);
        (space.used.get() / MIB, space.is_measured, space.left.is_some())
    };
    assert_eq!(figures(&world, &reports), (0, false, false));
    tell(&world, &mut reports, 0, sealed(100));
    assert_eq!(figures(&world, &reports), (400, false, true), "the other PG counts as an average one");
    tell(&world, &mut reports, 1, sealed(60));
    assert_eq!(figures(&world, &reports), (320, true, true));

    let before = world.pg(0).config.clone();
    world.ok(split_pgs(4));
    assert_eq!(figures(&world, &reports), (320, true, true));
    let primary = before.primary.unwrap();
    let late = CodedPgReport { epoch: before.epoch.get(), ..sealed(100) };
    reports.coded.record(&world.state, SdsId(primary.get()), primary, &[late]);
    assert_eq!(figures(&world, &reports), (320, true, true), "a report from before the split is ignored");
    tell(&world, &mut reports, 0, sealed(55));
    assert_eq!(figures(&world, &reports), (330, true, true), "its sibling keeps half of the parent");

    stop(&mut world, &[primary.get() as u8]);
    assert_eq!(figures(&world, &reports), (330, true, true));
}

#[test]
fn only_a_primarys_own_server_reports_a_pg() {
    let world = coded((2, 1), 3, 1);
    let pg = world.pg(0);
    let mut reports = spaces(&world, 0);
    let report = CodedPgReport { epoch: pg.config.epoch.get(), ..sealed(1) };
    let primary = pg.config.primary.unwrap();
    let other = pg.replicas[2];
    reports.coded.record(&world.state, SdsId(other.get()), other, &[report]);
    reports.coded.record(&world.state, SdsId(other.get()), primary, &[report]);
    reports.coded.record(&world.state, SdsId(primary.get()), primary, &[CodedPgReport { index: u32::MAX, ..report }]);
    assert!(!space(&world, &reports).is_measured);

    let huge = CodedPgReport { sealed_blocks: u64::MAX, coded_blocks: u64::MAX, ..report };
    tell(&world, &mut reports, 0, huge);
    assert_eq!(space(&world, &reports).left.unwrap().percent, 100);
}

#[test]
fn a_pool_shows_how_its_data_is_stored_also_while_a_holder_is_down() {
    let mut world = coded((4, 2), 7, 1);
    let [unsealed_blocks, coded_blocks, dead_blocks, shard_blocks] = [0, 390, 10, 100].map(|it| it * BLOCKS_PER_MIB);
    let report = CodedPgReport { unsealed_blocks, coded_blocks, dead_blocks, shard_blocks, ..sealed(98) };
    let mut reports = reports(&world, 100 * MIB, report);
    let space =
        Some(CodedSpace { coded_bytes: 390 * MIB, unsealed_bytes: 0, dead_bytes: 10 * MIB, stored_bytes: 700 * MIB });
    let healthy = CodingStatus { failures_survived: Some(2), fault_domains: 7, can_heal: true, space, pgs_slowed: 0 };
    assert_eq!(status(&world, &reports), healthy);
    let holder = world.pg(0).replicas[5];
    stop(&mut world, &[holder.get() as u8]);
    reports.spaces.remove(&holder);
    let degraded = CodingStatus { failures_survived: Some(1), fault_domains: 6, ..healthy };
    assert_eq!(status(&world, &reports), degraded);
}

#[test]
fn slowed_writers_and_blocked_sealing_are_findings_while_their_primary_reports_them() {
    let mut world = coded((2, 1), 4, 1);
    let reports = reports(&world, 0, CodedPgReport { writers_slowed: true, sealing_blocked: true, ..sealed(1) });
    let expected = [Code::SealingBlocked, Code::WritersSlowed];
    assert_eq!(codes(&world, &reports), expected.map(|code| (code, Severity::Warning)));
    assert!(world.assess(&reports).iter().any(|finding| finding.related == [Noun::Volume.named("v")]));
    assert_eq!(status(&world, &reports).pgs_slowed, 1);
    let primary = world.pg(0).config.primary.unwrap();
    stop(&mut world, &[primary.get() as u8]);
    assert!(codes(&world, &reports).iter().all(|(code, _)| !expected.contains(code)));
}

#[test]
fn a_drain_must_leave_room_for_the_shards_and_the_working_space() {
    let world = coded((2, 1), 4, 8);
    let drain = Operation::Evacuate { sds: "s4", device: id(0) };
    let most = FOR_SHARDS / 8 / MIB;
    assert_eq!(world.state.capacity().admit(drain, &reports(&world, 0, sealed(most))), Ok(()));
    assert!(world.state.capacity().admit(drain, &reports(&world, 0, sealed(most + 1))).is_err());
}

#[test]
fn a_move_needs_room_for_the_sealed_size_in_a_coded_pool_and_for_the_whole_data_outside() {
    let mut world = coded((2, 1), 3, 1);
    world.ok(create_pool("q", 1, 1));
    world.ok(create_sds("s4"));
    let Body::RegisterComponent(mut register) = register_sds(4, 4, 1) else { unreachable!() };
    register.devices[0].pool = "q".into();
    world.ok(Body::RegisterComponent(register));
    let create = proto::CreateVolume { name: "w".into(), pool: "q".into(), size_bytes: GIB, ..Default::default() };
    world.ok(Body::CreateVolume(create));
    // `written` is the number of blocks with data in each MiB.
    let fits_with = |name: &str, pool: &str, mib: u64, written: u64| {
        // The coded pool has 200 MiB left, although its devices have only 100 MiB free, like the other pool's.
        let mut reports = reports(&world, USABLE - 100 * MIB, sealed(FOR_SHARDS / MIB - 100));
        let volume = volume(&world, name);
        let primary = world.state.pgs_of(volume.pool).next().unwrap().config.primary.unwrap();
        let volumes = [(volume.id.get(), mib * written)].into();
        let allocated = VolumeCensus { allocated_blocks: mib * BLOCKS_PER_MIB, ..Default::default() };
        let allocations = [(volume.id.get(), allocated)].into();
        let revision = world.state.revision().get();
        let census = DeviceCensus { pgs: 1, pool_pg_count: 1, volumes, allocations, revision, ..Default::default() };
        reports.counts.insert(primary, Arc::new(census));
        world.state.capacity().admit(Operation::Move { volume: name, pool, copied: &BTreeMap::new() }, &reports).is_ok()
    };
    let fits = |name, pool, mib| fits_with(name, pool, mib, BLOCKS_PER_MIB);
    assert_eq!([fits("w", "p", 200), fits("w", "p", 201)], [true, false]);
    assert_eq!([fits("v", "q", 100), fits("v", "q", 101)], [true, false]);
    // A coded pool stores no unwritten blocks, but pads 63 to 64.
    assert_eq!([fits_with("w", "p", 800, 63), fits_with("w", "p", 801, 63)], [true, false]);
}

#[test]
fn a_compressed_volume_needs_no_more_than_its_whole_pool_uses() {
    let mut world = coded((2, 1), 3, 1);
    world.ok(Body::CreatePool(proto::CreatePool { name: "q".into(), ..creation((2, 1), 1) }));
    for n in 4..=6 {
        world.ok(create_sds(&format!("s{n}")));
        let Body::RegisterComponent(mut register) = register_sds(n, n, 1) else { unreachable!() };
        register.devices[0].pool = "q".into();
        world.ok(Body::RegisterComponent(register));
    }
    let target = world.state.pool_by_name("q").unwrap().id;
    let compress = |world: &mut World, pool: &str, method: Compression| {
        world.ok(Body::SetCompression(proto::SetCompression { pool: pool.into(), compression: method.into() }));
    };
    // The volume has 32 GiB before compression, twice the capacity of either pool. The arguments are MiB per holder.
    let fits = |world: &World, in_source: u64, in_target: u64| {
        let mut reports = reports(world, 0, sealed(in_source));
        let config = &world.state.pgs_of(target).next().unwrap().config;
        let primary = config.primary.unwrap();
        let report = CodedPgReport { epoch: config.epoch.get(), ..sealed(in_target) };
        reports.coded.record(&world.state, SdsId(primary.get()), primary, &[report]);
        let volumes = [(volume(world, "v").id.get(), 32 * 1_024 * BLOCKS_PER_MIB)].into();
        let revision = world.state.revision().get();
        let census = DeviceCensus { pgs: 1, pool_pg_count: 1, volumes, revision, ..Default::default() };
        reports.counts.insert(world.pg(0).config.primary.unwrap(), Arc::new(census));
        let operation = Operation::Move { volume: "v", pool: "q", copied: &BTreeMap::new() };
        world.state.capacity().admit(operation, &reports).is_ok()
    };
    let most = FOR_SHARDS / MIB;
    compress(&mut world, "p", Compression::Zstd);
    assert!(!fits(&world, 100, 0), "the target does not compress");
    compress(&mut world, "q", Compression::Lz4);
    assert!(!fits(&world, 100, 0), "the target compresses less");
    compress(&mut world, "q", Compression::Zstd);
    // Padding may add 64 MiB on each holder.
    assert_eq!([fits(&world, most - 100, 0), fits(&world, most - 10, 0)], [true, false]);
    assert_eq!(
        [fits(&world, most / 2, 100), fits(&world, most - 500, 100)],
        [true, false],
        "other data keeps a margin"
    );
}
