//! Tests of background flattens, and of clones that add no layer.

use std::sync::Arc;

use pflex_proto::{
    ids::{ByteCount, DeviceId, LayerId, LogTime},
    pb::{DeviceCensus, ErrorCause, TreeCensus},
};

use super::moves::{advance, end_barrier, finish, moving};
use crate::{
    command::{
        Body, ErrorCode,
        proto::{self, MoveStep},
    },
    planner::flatten::{FlattenPlanner, RECHECKED_TREES, waits_in_vain},
    state::{
        DeviceReports, DeviceSpace,
        tests::{
            snapshot::{
                barrier::{begin, end, take_snapshots},
                lifecycle::{clone, delete_volume, refused, sees, thaw, volume},
                rewind::{restore, shrink},
            },
            testing::world::{GIB, World, create_volume},
        },
    },
};

pub(crate) fn begin_flatten(world: &World, names: &[&str]) -> Body {
    let ids = names.iter().filter_map(|name| world.state.volume_by_name(name)).map(|volume| volume.id.get());
    Body::BeginMove(proto::BeginMove { background_volume_ids: ids.collect(), ..Default::default() })
}

/// The clones `a`, `b` and `c` of `v@image` are in the first round of a flatten. `a` has a snapshot.
fn flattening() -> World {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    take_snapshots(&mut world, &[("v", "image")]);
    for name in ["a", "b", "c"] {
        world.ok(clone("v@image", name));
    }
    take_snapshots(&mut world, &[("a", "old")]);
    world.ok(begin_flatten(&world, &["a", "b", "c"]));
    refused(&mut world, begin(&[("a", "new")]), ErrorCode::Precondition, "being flattened");
    end_barrier(&mut world);
    world
}

#[test]
fn a_snapshot_that_is_taken_during_a_flatten_is_copied_in_the_next_round() {
    let mut world = flattening();
    world.ok(begin(&[("b", "new"), ("v", "other")]));
    assert_eq!(world.refused(advance(&world, MoveStep::LastRound)), ErrorCode::Stale);
    end_barrier(&mut world);
    world.ok(delete_volume("c"));
    world.ok(delete_volume("a@old"));
    world.ok(advance(&world, MoveStep::LastRound));
    end_barrier(&mut world);
    let copying = &moving(&world).unwrap().copying;
    assert!(copying.len() == 3 && copying.contains(&volume(&world, "b@new").head), "{copying:?}");
    refused(&mut world, delete_volume("b@new"), ErrorCode::Precondition, "being flattened");
    world.ok(advance(&world, MoveStep::Switch));

    let is_with_a = |name| volume(&world, name).vtree == volume(&world, "a").vtree;
    assert_eq!(["b", "b@new", "v", "v@other"].map(is_with_a), [true, true, false, false]);
    assert!(sees(&world, "b", "b@new"));
    let layers = &world.state.snapshots().tree(volume(&world, "a").vtree).unwrap().layers;
    assert_eq!(layers.live.len(), 4, "the clones share one copy of the image");
}

#[test]
fn a_clone_whose_change_a_flatten_cannot_follow_stays_behind_with_its_snapshots() {
    for change in [restore("a@old", false), shrink("a", 4096), thaw("a@old")] {
        let mut world = flattening();
        let before = moving(&world).unwrap().clone();
        world.ok(change.clone());
        if world.state.snapshots().all_barriers().next().is_some() {
            end_barrier(&mut world);
        }
        let now = moving(&world).unwrap();
        assert_eq!(now.volumes, ["b", "c"].map(|name| volume(&world, name).id), "{change:?}");
        assert_eq!((now.round, &now.closed, &now.copying), (before.round, &before.closed, &before.copying));
        world.ok(advance(&world, MoveStep::LastRound));
        end_barrier(&mut world);
        world.ok(advance(&world, MoveStep::Switch));
        let has_stayed = |name| volume(&world, name).vtree == volume(&world, "v").vtree;
        assert_eq!(["a", "a@old", "b", "c"].map(has_stayed), [true, true, false, false]);
        assert!(sees(&world, "a", "v@image"));
    }
}

#[test]
fn a_flatten_ends_when_its_last_clone_stays_behind() {
    let mut world = flattening();
    for name in ["a", "b", "c"] {
        assert!(moving(&world).is_some());
        world.ok(shrink(name, 4096));
        end_barrier(&mut world);
    }
    assert!(moving(&world).is_none());
}

fn snapshot_times(world: &mut World, name: &str, numbers: std::ops::Range<usize>) {
    numbers.for_each(|n| take_snapshots(world, &[(name, &format!("s{n}"))]));
}

/// An image `v` with 15 snapshots, in a cluster that may flatten.
fn image() -> World {
    let mut world = World::with_sds(2);
    world.ok(Body::AdoptFormat(proto::AdoptFormat {}));
    world.ok(create_volume("v", GIB));
    snapshot_times(&mut world, "v", 0..15);
    world
}

/// The clone `c` inherits 15 layers, and is at the limit with 111 snapshots.
fn clone_at_the_limit() -> World {
    let mut world = image();
    world.ok(clone("v@s14", "c"));
    snapshot_times(&mut world, "c", 0..111);
    world
}

/// Two devices of 100 GiB with `free` GiB left. `v` has written `written` GiB, if that is counted.
fn reports(free: u64, written: Option<u64>) -> DeviceReports {
    let [free, usable, used] = [free, 100, 100 - free].map(|gib| ByteCount(gib * GIB));
    let census = |blocks| DeviceCensus {
        pgs: 8,
        pool_pg_count: 8,
        volumes: [(1, blocks)].into(),
        trees: [(1, TreeCensus { blocks, ..Default::default() })].into(),
        ..Default::default()
    };
    DeviceReports {
        spaces: [1, 2].map(|id| (DeviceId(id), DeviceSpace { free, usable, used })).into(),
        counts: written.map(|gib| (DeviceId(1), Arc::new(census(gib * GIB / 4096)))).into_iter().collect(),
        ..DeviceReports::default()
    }
}

fn plan(world: &World, reports: &DeviceReports) -> Option<Body> {
    let mut planner = FlattenPlanner::default();
    planner.has_candidates(&world.state).then(|| planner.poll(&world.state, reports, LogTime(world.now)))?
}

fn cause_of_refusal(world: &mut World, name: &str) -> ErrorCause {
    world.apply(begin(&[(name, "more")])).error().unwrap().cause()
}

#[track_caller]
fn assert_finding(world: &World, words: &str) {
    let findings = world.findings();
    assert!(findings.iter().any(|it| it.contains(words)), "{findings:?}");
}

#[test]
fn a_clone_at_the_limit_is_reported_and_flattened_however_little_it_inherits() {
    let mut world = clone_at_the_limit();
    assert_finding(&world, "127 of 127 stacked layers, which blocks");
    assert_eq!(cause_of_refusal(&mut world, "c"), ErrorCause::Flattening, "it waits before the flatten starts");
    world.ok(plan(&world, &reports(90, Some(1))).unwrap());
    finish(&mut world);
    snapshot_times(&mut world, "c", 111..126);
    assert!(!world.findings().iter().any(|it| it.contains("stacked layers")), "all its layers are its own");
    assert_eq!(plan(&world, &reports(90, Some(1))), None);
}

#[test]
fn a_writable_snapshot_at_the_limit_is_reported_and_waits_for_no_flatten() {
    let mut world = image();
    world.ok(thaw("v@s14"));
    snapshot_times(&mut world, "v@s14", 0..111);
    assert_finding(&world, "127 of 127 stacked layers, which blocks");
    assert_eq!(cause_of_refusal(&mut world, "v@s14"), ErrorCause::ChainTooLong);
}

#[test]
fn a_flatten_needs_room_and_uncounted_usage_is_no_lack_of_it() {
    let mut world = clone_at_the_limit();
    assert_finding(&world, "not counted yet");
    for (reports, refusal) in [
        (reports(90, None), None),
        (reports(50, Some(40)), Some(ErrorCause::ChainTooLong)),
        (reports(2, Some(1)), Some(ErrorCause::ChainTooLong)),
    ] {
        assert_eq!(plan(&world, &reports), None);
        assert_eq!(waits_in_vain(&world.state, &["c".to_owned()], &reports), refusal);
    }

    world.ok(plan(&world, &reports(90, Some(1))).unwrap());
    assert_eq!(plan(&world, &reports(50, Some(40))), None);
    world.ok(plan(&world, &reports(2, Some(1))).expect("a nearly full pool cancels the flatten"));
    assert!(moving(&world).is_none());
}

#[test]
fn an_idle_pass_examines_only_a_few_trees_and_all_in_turn() {
    let mut world = World::with_sds(2);
    world.ok(Body::AdoptFormat(proto::AdoptFormat {}));
    let names: Vec<_> = (0..=RECHECKED_TREES).map(|n| format!("v{n}")).collect();
    for name in &names {
        world.ok(create_volume(name, GIB));
    }
    for snapshot in (0..111).map(|n| format!("s{n}")) {
        take_snapshots(&mut world, &names.iter().map(|it| (it.as_str(), snapshot.as_str())).collect::<Vec<_>>());
    }
    let mut planner = FlattenPlanner::default();
    assert!(!planner.has_candidates(&world.state));
    assert_eq!(planner.trees_to_examine(&world.state).len(), RECHECKED_TREES);
    assert_eq!(planner.trees_to_examine(&world.state).len(), names.len());
}

#[test]
fn a_tree_that_the_end_of_a_barrier_crowds_is_noticed_in_the_next_pass() {
    let mut world = image();
    // Even unwritten clones count towards the pool's over-commit limit.
    world.ok(shrink("v", 4096));
    end_barrier(&mut world);
    take_snapshots(&mut world, &[("v", "small")]);
    let names: Vec<_> = (0..188).map(|n| format!("c{n}")).collect();
    for name in &names {
        world.ok(clone("v@small", name));
    }
    world.ok(begin(&names.iter().map(|it| (it.as_str(), "s")).collect::<Vec<_>>()));
    let mut planner = FlattenPlanner::default();
    assert!(!planner.has_candidates(&world.state));
    let barrier = world.state.snapshots().all_barriers().next().unwrap().id.0;
    world.ok(end(barrier, 1));
    assert!(planner.has_candidates(&world.state));
}

#[test]
fn a_clone_skips_a_layer_only_if_all_of_it_is_unwritten_and_it_hides_nothing() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    let clone_depth = |world: &mut World, name, unwritten: LayerId| {
        let Body::BeginCut(cut) = begin(&[("v", name)]) else { unreachable!() };
        world.ok(Body::BeginCut(proto::BeginCut { purpose: proto::CutPurpose::Clones.into(), ..cut }));
        let Body::EndCut(cut) = end(world.state.snapshots().all_barriers().next().unwrap().id.0, 1) else {
            unreachable!()
        };
        world.ok(Body::EndCut(proto::EndCut { unwritten_from_layer: unwritten.0, ..cut }));
        let made = volume(world, name);
        world.state.snapshots().tree(made.vtree).unwrap().layers.depth(made.head)
    };
    assert_eq!(["a", "b", "c"].map(|name| clone_depth(&mut world, name, LayerId(1))), [2, 2, 2]);
    let head = volume(&world, "v").head;
    assert_eq!(clone_depth(&mut world, "d", head), 3, "a layer that was merged into the head was written");
    assert_eq!(clone_depth(&mut world, "e", LayerId(0)), 4, "a server does not know");
    world.ok(shrink("v", 4096));
    end_barrier(&mut world);
    assert_eq!(clone_depth(&mut world, "f", head), 5, "the layer hides the data beyond the new size");
}
