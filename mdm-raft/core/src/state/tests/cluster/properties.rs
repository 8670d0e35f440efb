//! Changes by id, labels, access limits and mappings with conditions.

use pflex_proto::pb::EntityKind;

use crate::{
    command::{Body, Command, ErrorCode, FIRST_VERSION, PROPERTIES_VERSION, proto},
    state::tests::testing::world::{GIB, World, code, create_sdc, create_volume, delete, map, unmap},
};

/// A cluster with the volume `v` and the clients `a` and `b`.
fn world() -> World {
    let mut world = World::with_sds(2);
    for body in [create_volume("v", GIB), create_sdc("a"), create_sdc("b")] {
        world.ok(body);
    }
    world
}

fn label(name: &str, key: &str, value: &str) -> Body {
    let labels = [(key.to_owned(), value.to_owned())].into();
    Body::SetLabels(proto::SetLabels { kind: EntityKind::Volume.into(), name: name.into(), labels })
}

fn map_if(sdc: &str, change: impl FnOnce(&mut proto::MapVolumeIf)) -> Body {
    let mut map = proto::MapVolumeIf { volume: "v".into(), sdc: sdc.into(), ..Default::default() };
    change(&mut map);
    Body::MapVolumeIf(map)
}

#[test]
fn a_change_by_id_spares_the_volume_that_took_over_the_name() {
    let mut world = world();
    let kind = proto::Object::Volume;
    world.ok(Body::Rename(proto::Rename { kind: kind.into(), name: "id:1".into(), new_name: "old".into() }));
    world.ok(create_volume("v", GIB));
    world.ok(delete(kind, "id:1"));
    assert_eq!(world.state.event(world.last_revision).unwrap().object, "volume old");
    assert_eq!(world.refused(delete(kind, "id:1")), ErrorCode::NotFound);
    assert_eq!(world.refused(delete(proto::Object::Sdc, "id:4294967297")), ErrorCode::NotFound, "not sdc 1");
    assert_eq!(world.state.all_volumes().map(|volume| volume.name.as_str()).collect::<Vec<_>>(), ["v"]);
}

#[test]
fn an_id_in_the_log_of_an_older_build_stays_an_unknown_name() {
    let by_id = delete(proto::Object::Volume, "id:1");
    assert_eq!((by_id.since(), delete(proto::Object::Volume, "v").since()), (PROPERTIES_VERSION, FIRST_VERSION));
    let old = Command { version: FIRST_VERSION, ..Command::internal(0, by_id) };
    assert_eq!(code(&world().command(&old)), Some(ErrorCode::NotFound));
}

#[test]
fn labels_are_bounded_and_stored_and_go_with_their_object() {
    let mut world = world();
    for (key, value) in [("a b", "x"), ("", "x"), ("k", "\n"), ("k", &"x".repeat(256))] {
        assert_eq!(world.refused(label("v", key, value)), ErrorCode::Invalid, "{key}={value}");
    }
    assert_eq!(world.refused(label("nobody", "k", "x")), ErrorCode::NotFound);
    for number in 0..16 {
        world.ok(label("v", &format!("k{number}"), "x"));
    }
    assert_eq!(world.refused(label("v", "owner", "Zoë")), ErrorCode::Limit);
    world.ok(label("v", "k0", ""));
    world.ok(label("id:1", "owner", "Zoë"));
    assert_eq!(world.reloaded().properties_of_kind(EntityKind::Volume).next().unwrap().labels["owner"], "Zoë");
    assert_eq!(world.state.properties_of_kind(EntityKind::Pool).count(), 0);
    world.ok(delete(proto::Object::Volume, "v"));
    assert_eq!(world.reloaded().properties_of_kind(EntityKind::Unspecified).count(), 0);
}

#[test]
fn no_mapping_exceeds_the_access_limit() {
    let limit = |read_only| Body::SetAccessLimit(proto::SetAccessLimit { volume: "v".into(), read_only });
    let mut world = world();
    world.ok(map("v", "a"));
    assert_eq!(world.refused(limit(true)), ErrorCode::InUse);
    world.ok(map_if("a", |map| map.set_access(proto::Access::ReadOnly)));
    world.ok(limit(true));
    assert_eq!(world.refused(map("v", "a")), ErrorCode::Precondition);
    assert_eq!(world.refused(map_if("b", |_| ())), ErrorCode::Precondition);
    world.ok(limit(false));
    world.ok(map("v", "b"));
}

#[test]
fn the_conditions_of_a_mapping_are_checked_when_it_is_applied() {
    let mut world = world();
    assert_eq!(world.refused(map_if("a", |map| map.exists = Some(true))), ErrorCode::NotFound);
    world.ok(map_if("a", |map| map.iops_limit = Some(50)));
    assert_eq!(world.refused(map_if("a", |map| map.exists = Some(false))), ErrorCode::AlreadyExists);
    assert_eq!(world.refused(map_if("b", |map| map.exclusive = true)), ErrorCode::InUse);
    world.ok(map_if("a", |map| map.exclusive = true));
    assert_eq!(world.state.all_mappings().next().unwrap().iops_limit, 50, "a limit that is not given stays");
    world.ok(unmap("v", "a"));
    world.ok(map_if("b", |map| map.exclusive = true));
}
