//! Conversations about snapshots after a restore (L13): what servers knew of trees decides, not the backup.

use pflex_proto::{
    ids::{ByteOffset, LayerId},
    pb,
};
use prost::Message as _;

use super::{
    cuts::{begin, take},
    recovery::{report, restored},
    snapshots::clone,
    topology::rename,
    world::{GIB, World, create_sdc, create_volume, delete, map, register_sds},
};
use crate::{
    command::{Body, ErrorCode, proto},
    state::{State, StoredRow},
};

/// What a device has on disk of each tree, as it was told by the map.
fn known(state: &State) -> Vec<Vec<u8>> {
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
        snapshot_of: row.of.map_or(0, |of| of.get()),
        taken_by: row.taken.map_or(0, |cut| cut.0),
        ..Default::default()
    };
    let tree = |tree: &crate::state::model::VolumeTree| pb::KnownTree {
        tree: Some(tree.layers.to_message(tree.id, tree.pool, tree.changed)),
        volumes: state.volumes_of_tree(tree.id).map(volume).collect(),
    };
    state.all_trees().map(|row| tree(row).encode_to_vec()).collect()
}

/// Both servers come back, knowing these trees.
fn returned(restored: &mut World, before: &World, trees: [Vec<Vec<u8>>; 2]) {
    for (n, trees) in (1_u8..).zip(trees) {
        let Body::ReportGroups(said) = report(restored, &before.state, n, 100 + n, 2) else { unreachable!() };
        restored.ok(Body::ReportGroups(proto::ReportGroups { trees, ..said }));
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

/// Whether a volume shows what it wrote last before the restore.
fn shows(world: &World, name: &str, layer: LayerId) -> bool {
    let volume = world.state.volume_by_name(name).unwrap_or_else(|| panic!("there is no {name}"));
    world.state.tree(volume.vtree).unwrap().layers.view(volume.head).sees(layer, ByteOffset(0))
}

/// `v` with a snapshot `a`, backed up; then `a` goes, `b` is taken, and there is a clone of it.
fn story() -> (World, Vec<StoredRow>) {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(create_volume("plain", GIB));
    world.ok(create_sdc("c"));
    world.ok(map("v", "c"));
    take(&mut world, &[("v", "a")]);
    let backup = world.state.dump();
    take(&mut world, &[("v", "b")]);
    world.ok(delete(proto::Object::Volume, "v@a"));
    world.ok(clone("v@b", "copy"));
    (world, backup)
}

#[test]
fn snapshots_of_after_the_backup_are_there_and_deleted_ones_are_not() {
    let (before, backup) = story();
    let mut world = restored(&backup);
    assert!(world.state.volume_by_name("v@a").is_some() && world.state.volume_by_name("v@b").is_none());
    // One of them was away, and knows what the backup does. The newer one counts, whoever comes first.
    let older = known(&State::load(backup.iter().cloned()).unwrap());
    returned(&mut world, &before, [known(&before.state), older]);
    world.ok(end());
    let names: Vec<&str> = world.state.all_volumes().map(|volume| volume.name.as_str()).collect();
    assert_eq!(names, ["v", "plain", "v@b", "copy"]);
    for name in ["v", "v@b", "copy"] {
        assert!(shows(&world, name, head(&before, name)), "{name}: what was written since the backup is there");
    }
    assert_eq!(world.state.mappings_of(1.into()).count(), 1, "mappings are the backup's");
    let epoch = world.state.volume_by_name("copy").unwrap().epoch;
    assert!(epoch.get() > State::RESTORE_SKIP, "no token of before is good");
    assert!(head(&world, "v").get() >= 1_000 * pflex_proto::tree::RUN, "above all that a lost server may write");
    take(&mut world, &[("v", "c")]);
    assert!((0..=head(&before, "v").get()).all(|layer| shows(&world, "v", LayerId(layer))));
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_backup_that_is_newer_than_all_reports_stands() {
    let (mut before, older) = story();
    before.ok(delete(proto::Object::Volume, "v@b"));
    let backup = before.state.dump();
    let mut world = restored(&backup);
    let older = State::load(older.into_iter()).unwrap();
    returned(&mut world, &before, [known(&older), vec![]]);
    world.ok(end());
    let names: Vec<&str> = world.state.all_volumes().map(|volume| volume.name.as_str()).collect();
    assert_eq!(names, ["v", "plain", "copy"]);
}

#[test]
fn names_that_were_given_again_are_told_apart_and_open_cuts_are_over() {
    let (mut before, backup) = story();
    before.ok(delete(proto::Object::Volume, "plain"));
    before.ok(rename(proto::Object::Volume, "copy", "plain"));
    before.ok(begin(&[("v", "open")]));
    let mut world = restored(&backup);
    returned(&mut world, &before, [known(&before.state), known(&before.state)]);
    world.ok(end());
    let copy = before.state.volume_by_name("plain").unwrap().id;
    assert_eq!(world.state.volume(copy).unwrap().name, format!("restored-{copy}"));
    assert!(world.state.all_cuts().len() == 0 && world.state.all_volumes().all(|volume| volume.cut.is_none()));
    assert!(shows(&world, "v", head(&before, "v")), "some may have written it");
}

#[test]
fn trees_that_cannot_be_are_refused() {
    let (before, backup) = story();
    let mut world = restored(&backup);
    let good = pb::KnownTree::decode(known(&before.state)[0].as_slice()).unwrap();
    type Plant = fn(&mut pb::KnownTree);
    let plants: [(Plant, &str); 7] = [
        (|known| known.tree = None, "missing"),
        (|known| known.tree.as_mut().unwrap().live.clear(), "gone.into"),
        (|known| known.volumes.clear(), "0 volumes"),
        (|known| known.volumes[0].head_layer_id = Some(77), "cannot be"),
        (|known| known.volumes[0].name = "a/b".into(), "cannot be"),
        (|known| known.volumes[0].vtree_id = 9, "cannot be"),
        (|known| known.volumes[0].id = u64::MAX, "never made"),
    ];
    for (plant, words) in plants {
        let mut known = good.clone();
        plant(&mut known);
        let Body::ReportGroups(said) = report(&world, &before.state, 1, 101, 2) else { unreachable!() };
        let outcome = world.say(Body::ReportGroups(proto::ReportGroups { trees: vec![known.encode_to_vec()], ..said }));
        let error = outcome.error().unwrap_or_else(|| panic!("{words}: accepted"));
        assert!(error.code() == ErrorCode::Invalid && error.what.contains(words), "{words}: {error}");
    }
}

#[test]
fn a_server_that_missed_a_deletion_does_not_bring_the_tree_back() {
    let (mut before, backup) = story();
    let missed = known(&before.state);
    for name in ["copy", "v@b"] {
        before.ok(delete(proto::Object::Volume, name));
    }
    let tree = pflex_proto::tree::Tree::new().to_message(1.into(), 1.into(), before.state.revision());
    let deleted = pb::KnownTree { tree: Some(tree), volumes: Vec::new() };
    let mut world = restored(&backup);
    returned(&mut world, &before, [vec![deleted.encode_to_vec()], missed]);
    world.ok(end());
    let names: Vec<&str> = world.state.all_volumes().map(|volume| volume.name.as_str()).collect();
    assert_eq!((names, world.state.all_trees().len()), (vec!["plain"], 0));
}

#[test]
fn a_volume_that_moved_after_the_backup_is_in_its_new_tree_with_its_mappings() {
    let (mut before, older) = story();
    before.ok(super::relocation::begin_move("v", ""));
    let while_moving = before.state.dump();
    super::relocation::finish(&mut before);
    for backup in [older, while_moving] {
        let mut world = restored(&backup);
        returned(&mut world, &before, [known(&before.state), Vec::new()]);
        world.ok(end());
        for name in ["v", "v@b", "copy"] {
            let tree = |world: &World| world.state.volume_by_name(name).unwrap().vtree;
            assert!(tree(&world) == tree(&before) && shows(&world, name, head(&before, name)), "{name}");
        }
        assert_eq!((world.state.mappings_of(1.into()).count(), world.state.all_moves().count()), (1, 0));
    }
}
