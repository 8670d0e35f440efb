//! Tests of background flattens, and of clones that add no layer.

use pflex_proto::ids::LayerId;

use super::moves::{advance, end_barrier, moving};
use crate::{
    command::{
        Body, ErrorCode,
        proto::{self, MoveStep},
    },
    state::tests::{
        snapshot::{
            barrier::{begin, end, take_snapshots},
            lifecycle::{clone, delete_volume, refused, sees, thaw, volume},
            rewind::{restore, shrink},
        },
        testing::world::{GIB, World, create_volume},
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
    let layers = &world.state.tree(volume(&world, "a").vtree).unwrap().layers;
    assert_eq!(layers.live.len(), 4, "the clones share one copy of the image");
}

#[test]
fn a_change_that_a_flatten_cannot_follow_cancels_it() {
    for change in [restore("a@old", false), shrink("b", 4096), thaw("a@old")] {
        let mut world = flattening();
        world.ok(change.clone());
        assert!(moving(&world).is_none(), "{change:?}");
    }
}

#[test]
fn a_clone_skips_a_layer_only_if_all_of_it_is_unwritten_and_it_hides_nothing() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    let clone_depth = |world: &mut World, name, unwritten: LayerId| {
        let Body::BeginCut(cut) = begin(&[("v", name)]) else { unreachable!() };
        world.ok(Body::BeginCut(proto::BeginCut { purpose: proto::CutPurpose::Clones.into(), ..cut }));
        let Body::EndCut(cut) = end(world.state.all_barriers().next().unwrap().id.0, 1) else { unreachable!() };
        world.ok(Body::EndCut(proto::EndCut { unwritten_from_layer: unwritten.0, ..cut }));
        let made = volume(world, name);
        world.state.tree(made.vtree).unwrap().layers.depth(made.head)
    };
    assert_eq!(["a", "b", "c"].map(|name| clone_depth(&mut world, name, LayerId(1))), [2, 2, 2]);
    let head = volume(&world, "v").head;
    assert_eq!(clone_depth(&mut world, "d", head), 3, "a layer that was merged into the head was written");
    assert_eq!(clone_depth(&mut world, "e", LayerId(0)), 4, "a server does not know");
    world.ok(shrink("v", 4096));
    end_barrier(&mut world);
    assert_eq!(clone_depth(&mut world, "f", head), 5, "the layer hides the data beyond the new size");
}
