//! Tests of a pool's minimum of in-sync replicas: its guards, its reports, older releases and restores.

use super::replica_count::set_copies;
use crate::{
    command::{Body, ErrorCode, FIRST_VERSION, MIN_IN_SYNC_VERSION, proto},
    state::{
        model::Severity,
        tests::{
            rebuild::jobs::complete_all_resyncs,
            recovery::catalogs::{returns, without_backup},
            snapshot::lifecycle::refused,
            testing::world::{GIB, POOL, World, create_volume, lost, register_sds, returned},
            topology::maintenance::enter,
        },
    },
};

pub(crate) fn set_minimum(min_in_sync: u32) -> Body {
    Body::SetMinInSync(proto::SetMinInSync { pool: "p".into(), min_in_sync })
}

fn create(min_in_sync: u32) -> Body {
    Body::CreatePool(proto::CreatePool { name: "q".into(), copies: 3, pg_count: 8, min_in_sync, ..Default::default() })
}

fn two_of_three() -> World {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    world.ok(set_copies(3));
    complete_all_resyncs(&mut world);
    world.ok(set_minimum(2));
    world
}

fn says(world: &World, object: &str, words: &str) -> bool {
    world.why(object).remove(0).causes.iter().any(|cause| cause.what.contains(words))
}

#[test]
fn waiting_writes_are_explained_until_a_replica_is_back_in_sync() {
    let mut world = two_of_three();
    let explained =
        |world: &World| ["pool p", "volume v", "pg 1.0"].map(|it| says(world, it, "`pflex pool set-min-in-sync p 1`"));
    world.ok(lost(1, 1));
    assert_eq!(explained(&world), [false; 3]);
    world.ok(lost(2, 2));
    assert_eq!(world.state.event(world.last_revision).unwrap().severity, Severity::Critical);
    world.ok(returned(2, 2, 1));
    assert_eq!(explained(&world), [true; 3]);
    complete_all_resyncs(&mut world);
    assert_eq!(explained(&world), [false; 3]);
}

#[test]
fn planned_changes_never_make_writes_wait() {
    let mut world = two_of_three();
    for impossible in [set_minimum(0), set_minimum(4), create(4)] {
        refused(&mut world, impossible, ErrorCode::Invalid, "from 1 to");
    }
    refused(&mut world, set_copies(1), ErrorCode::Precondition, "set-min-in-sync p 1");
    world.ok(enter("s1"));
    refused(&mut world, enter("s2"), ErrorCode::Precondition, "set-min-in-sync p 1");
    refused(&mut world, set_minimum(3), ErrorCode::Precondition, "would wait");
    world.ok(set_minimum(1));
    assert_eq!(world.state.event(world.last_revision).unwrap().severity, Severity::Warning);
    world.ok(enter("s2"));
}

#[test]
fn a_server_of_an_older_release_is_reported_and_prevents_a_higher_minimum() {
    let mut world = two_of_three();
    let Body::RegisterComponent(old) = register_sds(3, 13, 2) else { unreachable!() };
    world.ok(Body::RegisterComponent(proto::RegisterComponent { version: "0.4.0".into(), ..old }));
    assert!(says(&world, "pool p", "server s3 runs a release that ignores"));
    world.ok(set_minimum(1));
    assert!(!says(&world, "pool p", "ignores"));
    for raise in [set_minimum(2), create(2)] {
        refused(&mut world, raise, ErrorCode::Precondition, "server s3");
    }
    assert_eq!([1, 2].map(|minimum| create(minimum).since()), [FIRST_VERSION, MIN_IN_SYNC_VERSION]);
}

#[test]
fn the_minimum_survives_a_restart_and_a_restore_from_catalogs() {
    let before = two_of_three();
    assert!(before.reloaded() == before.state);
    let mut world = without_backup(&before);
    returns(&mut world, 1..=3, &before.state);
    assert_eq!(world.state.pool(POOL).unwrap().min_in_sync, 2);
    assert_eq!(world.state.position().command_version_used, MIN_IN_SYNC_VERSION);
}
