//! Attributes, and their migration from the labels of release 0.4.0.

use pflex_proto::pb::{
    Attributes,
    EntityKind::{self, Schedule, Volume},
    RunHistory, RunLevel,
};

use crate::{
    command::{Body, ErrorCode, compat, proto},
    state::{
        limits::MAX_LABELS,
        model::Properties,
        tests::testing::world::{GIB, World, create_volume},
    },
};

/// A volume and a schedule, both named `x`.
fn world() -> World {
    let mut world = World::with_sds(2);
    world.ok(create_volume("x", GIB));
    world.ok(Body::SetPolicy(proto::SetPolicy {
        name: "x".into(),
        every_minutes: 1,
        keep: vec![2],
        ..Default::default()
    }));
    world
}

fn row(world: &World, kind: EntityKind) -> Properties {
    world.reloaded().properties_of(world.state.entity(kind, "x").unwrap()).unwrap().clone()
}

fn label(kind: EntityKind, pairs: &str) -> Body {
    let labels = pairs.split(',').filter_map(|it| it.split_once('=')).map(|(key, value)| (key.into(), value.into()));
    Body::SetLabels(proto::SetLabels { kind: kind.into(), name: "x".into(), labels: labels.collect() })
}

fn set(kind: EntityKind, attributes: &Attributes) -> Body {
    Body::SetAttributes(proto::SetAttributes {
        kind: kind.into(),
        name: "x".into(),
        attributes: Some(attributes.clone()),
    })
}

/// Labels as `b1f8cd7` writes them, and their meaning.
fn samples() -> [(EntityKind, &'static str, Attributes); 2] {
    let levels =
        vec![RunLevel { run: 9, volume_id: Some(7), level: 2 }, RunLevel { run: 9, volume_id: None, level: 1 }];
    let run_history = Some(RunHistory { origin_ms: Some(5), since_ms: 0, due_ms: 60, number: 9, done: 8, levels });
    let volume = Attributes {
        csi_source: Some("snapshot:4".into()),
        csi_iops_limit: Some(500),
        temporary_mappings: [(3, 1)].into(),
        ..Default::default()
    };
    [
        (Volume, "csi.source=snapshot:4,csi.iops-limit=500,temporary-mapping.sdc-3=generation-1", volume),
        (
            Schedule,
            "pflex.origin=5,pflex.due=60:9,pflex.done=8,pflex.levels.0=9:2:7 9:1,powerflex.writable=true",
            Attributes { run_history, writable_snapshots: Some(true), ..Default::default() },
        ),
    ]
}

#[test]
fn old_labels_become_attributes_and_leave_all_labels_to_the_user() {
    let own: String = (0..MAX_LABELS).map(|n| format!("k{n}=v,")).collect();
    for (kind, old, attributes) in samples() {
        let mut world = world();
        assert_eq!(compat::in_old_format(&world.state, set(kind, &attributes)), label(kind, old));
        world.ok(label(kind, old));
        assert_eq!(*row(&world, kind).attributes(), attributes);
        assert_eq!(world.refused(label(kind, &own)), ErrorCode::Limit, "as an older MDM decides");
        assert!(compat::wants_new_format(&world.state, &label(kind, &own)));
        world.ok(Body::AdoptFormat(proto::AdoptFormat {}));
        for body in [label(kind, &own), label(kind, old), set(kind, &attributes)] {
            world.ok(body);
            let row = row(&world, kind);
            assert_eq!((row.labels.len(), &row.attributes), (MAX_LABELS, &attributes));
        }
    }
}

#[test]
fn an_attribute_suits_its_object_and_is_removed_by_its_zero_value() {
    let mut world = world();
    let [(.., attributes), _] = samples();
    assert_eq!(world.refused(set(Schedule, &attributes)), ErrorCode::Invalid);
    world.ok(set(Volume, &attributes));
    world.ok(set(Volume, &Attributes { csi_iops_limit: Some(0), ..Default::default() }));
    world.ok(label(Volume, "csi.source=,temporary-mapping.sdc-3="));
    assert_eq!(world.state.properties_of_kind(Volume).count(), 0);
}
