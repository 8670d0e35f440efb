//! Tests of snapshots after a restore (layer rule L13): the volume trees that servers report override the backup.

use pflex_proto::{
    ids::{ByteOffset, LayerId, PoolId},
    pb,
};
use prost::Message as _;

use super::{report, restored, restored_without_catalogs};
use crate::{
    command::{Body, ErrorCode, proto},
    state::{
        State, StoredRow,
        model::Severity,
        tests::{
            recovery,
            snapshot::{
                barrier::{begin, take_snapshots},
                lifecycle::{clone, refused, thaw},
            },
            testing::world::{
                GIB, World, create_pool, create_sdc, create_sds, create_volume, delete, lost, map, register_sds,
            },
            topology::rename,
            volume::moves::{begin_move, finish},
        },
    },
};

/// Returns the volume trees as a device would have persisted them from the map.
pub(crate) fn persisted_trees(state: &State) -> Vec<Vec<u8>> {
    let volume = |row: &crate::state::model::Volume| pb::Volume {
        id: row.id.get(),
        name: row.name.clone(),
        pool_id: row.pool.get(),
        size_bytes: row.size.get(),
        vtree_id: row.vtree.get(),
        layer_id: row.layer.get(),
        head_layer_id: Some(row.head.get()),
        epoch: row.epoch.get(),
        frozen: row.frozen,
        snapshot_of: row.snapshot_of.map_or(0, |of| of.get()),
        taken_by: row.created_by_barrier.map_or(0, |barrier| barrier.0),
        ..Default::default()
    };
    let tree = |tree: &crate::state::model::VolumeTree| pb::KnownTree {
        tree: Some(tree.layers.to_message(tree.id, tree.pool, tree.changed)),
        volumes: state.snapshots().volumes_of_tree(tree.id).map(volume).collect(),
    };
    state.snapshots().all_trees().map(|row| tree(row).encode_to_vec()).collect()
}

/// After the restore from backup, both servers report the given volume trees and register.
fn returned(restored: &mut World, before: &World, trees: [Vec<Vec<u8>>; 2]) {
    for (n, trees) in (1_u8..).zip(trees) {
        let Body::ReportGroups(pg_report) = report(restored, &before.state, n, 100 + n, 2) else { unreachable!() };
        restored.ok(Body::ReportGroups(proto::ReportGroups { trees, ..pg_report }));
        assert!(restored.reloaded() == restored.state);
        restored.ok(register_sds(n, 100 + n, 2));
    }
}

fn end() -> Body {
    Body::EndRecovery(proto::EndRecovery { without: Vec::new() })
}

fn head(world: &World, name: &str) -> LayerId {
    world.state.volume_by_name(name).unwrap_or_else(|| panic!("there is no {name}")).head
}

/// Returns whether a volume sees `layer`, its head from before the restore.
fn shows(world: &World, name: &str, layer: LayerId) -> bool {
    let volume = world.state.volume_by_name(name).unwrap_or_else(|| panic!("there is no {name}"));
    world.state.snapshots().tree(volume.vtree).unwrap().layers.view(volume.head).sees(layer, ByteOffset(0))
}

/// Backs up the MDM with volume `v` and snapshot `a`, then takes snapshot `b`, deletes `a` and clones `b`.
fn backup_then_changes() -> (World, Vec<StoredRow>) {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(create_volume("plain", GIB));
    world.ok(create_sdc("c"));
    world.ok(map("v", "c"));
    take_snapshots(&mut world, &[("v", "a")]);
    let backup = world.state.dump();
    take_snapshots(&mut world, &[("v", "b")]);
    world.ok(delete(proto::Object::Volume, "v@a"));
    world.ok(clone("v@b", "copy"));
    (world, backup)
}

#[test]
fn snapshots_newer_than_the_backup_return_and_deleted_ones_do_not() {
    let (before, backup) = backup_then_changes();
    let mut world = restored(&backup);
    assert!(world.state.volume_by_name("v@a").is_some() && world.state.volume_by_name("v@b").is_none());
    // One server was down and knows only the backup's tree. The newer report wins regardless of order.
    let older = persisted_trees(&State::load(backup.iter().cloned()).unwrap());
    returned(&mut world, &before, [persisted_trees(&before.state), older]);
    world.ok(end());
    let names: Vec<&str> = world.state.all_volumes().map(|volume| volume.name.as_str()).collect();
    assert_eq!(names, ["v", "plain", "v@b", "copy"]);
    for name in ["v", "v@b", "copy"] {
        assert!(shows(&world, name, head(&before, name)), "{name}: what was written since the backup is there");
    }
    assert_eq!(world.state.mappings_of(1.into()).count(), 1, "mappings are the backup's");
    let epoch = world.state.volume_by_name("copy").unwrap().epoch;
    assert!(epoch.get() > State::RESTORE_SKIP, "earlier IO tokens are revoked");
    assert!(
        head(&world, "v").get() >= 1_000 * pflex_proto::layer_tree::RUN_LENGTH,
        "above all that a lost server may write"
    );
    take_snapshots(&mut world, &[("v", "c")]);
    assert!((0..=head(&before, "v").get()).all(|layer| shows(&world, "v", LayerId(layer))));
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_backup_that_is_newer_than_all_reports_stands() {
    let (mut before, older) = backup_then_changes();
    before.ok(delete(proto::Object::Volume, "v@b"));
    let backup = before.state.dump();
    let mut world = restored(&backup);
    let older = State::load(older.into_iter()).unwrap();
    returned(&mut world, &before, [persisted_trees(&older), vec![]]);
    world.ok(end());
    let names: Vec<&str> = world.state.all_volumes().map(|volume| volume.name.as_str()).collect();
    assert_eq!(names, ["v", "plain", "copy"]);
}

#[test]
fn reused_names_are_disambiguated_and_open_barriers_end() {
    let (mut before, backup) = backup_then_changes();
    before.ok(delete(proto::Object::Volume, "plain"));
    before.ok(rename(proto::Object::Volume, "copy", "plain"));
    before.ok(begin(&[("v", "open")]));
    let mut world = restored(&backup);
    returned(&mut world, &before, [persisted_trees(&before.state), persisted_trees(&before.state)]);
    world.ok(end());
    let copy = before.state.volume_by_name("plain").unwrap().id;
    assert_eq!(world.state.volume(copy).unwrap().name, format!("restored-{copy}"));
    assert!(
        world.state.snapshots().all_barriers().len() == 0
            && world.state.all_volumes().all(|volume| volume.barrier.is_none())
    );
    assert!(shows(&world, "v", head(&before, "v")), "servers may have written that layer");
}

#[test]
fn invalid_trees_are_rejected() {
    let (before, backup) = backup_then_changes();
    let mut world = restored(&backup);
    let good = pb::KnownTree::decode(persisted_trees(&before.state)[0].as_slice()).unwrap();
    type Plant = fn(&mut pb::KnownTree);
    let plants: [(Plant, &str); 7] = [
        (|known| known.tree = None, "missing"),
        (|known| known.tree.as_mut().unwrap().live.clear(), "gone.into"),
        (|known| known.volumes.clear(), "0 volumes"),
        (|known| known.volumes[0].head_layer_id = Some(77), "is invalid:"),
        (|known| known.volumes[0].name = "a/b".into(), "is invalid:"),
        (|known| known.volumes[0].vtree_id = 9, "is invalid:"),
        (|known| known.volumes[0].id = u64::MAX, "never created"),
    ];
    for (plant, words) in plants {
        let mut known = good.clone();
        plant(&mut known);
        let Body::ReportGroups(pg_report) = report(&world, &before.state, 1, 101, 2) else { unreachable!() };
        let outcome =
            world.apply(Body::ReportGroups(proto::ReportGroups { trees: vec![known.encode_to_vec()], ..pg_report }));
        let error = outcome.error().unwrap_or_else(|| panic!("{words}: accepted"));
        assert!(error.code() == ErrorCode::Invalid && error.what.contains(words), "{words}: {error}");
    }
}

#[test]
fn a_restore_accepts_the_trees_of_70_000_volumes() {
    let (before, backup) = backup_then_changes();
    let mut world = restored(&backup);
    let layers = pflex_proto::layer_tree::Tree::new();
    let known = |id: u64| {
        let tree = layers.to_message(id.into(), 1.into(), before.state.revision());
        pb::KnownTree { tree: Some(tree), volumes: Vec::new() }.encode_to_vec()
    };
    let Body::ReportGroups(pg_report) = report(&world, &before.state, 1, 101, 2) else { unreachable!() };
    world.ok(Body::ReportGroups(proto::ReportGroups { trees: (1..=70_000).map(known).collect(), ..pg_report }));
}

#[test]
fn a_server_that_missed_a_deletion_does_not_bring_the_tree_back() {
    let (mut before, backup) = backup_then_changes();
    let missed = persisted_trees(&before.state);
    for name in ["copy", "v@b"] {
        before.ok(delete(proto::Object::Volume, name));
    }
    let tree = pflex_proto::layer_tree::Tree::new().to_message(1.into(), 1.into(), before.state.revision());
    let deleted = pb::KnownTree { tree: Some(tree), volumes: Vec::new() };
    let mut world = restored(&backup);
    returned(&mut world, &before, [vec![deleted.encode_to_vec()], missed]);
    world.ok(end());
    let names: Vec<&str> = world.state.all_volumes().map(|volume| volume.name.as_str()).collect();
    assert_eq!((names, world.state.snapshots().all_trees().len()), (vec!["plain"], 0));
}

#[test]
fn a_volume_that_moved_after_the_backup_is_in_its_new_tree_with_its_mappings() {
    let (mut before, older) = backup_then_changes();
    before.ok(begin_move("v", ""));
    let while_moving = before.state.dump();
    finish(&mut before);
    for backup in [older, while_moving] {
        let mut world = restored(&backup);
        returned(&mut world, &before, [persisted_trees(&before.state), Vec::new()]);
        world.ok(end());
        for name in ["v", "v@b", "copy"] {
            let tree = |world: &World| world.state.volume_by_name(name).unwrap().vtree;
            assert!(tree(&world) == tree(&before) && shows(&world, name, head(&before, name)), "{name}");
        }
        assert_eq!((world.state.mappings_of(1.into()).count(), world.state.volumes().all_moves().count()), (1, 0));
    }
}

/// Restarts server `n`, which reports the placement groups from `groups` and its pool's trees from `trees`.
fn comes_back(world: &mut World, n: u8, groups: &State, trees: &State) {
    let sorted_pool_id = groups.device(u32::from(n).into()).unwrap().pool.unwrap().get();
    let mut trees = persisted_trees(trees);
    trees.retain(|bytes| pb::KnownTree::decode(bytes.as_slice()).unwrap().tree.unwrap().pool_id == sorted_pool_id);
    let Body::ReportGroups(pg_report) = report(world, groups, n, 100 + n, 2) else { unreachable!() };
    world.ok(Body::ReportGroups(proto::ReportGroups { trees, sorted_pool_id, ..pg_report }));
    let Body::RegisterComponent(mut start) = register_sds(n, 100 + n, 2) else { unreachable!() };
    start.devices[0].device_id = n.into();
    start.devices[0].sorted_pool_id = sorted_pool_id;
    world.ok(Body::RegisterComponent(start));
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_dormant_pool_gets_its_layers_with_the_first_valid_replica() {
    let (mut before, backup) = backup_then_changes();
    let stale = before.reloaded();
    before.ok(lost(2, 2));
    take_snapshots(&mut before, &[("v", "c"), ("plain", "first")]);
    for stale_one_is_in_time in [true, false] {
        let mut world = restored_without_catalogs(&backup);
        if stale_one_is_in_time {
            comes_back(&mut world, 2, &before.state, &stale);
            world.ok(recovery::end(&["s1"]));
            world.ok(delete(proto::Object::Volume, "copy"));
        } else {
            world.ok(recovery::end(&["s1", "s2"]));
            comes_back(&mut world, 2, &before.state, &stale);
            for new_layer in [begin(&[("v", "x")]), clone("v@a", "x"), thaw("v@a")] {
                refused(&mut world, new_layer, ErrorCode::Precondition, "since the restore");
            }
        }
        comes_back(&mut world, 1, &before.state, &before.state);
        for name in ["v", "v@b", "v@c", "copy", "plain", "plain@first"] {
            assert!(shows(&world, name, head(&before, name)), "{name}");
        }
        assert!(world.state.volume_by_name("v@a").is_none());
        take_snapshots(&mut world, &[("v", "x")]);
    }
}

#[test]
fn a_report_never_replaces_a_tree_that_is_in_use_and_says_what_is_missing() {
    let (before, backup) = backup_then_changes();
    let older = State::load(backup.iter().cloned()).unwrap();
    for (first, is_missing) in [(&before.state, false), (&older, true)] {
        let mut world = restored_without_catalogs(&backup);
        world.ok(recovery::end(&["s1", "s2"]));
        comes_back(&mut world, 1, &before.state, first);
        // The pool is unavailable now, but has served IO since the restore.
        let Body::RegisterComponent(mut emptied) = register_sds(1, 77, 3) else { unreachable!() };
        emptied.devices[0].empty = true;
        world.activate_all();
        world.ok(Body::RegisterComponent(emptied));
        let written = head(&world, "v");
        let since = world.state.revision().get();
        comes_back(&mut world, 2, &before.state, &before.state);
        assert_eq!(head(&world, "v"), written);
        let mut events = (since + 1..=world.state.revision().get()).filter_map(|at| world.state.event(at.into()));
        assert_eq!(
            events.any(|it| it.severity == Severity::Critical && it.what.contains("missing from v")),
            is_missing
        );
    }
}

/// After [`backup_then_changes`], migrates `v` to a pool `q` on the new servers 3 and 4. The second backup has that
/// pool without devices.
fn moved_to_a_new_pool(copies: u32) -> (World, [Vec<StoredRow>; 2]) {
    let (mut world, without_pool) = backup_then_changes();
    world.ok(create_pool("q", copies, 8));
    let unplaced = world.state.dump();
    for n in [3, 4] {
        world.ok(create_sds(&format!("s{n}")));
        let Body::RegisterComponent(mut start) = register_sds(n, n, 1) else { unreachable!() };
        start.devices[0].pool = "q".into();
        world.ok(Body::RegisterComponent(start));
    }
    world.ok(begin_move("v", "q"));
    finish(&mut world);
    (world, [without_pool, unplaced])
}

fn recovered_with(servers: u8, before: &World, backup: &[StoredRow]) -> World {
    let mut world = restored(backup);
    (3..=servers).for_each(|n| drop(world.ok(create_sds(&format!("s{n}")))));
    (1..=servers).for_each(|n| comes_back(&mut world, n, &before.state, &before.state));
    world
}

#[test]
fn a_volume_moved_to_a_pool_newer_than_the_backup_returns_with_that_pool() {
    let (before, backups) = moved_to_a_new_pool(2);
    for (backup, name) in backups.iter().zip(["restored-2", "q"]) {
        assert_eq!(recovered_with(3, &before, backup).state.recovery().unknown_devices(), [4.into()].into());
        let mut world = recovered_with(4, &before, backup);
        world.ok(end());
        let volume = world.state.volume_by_name("v").unwrap();
        let pool = world.state.pool(volume.pool).unwrap();
        assert_eq!((pool.name.as_str(), pool.copies, world.state.mappings_of(volume.id).count()), (name, 2, 1));
        let whole =
            world.state.pgs_of(pool.id).filter(|pg| pg.config.primary.is_some() && pg.config.in_sync.len() == 2);
        assert_eq!(whole.count(), 8);
        assert!(shows(&world, "v", head(&before, "v")) && world.reloaded() == world.state);
        let (_, unaccounted) = world.state.recovery().volume_id_accounting().unwrap();
        let is_kept = |id: u64| unaccounted.iter().any(|(first, last)| (first.get()..=last.get()).contains(&id));
        assert!(!is_kept(volume.vtree.get()) && is_kept(volume.vtree.get() + 1), "deleting it frees its chunks");
    }
}

#[test]
fn unreported_pgs_of_a_recovered_pool_stay_unavailable() {
    let (before, [backup, _]) = moved_to_a_new_pool(1);
    let mut world = recovered_with(3, &before, &backup);
    world.ok(end());
    world.ok(register_sds(3, 77, 3));
    let has_primary = |world: &World| -> Vec<bool> {
        world.state.pgs_of(PoolId(2)).map(|pg| pg.config.primary == Some(3.into())).collect()
    };
    assert!(has_primary(&world) == has_primary(&before) && has_primary(&world).contains(&false));
}

#[test]
fn nothing_moves_into_a_pool_that_waits_for_its_servers() {
    let (before, _) = moved_to_a_new_pool(2);
    let mut world = recovered_with(2, &before, &before.state.dump());
    world.ok(recovery::end(&["s3", "s4"]));
    refused(&mut world, begin_move("plain", "q"), ErrorCode::Precondition, "since the restore");
}

#[test]
fn mapping_a_read_only_snapshot_again_waits_for_no_server() {
    let (mut world, _) = backup_then_changes();
    let Body::MapVolume(named) = map("v@b", "c") else { unreachable!() };
    let read_only = Body::MapVolume(proto::MapVolume { access: proto::Access::ReadOnly.into(), ..named });
    assert_eq!(world.ok(read_only.clone()), world.ok(read_only));
}
