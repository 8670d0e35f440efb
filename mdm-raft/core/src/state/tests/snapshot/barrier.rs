//! Tests of snapshot barriers: volumes switch to new layers at a single point in time, or nothing is created (layer
//! rules L3, L4).

use pflex_proto::ids::{DeviceId, LayerId, LogTime};

use crate::{
    command::{Answer, Body, ErrorCode, proto},
    state::{
        MapChange, State,
        model::{Barrier, BarrierId, OpenBarrier, Severity},
        tests::{
            testing::world::{
                GIB, World, create_sds, create_volume, delete, lost, opened, register_sds, returned, split_pgs,
            },
            topology::assign,
        },
    },
};

pub(crate) fn begin(targets: &[(&str, &str)]) -> Body {
    let target = |(volume, name): &(&str, &str)| proto::CutTarget { volume: (*volume).into(), name: (*name).into() };
    let purpose = proto::CutPurpose::Snapshots.into();
    Body::BeginCut(proto::BeginCut { purpose, targets: targets.iter().map(target).collect(), options: None })
}

pub(crate) fn retry(barrier_id: u64, attempt: u32) -> Body {
    Body::RetryCut(proto::RetryCut { cut_id: barrier_id, attempt })
}

pub(crate) fn end(barrier_id: u64, attempt: u32) -> Body {
    Body::EndCut(proto::EndCut { cut_id: barrier_id, attempt, unwritten_from_layer: 0 })
}

pub(crate) fn abandon(barrier_id: u64) -> Body {
    Body::AbandonCut(proto::AbandonCut {
        cut_id: barrier_id,
        why: "a group is not served".into(),
        ..Default::default()
    })
}

fn started(world: &mut World, targets: &[(&str, &str)]) -> u64 {
    let Answer::Created(created) = world.ok(begin(targets)) else { panic!("no barrier was opened") };
    created.id
}

/// Takes snapshots of the given (volume, name) pairs in one attempt.
pub(crate) fn take_snapshots(world: &mut World, targets: &[(&str, &str)]) {
    let barrier = started(world, targets);
    world.ok(end(barrier, 1));
}

fn barrier(world: &World, id: u64) -> &Barrier {
    world.state.snapshots().barrier(BarrierId(id)).expect("the barrier is open")
}

fn head(world: &World, name: &str) -> LayerId {
    world.state.volume_by_name(name).unwrap().head
}

#[test]
fn a_barrier_is_atomic() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(create_volume("w", GIB));
    let first = started(&mut world, &[("v", "a"), ("w", "a")]);
    assert!(world.state.volume_by_name("v@a").is_none(), "no snapshot exists before the commit");
    assert_eq!((head(&world, "v"), head(&world, "w")), (LayerId(1), LayerId(1)));
    assert_eq!(world.refused(end(first, 2)), ErrorCode::Stale);
    assert_eq!(world.refused(retry(first, 2)), ErrorCode::Stale);
    world.ok(abandon(first));
    assert_eq!(world.refused(end(first, 1)), ErrorCode::NotFound);
    assert_eq!(world.state.all_volumes().len(), 2);
    let tree = &world.state.snapshots().tree(1.into()).unwrap().layers;
    assert_eq!(tree.live.len(), 1, "an abandoned barrier's layer is merged: {tree:?}");

    let second = started(&mut world, &[("v", "a"), ("w", "a")]);
    assert!(second > first, "barrier ids are never reused");
    world.ok(end(second, 1));
    let taken = ["v@a", "w@a"].map(|name| world.state.volume_by_name(name).unwrap().created_by_barrier);
    assert_eq!(taken, [Some(BarrierId(second)); 2], "both snapshots name their barrier");
    assert_eq!(world.refused(end(second, 1)), ErrorCode::NotFound, "a repeated commit creates nothing");
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_volume_in_a_barrier_rejects_other_changes() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    take_snapshots(&mut world, &[("v", "old")]);
    let open = started(&mut world, &[("v", "a")]);
    let rename = |name: &str, new: &str| crate::state::tests::topology::rename(proto::Object::Volume, name, new);
    for body in [
        begin(&[("v", "b")]),
        delete(proto::Object::Volume, "v"),
        rename("v", "w"),
        Body::ResizeVolume(proto::ResizeVolume { name: "v".into(), size_bytes: 2 * GIB }),
    ] {
        let outcome = world.apply(body);
        let error = outcome.error().expect("refused");
        assert!(
            error.code() == ErrorCode::Precondition && error.what.contains("try again when that has finished"),
            "{error}"
        );
    }
    assert_eq!(world.refused(rename("v@old", "v@a")), ErrorCode::AlreadyExists, "the barrier reserves the name");
    world.ok(delete(proto::Object::Volume, "v@old"));
    assert_eq!(
        world.state.snapshots().tree(1.into()).unwrap().layers.live.len(),
        2,
        "the barrier pins the layer it closes"
    );
    world.ok(end(open, 1));
    world.ok(delete(proto::Object::Volume, "v"));
}

/// A new primary has not paused writes, so the snapshot would be inconsistent (layer rule L4).
#[test]
fn a_primary_change_voids_the_attempt_and_a_joiner_does_not() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let id = started(&mut world, &[("v", "a")]);
    let since = barrier(&world, id).since;
    // SDS 3 was the primary of some placement groups, which now fail over.
    world.ok(lost(3, 3));
    let why = barrier(&world, id).void.clone().expect("void");
    assert!(why.contains("the primary of placement group"), "{why}");
    assert_eq!(world.refused(end(id, 1)), ErrorCode::Precondition);
    world.ok(retry(id, 1));
    let again = barrier(&world, id);
    assert_eq!((again.attempt, again.void.as_ref(), again.volumes[0].from), (2, None, LayerId(1)));
    assert!(again.since > since && head(&world, "v") == LayerId(2));

    // SDS 3 returns and is resynced, which changes no primary.
    world.ok(returned(3, 3, 1));
    crate::state::tests::rebuild::jobs::complete_all_resyncs(&mut world);
    assert_eq!(barrier(&world, id).void, None, "a rebuild does not void the attempt");
    world.ok(end(id, 2));
    let snapshot = world.state.volume_by_name("v@a").unwrap();
    assert_eq!(snapshot.head, LayerId(1));
    let tree = &world.state.snapshots().tree(1.into()).unwrap().layers;
    assert!(
        tree.view(snapshot.head).sees(LayerId(0), pflex_proto::ids::ByteOffset(0)),
        "with all of the attempt before"
    );
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_primary_restart_a_pg_split_and_a_primary_transfer_void_the_attempt() {
    let plants: [fn(&mut World); 3] = [
        // A restarted primary keeps its role but has not paused writes for the snapshot barrier.
        |world| drop(world.ok(register_sds(1, 9, 2))),
        |world| drop(world.ok(split_pgs(16))),
        |world| {
            let pg = world.state.all_pgs().next().unwrap().clone();
            let to = pg.config.in_sync.iter().find(|member| Some(member.device) != pg.config.primary).unwrap();
            let index = pg.id.index.get();
            let expected_epoch = pg.config.epoch.get();
            let to_device_id = to.device.get();
            world.ok(crate::state::tests::pg::primary_transfer::transfer_primaries(vec![proto::LeadMove {
                index,
                expected_epoch,
                to_device_id,
            }]));
        },
    ];
    for (at, plant) in plants.into_iter().enumerate() {
        let mut world = World::with_sds(2);
        world.ok(create_volume("v", GIB));
        let id = started(&mut world, &[("v", "a")]);
        plant(&mut world);
        assert!(barrier(&world, id).void.is_some(), "{at}");
        assert!(!world.state.snapshots().has_running_barrier(1.into()), "primaries may move until the next attempt");
    }
}

#[test]
fn the_map_has_the_old_and_new_head_and_the_void_flag() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let published = |world: &World| {
        let events = &world.last.as_ref().unwrap().events;
        events.iter().find_map(|event| match &event.change {
            MapChange::Volume(volume, _, barrier) => Some((volume.head, *barrier)),
            _ => None,
        })
    };
    let trees = |world: &World| {
        let events = &world.last.as_ref().unwrap().events;
        events.iter().filter(|event| matches!(event.change, MapChange::Tree(_))).count()
    };
    let id = started(&mut world, &[("v", "a")]);
    let open = |attempt, from, void| {
        Some(OpenBarrier {
            id: BarrierId(id),
            attempt,
            from: LayerId(from),
            void,
            purpose: crate::state::model::BarrierPurpose::Snapshots,
        })
    };
    assert_eq!((published(&world), trees(&world)), (Some((LayerId(1), open(1, 0, false))), 1));
    world.ok(lost(3, 3));
    assert_eq!(published(&world), Some((LayerId(1), open(1, 0, true))), "in the same revision as the new primaries");
    world.ok(retry(id, 1));
    assert_eq!((published(&world), trees(&world)), (Some((LayerId(2), open(2, 1, false))), 1));
    world.ok(end(id, 2));
    assert_eq!(published(&world), Some((LayerId(2), None)));
}

#[test]
fn snapshots_need_layer_support_on_every_server() {
    let older = |n: u8, process: u8, incarnation: u64| {
        let Body::RegisterComponent(start) = register_sds(n, process, incarnation) else { unreachable!() };
        Body::RegisterComponent(proto::RegisterComponent { follows_layers: false, ..start })
    };
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(older(2, 7, 2));
    let outcome = world.apply(begin(&[("v", "a")]));
    let error = outcome.error().expect("refused");
    assert!(error.what.contains("on server s2; upgrade those servers first"), "{error}");
    world.ok(register_sds(2, 8, 3));
    take_snapshots(&mut world, &[("v", "a")]);
    assert_eq!(world.refused(older(2, 9, 4)), ErrorCode::Precondition, "it would overwrite the snapshot");
    // A new server whose build lacks support for snapshot layers is rejected too.
    world.ok(create_sds("s3"));
    let Body::RegisterComponent(mut start) = older(3, 3, 1) else { unreachable!() };
    start.devices = vec![opened(3, 1)];
    assert_eq!(world.refused(Body::RegisterComponent(start)), ErrorCode::Precondition);
    world.ok(delete(proto::Object::Volume, "v@a"));
    world.ok(delete(proto::Object::Volume, "v"));
    world.ok(older(3, 3, 1));
    assert!(world.state.device(DeviceId(3)).is_some());
    world.ok(create_volume("w", GIB));
    assert_eq!(world.refused(begin(&[("w", "a")])), ErrorCode::Precondition, "and from the beginning");
    drop(world.apply(assign(3, "p")));
}

#[test]
fn a_barriers_result_is_in_the_events() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(create_volume("w", GIB));
    let event = |world: &World| {
        world.state.event(world.last_revision).map(|event| (event.kind.clone(), event.severity, event.what.clone()))
    };
    let id = started(&mut world, &[("v", "a"), ("w", "a")]);
    world.ok(retry(id, 1));
    assert_eq!(event(&world), None, "a retry creates no event");
    world.ok(abandon(id));
    let (kind, severity, what) = event(&world).unwrap();
    assert_eq!((kind.as_str(), severity), ("snapshot.fail", Severity::Warning));
    assert!(what.contains("v@a was not created: a group is not served") && what.contains("w@a"), "{what}");
    take_snapshots(&mut world, &[("v", "a")]);
    assert_eq!(event(&world).unwrap().0, "snapshot.create");
}

/// Layer numbers and barrier ids allocated after the backup are never reused (safety rule S19).
#[test]
fn a_restore_drops_open_barriers_and_reuses_no_layer_number() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(create_volume("plain", GIB));
    take_snapshots(&mut world, &[("v", "a")]);
    let open = started(&mut world, &[("v", "b")]);
    let mut restored = crate::state::tests::recovery::restored(&world.state.dump());
    assert_eq!(restored.state.snapshots().all_barriers().len(), 0);
    assert!(restored.state.volume_by_name("v@a").is_some_and(|snapshot| snapshot.frozen));
    assert_eq!(restored.refused(begin(&[("v", "b")])), ErrorCode::Precondition, "the recovery is not over");
    for n in 1..=2 {
        restored.ok(crate::state::tests::recovery::report(&restored, &world.state, n, 100 + n, 2));
        restored.ok(register_sds(n, 100 + n, 2));
    }
    restored.ok(Body::EndRecovery(proto::EndRecovery { without: Vec::new() }));
    let again = started(&mut restored, &[("v", "b"), ("plain", "b")]);
    assert!(again > open + State::RESTORE_SKIP / 2);
    for name in ["v", "plain"] {
        let run = head(&restored, name).get() / pflex_proto::layer_tree::RUN_LENGTH;
        assert!(run >= 1_000, "{name} writes a layer of run {run}");
    }
    restored.ok(end(again, 1));
    assert!(restored.state.log_time() > LogTime(0) && restored.reloaded() == restored.state);
}
