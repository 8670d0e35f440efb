//! Tests of existing snapshots and clones: names, limits, deletion order and data visibility.

use pflex_proto::ids::{ByteOffset, LayerId};

use super::barrier::{begin, end, take_snapshots};
use crate::{
    command::{Answer, Body, Command, ErrorCode, proto},
    state::{
        limits::{MAX_SNAPSHOTS_PER_VOLUME, MAX_TREE_VOLUMES},
        model::Volume,
        rows::config::ConfigRow,
        tests::{
            testing::world::{GIB, World, create_sdc, create_volume, delete, map, unmap},
            topology::rename,
        },
    },
};

pub(crate) fn clone(snapshot: &str, name: &str) -> Body {
    Body::CloneSnapshot(proto::CloneSnapshot { snapshot: snapshot.into(), name: name.into() })
}

pub(crate) fn thaw(snapshot: &str) -> Body {
    Body::ThawSnapshot(proto::ThawSnapshot { snapshot: snapshot.into() })
}

pub(crate) fn protect(snapshot: &str, for_ms: u64) -> Body {
    Body::ProtectSnapshot(proto::ProtectSnapshot { snapshot: snapshot.into(), for_ms })
}

pub(crate) fn delete_volume(name: &str) -> Body {
    delete(proto::Object::Volume, name)
}

fn rename_volume(name: &str, new: &str) -> Body {
    rename(proto::Object::Volume, name, new)
}

pub(crate) fn volume<'a>(world: &'a World, name: &str) -> &'a Volume {
    world.state.volume_by_name(name).unwrap_or_else(|| panic!("there is no volume {name}"))
}

/// Returns whether volume `name` sees the head layer of volume `of`.
pub(crate) fn sees(world: &World, name: &str, of: &str) -> bool {
    let of = volume(world, of);
    let volume = volume(world, name);
    let tree = &world.state.snapshots().tree(volume.vtree).unwrap().layers;
    tree.view(volume.head).sees(of.head, ByteOffset(0))
}

/// Asserts that a command is rejected with `code` and a message that contains `words`, and changes nothing.
#[track_caller]
pub(crate) fn refused(world: &mut World, body: Body, code: ErrorCode, words: &str) {
    let before = world.state.dump();
    let outcome = world.apply(body);
    let error = outcome.error().unwrap_or_else(|| panic!("accepted: {outcome:?}"));
    assert!(error.code() == code && error.to_string().contains(words), "{words:?}: {error:?}");
    let changed = world.state.dump().into_iter().filter(|row| !before.contains(row)).count();
    assert!(changed <= 1, "a refusal changes the position alone");
}

#[test]
fn a_snapshot_is_a_read_only_volume() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    take_snapshots(&mut world, &[("v", "monday")]);
    let v = volume(&world, "v").clone();
    let monday = volume(&world, "v@monday").clone();
    assert!(monday.frozen && !v.frozen && monday.snapshot_of == Some(v.id) && monday.size == v.size);
    assert_eq!((monday.head, monday.layer, v.head, v.layer), (LayerId(0), LayerId(0), LayerId(1), LayerId(0)));
    assert!(sees(&world, "v", "v@monday") && !sees(&world, "v@monday", "v"));
    let pool = world.state.pool_by_name("p").unwrap();
    assert_eq!(world.state.space_of(pool).provisioned.get(), GIB, "a read-only snapshot provisions nothing");

    world.ok(create_sdc("c"));
    refused(&mut world, map("v@monday", "c"), ErrorCode::Precondition, "map it read-only");
    let read_only = proto::MapVolume {
        volume: "v@monday".into(),
        sdc: "c".into(),
        access: proto::Access::ReadOnly.into(),
        ..Default::default()
    };
    world.ok(Body::MapVolume(read_only));
    refused(&mut world, delete_volume("v@monday"), ErrorCode::InUse, "mapped to client c");
    let resize = Body::ResizeVolume(proto::ResizeVolume { name: "v@monday".into(), size_bytes: 2 * GIB });
    refused(&mut world, resize, ErrorCode::Precondition, "cannot be resized");
    refused(&mut world, begin(&[("v@monday", "again")]), ErrorCode::Precondition, "read-only snapshot");
    world.ok(unmap("v@monday", "c"));

    world.ok(thaw("v@monday"));
    world.ok(thaw("v@monday"));
    assert!(!sees(&world, "v", "v@monday") && !volume(&world, "v@monday").frozen);
    world.ok(map("v@monday", "c"));
    take_snapshots(&mut world, &[("v@monday", "noon")]);
    assert!(sees(&world, "v@monday", "v@monday@noon") && !sees(&world, "v", "v@monday@noon"));
    assert!(world.reloaded() == world.state);
}

#[test]
fn invalid_names_and_targets_are_rejected_with_the_reason() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    for name in ["", "a@b", "a/b", "-a", "a b", &"x".repeat(64)] {
        refused(&mut world, begin(&[("v", name)]), ErrorCode::Invalid, "letters, digits");
        refused(&mut world, begin_clones(&[("v", name)]), ErrorCode::Invalid, "letters, digits");
    }
    refused(&mut world, begin(&[]), ErrorCode::Invalid, "no volume was given");
    refused(&mut world, begin(&[("w", "a")]), ErrorCode::NotFound, "no volume with this name");
    refused(&mut world, begin(&[("v", "a"), ("v", "b")]), ErrorCode::Invalid, "it is listed twice");
    refused(&mut world, clone("v", "w"), ErrorCode::Precondition, "it is writable");
    refused(&mut world, thaw("v"), ErrorCode::Invalid, "not a snapshot");
    let none = Body::BeginCut(proto::BeginCut::default());
    refused(&mut world, none, ErrorCode::Invalid, "unknown snapshot barrier purpose");
    take_snapshots(&mut world, &[("v", "a")]);
    refused(&mut world, begin(&[("v", "a")]), ErrorCode::AlreadyExists, "name is already in use");
    refused(&mut world, clone("v@a", "v"), ErrorCode::AlreadyExists, "name is already in use");
    refused(&mut world, clone("v@a", "v@b"), ErrorCode::Invalid, "letters, digits");
    refused(&mut world, create_volume("v@b", GIB), ErrorCode::Invalid, "letters, digits");
    let old = [
        Body::CreateSnapshot(proto::CreateSnapshot { volume: "v".into(), name: "b".into() }),
        Body::SetSnapshotState(proto::SetSnapshotState { volume_id: 1, snapshot_id: 1, state: 2 }),
    ];
    old.into_iter().for_each(|body| refused(&mut world, body, ErrorCode::Invalid, "is obsolete"));
}

fn begin_clones(targets: &[(&str, &str)]) -> Body {
    let Body::BeginCut(snapshots) = begin(targets) else { unreachable!() };
    Body::BeginCut(proto::BeginCut { purpose: proto::CutPurpose::Clones.into(), ..snapshots })
}

#[test]
fn snapshots_are_named_after_their_volume_and_reserve_its_name() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(create_volume("v2", GIB));
    take_snapshots(&mut world, &[("v", "a"), ("v2", "a")]);
    world.ok(thaw("v@a"));
    take_snapshots(&mut world, &[("v@a", "b")]);
    world.ok(rename_volume("v", "w"));
    assert_eq!(volume(&world, "w@a@b").snapshot_of, Some(volume(&world, "w@a").id));
    assert_eq!(volume(&world, "v2@a").snapshot_of, Some(volume(&world, "v2").id), "another one's stays as it is");
    refused(&mut world, rename_volume("w@a", "x"), ErrorCode::Invalid, "use w@NAME");
    refused(&mut world, rename_volume("w@a", "v2@b"), ErrorCode::Invalid, "use w@NAME");
    refused(&mut world, rename_volume("w@a", "w@a/b"), ErrorCode::Invalid, "letters, digits");
    world.ok(rename_volume("w@a", "w@c"));
    assert_eq!(world.state.snapshots_of(volume(&world, "w")).count(), 1);
    assert!(world.state.volume_by_name("w@c@b").is_some());

    world.ok(delete_volume("w"));
    refused(&mut world, create_volume("w", GIB), ErrorCode::AlreadyExists, "is reserved by snapshot w@c");
    refused(&mut world, rename_volume("v2", "w"), ErrorCode::AlreadyExists, "is reserved by snapshot w@c");
    refused(&mut world, clone("w@c@b", "w"), ErrorCode::AlreadyExists, "is reserved by snapshot w@c");
    world.ok(delete_volume("w@c"));
    world.ok(delete_volume("w@c@b"));
    world.ok(create_volume("w", GIB));
    assert!(world.reloaded() == world.state);
}

#[test]
fn volumes_and_snapshots_are_deleted_in_any_order_and_the_tree_with_the_last() {
    let orders =
        [["v", "v@a", "v@b", "c"], ["v@a", "c", "v", "v@b"], ["c", "v@b", "v@a", "v"], ["v@b", "v", "c", "v@a"]];
    for order in orders {
        let mut world = World::with_sds(2);
        world.ok(create_volume("v", GIB));
        let plain = world.store.clone();
        take_snapshots(&mut world, &[("v", "a")]);
        take_snapshots(&mut world, &[("v", "b")]);
        world.ok(clone("v@a", "c"));
        for (at, name) in order.into_iter().enumerate() {
            assert!(world.state.snapshots().has_layers(), "{order:?}: {at}");
            world.ok(delete_volume(name));
            assert!(world.reloaded() == world.state);
        }
        assert!(!world.state.snapshots().has_layers() && world.state.all_volumes().len() == 0);
        let tables = |store: &std::collections::BTreeMap<(crate::state::Table, Vec<u8>), Vec<u8>>| {
            store.keys().filter(|(table, _)| *table == crate::state::Table::DataProtection).count()
        };
        assert_eq!((tables(&plain), tables(&world.store)), (0, 0), "older MDMs can read the state again");
    }
}

#[test]
fn limits_are_refused_before_anything_has_changed() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    for n in 0..MAX_SNAPSHOTS_PER_VOLUME {
        take_snapshots(&mut world, &[("v", &format!("s{n}"))]);
    }
    refused(&mut world, begin(&[("v", "more")]), ErrorCode::Limit, "limit of 126 snapshots");
    world.ok(clone("v@s125", "c"));
    refused(&mut world, begin(&[("c", "more")]), ErrorCode::Limit, "127 layers lie on one another");
    world.ok(delete_volume("v@s7"));
    take_snapshots(&mut world, &[("v", "more")]);
    refused(&mut world, clone("v@s1", &"x".repeat(64)), ErrorCode::Invalid, "1 to 63");
    // The over-commit limit of five times the capacity also counts volumes that share blocks.
    world.ok(create_volume("w", 40 * GIB));
    take_snapshots(&mut world, &[("w", "a")]);
    refused(&mut world, clone("w@a", "d"), ErrorCode::NoCapacity, "add devices");
    refused(&mut world, thaw("w@a"), ErrorCode::NoCapacity, "add devices");
    refused(&mut world, begin_clones(&[("w", "d")]), ErrorCode::NoCapacity, "add devices");
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_tree_has_a_thousand_volumes_at_most() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", 4096));
    take_snapshots(&mut world, &[("v", "a")]);
    // Insert rows directly, because checking each step would take minutes. The last steps use real commands.
    for n in 2..MAX_TREE_VOLUMES - 1 {
        let Some(snapshot) = world.state.volume_by_name("v@a").cloned() else { unreachable!() };
        let id = world.state.counters().volume.next();
        let mut counters = world.state.counters();
        counters.volume = id;
        world.state.config.put(ConfigRow::Counters(counters));
        world.state.volumes.put(Volume { id, name: format!("v@x{n}"), snapshot_of: Some(id), ..snapshot });
    }
    world.state.refresh_names();
    world.state.refresh_totals();
    world.ok(clone("v@a", "last"));
    refused(&mut world, clone("v@a", "more"), ErrorCode::Limit, "limit of 1024 volumes");
    refused(&mut world, begin(&[("v", "more")]), ErrorCode::Limit, "limit of 1024 volumes");
}

#[test]
fn a_protected_snapshot_stays_until_both_clocks_have_passed_its_end() {
    const HOUR: u64 = 3_600_000;
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    take_snapshots(&mut world, &[("v", "a")]);
    refused(&mut world, protect("v", HOUR), ErrorCode::Invalid, "not a snapshot");
    refused(&mut world, protect("v@a", 0), ErrorCode::Invalid, "at most 3653d (10 years)");
    refused(&mut world, protect("v@a", u64::MAX), ErrorCode::Invalid, "at most 3653d (10 years)");
    world.ok(protect("v@a", 2 * HOUR));
    world.ok(protect("v@a", HOUR));
    refused(&mut world, delete_volume("v@a"), ErrorCode::Precondition, "another 2h");
    refused(&mut world, thaw("v@a"), ErrorCode::Precondition, "cannot be made writable");
    let began = 1_700_000_000_000;
    let at = |wall_ms| Command::internal(wall_ms, delete_volume("v@a"));
    world.now += 30 * 24 * HOUR;
    assert!(world.command(&at(began + HOUR)).error().is_some(), "log time has jumped");
    assert!(world.reloaded() == world.state);
    world.now -= 30 * 24 * HOUR;
    let mut early = World::with_sds(2);
    early.ok(create_volume("v", GIB));
    take_snapshots(&mut early, &[("v", "a")]);
    early.ok(protect("v@a", 2 * HOUR));
    assert!(early.command(&at(began + 3 * HOUR)).error().is_some(), "a wall clock was set");
    early.now += 2 * HOUR;
    assert!(early.command(&at(began + 2 * HOUR)).error().is_none());
}

#[test]
fn a_committed_barrier_names_the_volumes_it_created() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(create_volume("w", GIB));
    let Answer::Created(barrier) = world.ok(begin_clones(&[("v", "v-copy"), ("w", "w-copy")])) else { panic!() };
    let Answer::CutEnded(made) = world.ok(end(barrier.id, 1)) else { panic!() };
    let ids = ["v-copy", "w-copy"].map(|name| volume(&world, name).id.get());
    assert_eq!(made.volume_ids, ids);
    for (of, copy) in [("v", "v-copy"), ("w", "w-copy")] {
        let copied = volume(&world, copy);
        assert!(
            !copied.frozen
                && copied.snapshot_of.is_none()
                && copied.created_by_barrier.is_some_and(|taken| taken.0 == barrier.id)
        );
        assert!(!sees(&world, of, copy) && !sees(&world, copy, of), "the volumes are independent");
        let tree = copied.vtree;
        let layers = copied.head;
        assert!(
            world.state.snapshots().tree(tree).unwrap().layers.view(layers).sees(LayerId(0), ByteOffset(0)),
            "with what was there"
        );
    }
    assert!(world.reloaded() == world.state);
}
