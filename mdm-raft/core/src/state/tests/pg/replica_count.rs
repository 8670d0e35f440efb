//! Tests of changing a pool's replica count.

use crate::{
    command::{Body, ErrorCode, proto},
    state::tests::{
        snapshot::lifecycle::refused,
        testing::world::{GIB, World, create_volume, lost},
    },
};

pub(crate) fn set_copies(copies: u32) -> Body {
    Body::SetCopies(proto::SetCopies { pool: "p".into(), copies })
}

#[test]
fn a_new_replica_starts_out_of_sync_and_is_removed_first() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let serving = |world: &World| -> Vec<_> {
        world.state.all_pgs().map(|pg| (pg.config.primary, pg.config.in_sync.clone())).collect()
    };
    let before = serving(&world);
    assert_eq!(before.len(), 8);
    for copies in [3, 2] {
        world.ok(set_copies(copies));
        assert!(world.state.all_pgs().all(|pg| pg.replicas.len() == copies as usize));
        assert_eq!(serving(&world), before);
    }
    world.ok(set_copies(1));
    assert!(world.state.all_pgs().zip(before).all(|(pg, (primary, _))| pg.replicas == [primary.unwrap()]));
}

#[test]
fn the_replica_count_needs_enough_servers_and_activated_pgs() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    refused(&mut world, set_copies(0), ErrorCode::Invalid, "not 0");
    refused(&mut world, set_copies(3), ErrorCode::Precondition, "it has them on 2");
    world.apply(lost(2, 2));
    refused(&mut world, set_copies(1), ErrorCode::Precondition, "not serving IO");
    world.activate_all();
    world.ok(set_copies(1));
    assert_eq!(world.state.all_pgs().len(), 8);
    assert!(world.state.all_pgs().all(|pg| pg.is_fully_redundant()));
}
