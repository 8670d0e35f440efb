//! Tests of coded pools after a restore of the MDMs (safety rule S19, E13).

use pflex_proto::pb::{self, Compression};

use super::{coded, complete, creation, fill_all, join, listed, moves::start_move, one_pg, with_servers};
use crate::{
    command::{Body, ERASURE_VERSION, ErrorCode, proto},
    messages::full_map,
    state::{
        PgState, State,
        tests::{
            recovery::{
                catalogs::{returns, upload, without_backup},
                comes_back, end, report, restored,
                trees::persisted_trees,
            },
            snapshot::lifecycle::{refused, volume},
            testing::world::{GIB, POOL, World, create_sds, create_volume, register_sds},
        },
    },
};

/// Asserts that the PGs have the lists of `lost` and no complete holder, and that audits heal them.
#[track_caller]
fn assert_recovered(world: &mut World, lost: &World) {
    let lists =
        |state: &State| Vec::from_iter(state.all_pgs().map(|pg| (pg.replicas.clone(), pg.leaving, pg.scheme())));
    assert_eq!(lists(&world.state), lists(&lost.state));
    assert!(world.state.all_pgs().all(|pg| pg.config.primary.is_some() && pg.complete_holders().count() == 0));
    assert!(world.reloaded() == world.state);
    fill_all(world);
    assert!(world.state.all_pgs().all(|pg| world.state.pg_state(pg) == PgState::Active && pg.leaving.is_none()));
}

fn report_with_trees(world: &mut World, lost: &World, n: u8) {
    let Body::ReportGroups(groups) = report(world, &lost.state, n, 100 + n, 2) else { unreachable!() };
    world.ok(Body::ReportGroups(proto::ReportGroups { trees: persisted_trees(&lost.state), ..groups }));
    let Body::RegisterComponent(mut register) = register_sds(n, 100 + n, 2) else { unreachable!() };
    register.devices[0].device_id = n.into();
    register.devices[0].sorted_pool_id = POOL.get();
    world.ok(Body::RegisterComponent(register));
}

#[test]
fn the_newest_reported_list_wins_with_its_move_and_no_holder_is_complete() {
    let (mut lost, devices) = one_pg((8, 2), 12);
    let backup = lost.state.dump();
    start_move(&mut lost, devices[7], devices[10]);
    complete(&mut lost, devices[10]).unwrap();
    start_move(&mut lost, devices[1], devices[11]);
    join(&mut lost, devices[11]).unwrap();
    let mut world = restored(&backup);
    (1..=12).for_each(|n| comes_back(&mut world, &lost.state, n));
    assert!(world.reloaded() == world.state);
    world.ok(end(&[]));
    assert_eq!(world.pg(0).config.in_sync.len(), 4);
    assert_recovered(&mut world, &lost);
}

#[test]
fn a_coded_pool_returns_from_the_disks_alone() {
    let (mut lost, devices) = one_pg((4, 2), 7);
    lost.ok(Body::SetCompression(proto::SetCompression { pool: "p".into(), compression: Compression::Zstd.into() }));
    start_move(&mut lost, devices[4], devices[6]);
    let mut world = without_backup(&lost);
    upload(&mut world, 1, &full_map(&lost.state, lost.state.revision()));
    assert_eq!(world.state.position().command_version_used, ERASURE_VERSION, "a downgrade is ruled out");
    returns(&mut world, 1..=7, &lost.state);
    world.ok(end(&[]));
    let settings =
        |world: &World| world.state.pool(POOL).map(|it| (it.erasure, it.compression, it.copies, it.min_in_sync));
    assert_eq!(settings(&world), settings(&lost));
    assert!(volume(&world, "v").head > volume(&lost, "v").head);
    assert_recovered(&mut world, &lost);
}

#[test]
fn a_catalog_without_the_scheme_or_with_an_unknown_one_is_not_adopted() {
    let mut lost = coded((2, 1), 3, 2);
    let backup = lost.state.dump();
    lost.ok(create_volume("w", GIB));
    for erasure in [None, Some(pb::ErasureScheme { data_shards: 16, parity_shards: 4 })] {
        let mut world = restored(&backup);
        let mut catalog = full_map(&lost.state, lost.state.revision());
        catalog.pools[0].erasure = erasure;
        upload(&mut world, 1, &catalog);
        assert!(world.state.event(world.last_revision).unwrap().what.contains("erasure scheme"));
        assert!(world.state.volume_by_name("w").is_none());
    }
}

#[test]
fn a_report_whose_list_does_not_fit_its_scheme_is_refused() {
    let lost = coded((2, 1), 3, 1);
    let mut world = restored(&lost.state.dump());
    let changes: [fn(&mut proto::GroupReport); 3] = [
        |pg| pg.replica_device_ids.push(9),
        |pg| pg.leaving_device_id = 1,
        |pg| pg.erasure = Some(pb::ErasureScheme { data_shards: 3, parity_shards: 0 }),
    ];
    for change in changes {
        let Body::ReportGroups(mut groups) = report(&world, &lost.state, 1, 21, 2) else { unreachable!() };
        change(&mut groups.groups[0]);
        assert_eq!(world.refused(Body::ReportGroups(groups)), ErrorCode::Invalid);
    }
}

#[test]
fn a_holder_that_the_restored_cluster_never_sees_is_replaced_only_if_the_operator_gives_it_up() {
    for is_source in [false, true] {
        let (mut lost, devices) = one_pg((4, 2), 7);
        let backup = lost.state.dump();
        lost.ok(create_sds("s8"));
        lost.ok(register_sds(8, 8, 1));
        start_move(&mut lost, devices[3], 8);
        complete(&mut lost, 8).unwrap();
        if is_source {
            start_move(&mut lost, 8, devices[6]);
        }
        let mut world = restored(&backup);
        (1..=7).for_each(|n| comes_back(&mut world, &lost.state, n));
        refused(&mut world, end(&[]), ErrorCode::Precondition, "give up their shards with --without device:8");
        assert_eq!(world.refused(end(&["device:7", "device:8"])), ErrorCode::NotFound);
        world.ok(end(&["device:8"]));
        let mut expected = devices[..6].to_vec();
        expected[3] = if is_source { devices[6] } else { devices[3] };
        assert_eq!((listed(&world), world.pg(0).leaving), (expected, None));
    }
}

#[test]
fn a_coded_pool_that_is_newer_than_the_backup_returns_without_a_catalog() {
    let mut lost = with_servers(6);
    let backup = lost.state.dump();
    lost.ok(Body::CreatePool(creation((4, 2), 4)));
    (1..=6).for_each(|n| drop(lost.ok(register_sds(n, n, 1))));
    lost.ok(create_volume("v", GIB));
    let mut world = restored(&backup);
    (1..=5).for_each(|n| report_with_trees(&mut world, &lost, n));
    refused(&mut world, end(&["s6"]), ErrorCode::Precondition, "needs 6 devices, and it has 5");
    report_with_trees(&mut world, &lost, 6);
    world.ok(end(&[]));
    assert_eq!(world.state.pool(POOL).map(|pool| (pool.copies, pool.min_in_sync)), Some((3, 2)));
    assert_eq!(volume(&world, "v").pool, POOL);
    assert_recovered(&mut world, &lost);
}
