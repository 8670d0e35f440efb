//! Tests of bringing a deleted volume back under its name from a snapshot.

use super::{
    barrier::take_snapshots,
    lifecycle::{clone, delete_volume, protect, refused, sees, thaw, volume},
};
use crate::{
    command::{Body, ErrorCode, proto},
    state::tests::testing::world::{GIB, World, create_volume},
};

fn undelete(snapshot: &str) -> Body {
    Body::UndeleteVolume(proto::UndeleteVolume { snapshot: snapshot.into() })
}

#[test]
fn a_deleted_volume_returns_with_the_content_of_its_protected_snapshot_and_keeps_all_its_snapshots() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("db", GIB));
    for name in ["safe", "later", "written"] {
        take_snapshots(&mut world, &[("db", name)]);
    }
    world.ok(protect("db@safe", 86_400_000));
    world.ok(thaw("db@written"));
    take_snapshots(&mut world, &[("db@written", "nested")]);
    refused(&mut world, undelete("db@safe"), ErrorCode::Precondition, "its volume exists");
    let old = volume(&world, "db").id;
    world.ok(delete_volume("db"));
    refused(&mut world, clone("db@safe", "db"), ErrorCode::AlreadyExists, "pflex snapshot restore");
    refused(&mut world, undelete("db@written"), ErrorCode::Precondition, "writable");

    world.ok(undelete("db@safe"));
    let db = volume(&world, "db");
    assert!(db.id != old && !db.frozen && db.snapshot_of.is_none() && db.protected.is_none());
    assert!(sees(&world, "db", "db@safe") && !sees(&world, "db", "db@later"));
    let snapshots: Vec<_> = world.state.snapshots_of(db).map(|snapshot| snapshot.name.as_str()).collect();
    assert_eq!(snapshots, ["db@safe", "db@later", "db@written"]);
    refused(&mut world, delete_volume("db@safe"), ErrorCode::Precondition, "protected");
    world.ok(delete_volume("db@written"));
    refused(&mut world, undelete("db@written@nested"), ErrorCode::Precondition, "make a clone");
    assert!(world.reloaded() == world.state);
}
