//! Tests of user operations built on snapshot barriers: rollback, shrinking, snapshot options and retries.

use pflex_proto::ids::{ByteOffset, ClientId, ClientSequence, LayerId};

use super::{
    barrier::{abandon, end, retry, take_snapshots},
    lifecycle::{delete_volume, refused, sees, thaw, volume},
};
use crate::{
    command::{
        Answer, Body, ErrorCode, Request,
        proto::{self, CutOptions, CutPurpose},
    },
    state::tests::testing::world::{GIB, World, create_sdc, create_volume, map},
};

fn request(purpose: CutPurpose, volume: &str, name: &str, options: CutOptions) -> Body {
    let targets = vec![proto::CutTarget { volume: volume.into(), name: name.into() }];
    Body::BeginCut(proto::BeginCut { purpose: purpose.into(), targets, options: Some(options) })
}

pub(crate) fn restore(snapshot: &str, while_mapped: bool) -> Body {
    request(
        CutPurpose::Restore,
        "",
        "",
        CutOptions { snapshot: snapshot.into(), while_mapped, ..CutOptions::default() },
    )
}

pub(crate) fn shrink(volume: &str, size_bytes: u64) -> Body {
    request(CutPurpose::Shrink, volume, "", CutOptions { size_bytes, ..CutOptions::default() })
}

fn begun(world: &mut World, body: Body) -> u64 {
    let Answer::Created(barrier) = world.ok(body) else { panic!("no barrier was opened") };
    barrier.id
}

fn done(world: &mut World, body: Body) {
    let barrier = begun(world, body);
    world.ok(end(barrier, 1));
}

/// Volume `v` of 2 GiB with the snapshots `a` and `b`.
fn world() -> World {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", 2 * GIB));
    take_snapshots(&mut world, &[("v", "a")]);
    take_snapshots(&mut world, &[("v", "b")]);
    world
}

#[test]
fn a_restore_sets_content_and_size_and_keeps_a_safety_snapshot() {
    let mut world = world();
    done(&mut world, shrink("v", GIB));
    world.ok(create_sdc("c"));
    world.ok(map("v", "c"));
    refused(&mut world, restore("v@a", false), ErrorCode::InUse, "mapped read-write");
    let barrier = begun(&mut world, restore("v@a", true));
    for disturbs in [delete_volume("v@a"), thaw("v@a")] {
        refused(&mut world, disturbs, ErrorCode::Precondition, "being restored from it");
    }
    world.ok(retry(barrier, 1));
    assert!(sees(&world, "v", "v@b"), "nothing changes before the end");
    world.ok(end(barrier, 2));
    let safety = format!("v@before-restore.{barrier}");
    assert!(sees(&world, "v", "v@a") && !sees(&world, "v", "v@b") && sees(&world, &safety, "v@b"));
    assert_eq!(["v", &safety].map(|name| volume(&world, name).size.get()), [2 * GIB, GIB]);
}

#[test]
fn a_shrink_hides_the_tail_from_its_volume_alone() {
    let mut world = world();
    let sees_tail = |world: &World, name| {
        let volume = volume(world, name);
        world.state.snapshots().tree(volume.vtree).unwrap().layers.view(volume.head).sees(LayerId(0), ByteOffset(GIB))
    };
    refused(&mut world, shrink("v", 2 * GIB), ErrorCode::Precondition, "must be smaller");
    refused(&mut world, shrink("v@a", GIB), ErrorCode::Precondition, "cannot be resized");
    let barrier = begun(&mut world, shrink("v", GIB));
    world.ok(abandon(barrier));
    assert!(sees_tail(&world, "v") && volume(&world, "v").size.get() == 2 * GIB);
    done(&mut world, shrink("v", GIB));
    assert!(!sees_tail(&world, "v") && sees_tail(&world, "v@b"));
    assert_eq!(world.state.all_volumes().count(), 3);
}

#[test]
fn a_retry_gets_the_barriers_result_even_after_the_snapshot_is_deleted() {
    let mut world = world();
    let Answer::SessionOpened(session) = world.ok(Body::OpenClientSession(Default::default())) else {
        panic!("no session")
    };
    let ask = |world: &mut World, sequence| {
        let client = ClientId(session.client_id);
        let sequence = ClientSequence(sequence);
        let body = request(CutPurpose::Snapshots, "v", "c", CutOptions::default());
        world.apply_once(Request { client, sequence, low_water: ClientSequence(1) }, body).result.unwrap()
    };
    let Answer::Created(first) = ask(&mut world, 1) else { panic!("no barrier was opened") };
    assert_eq!(ask(&mut world, 1), Answer::Created(first));
    world.ok(abandon(first.id));
    assert!(matches!(ask(&mut world, 1), Answer::Error(error) if error.what.contains("a group is not served")));
    let Answer::Created(second) = ask(&mut world, 2) else { panic!("no barrier was opened") };
    let ended = world.ok(end(second.id, 1));
    world.ok(delete_volume("v@c"));
    assert_eq!(ask(&mut world, 2), ended);
    assert_eq!(world.state.snapshots().all_barriers().len(), 0);
}

#[test]
fn snapshots_can_start_writable_or_protected_and_are_deleted_atomically() {
    let mut world = world();
    let snapshot = |name, options| request(CutPurpose::Snapshots, "v", name, options);
    done(&mut world, snapshot("plain", CutOptions { writable: true, plain_names: true, ..CutOptions::default() }));
    assert!(!volume(&world, "plain").frozen && volume(&world, "plain").snapshot_of == Some(volume(&world, "v").id));
    refused(&mut world, restore("plain", false), ErrorCode::Precondition, "writable");
    done(&mut world, snapshot("kept", CutOptions { protect_for_ms: 60_000, ..CutOptions::default() }));
    let delete = |names: [&str; 2]| {
        Body::DeleteSnapshots(proto::DeleteSnapshots { snapshots: names.map(Into::into).into(), cut_id: 0 })
    };
    refused(&mut world, delete(["v@a", "v@kept"]), ErrorCode::Precondition, "protected");
    refused(&mut world, delete(["v@a", "v"]), ErrorCode::Invalid, "not a snapshot");
    world.ok(delete(["v@a", "plain"]));
    assert_eq!(world.state.all_snapshots().count(), 2);
}
