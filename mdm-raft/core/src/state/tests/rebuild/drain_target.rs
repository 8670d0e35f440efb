//! Tests of draining or removing a device during another drain: a drain in progress keeps its target devices, even if
//! they hold no replicas yet.

use pflex_proto::ids::DeviceId;

use super::replica_moves::{cancel, drain, drain_device};
use crate::{
    command::Body,
    planner::primary_balance::BalancerState,
    state::{
        model::Setting,
        tests::{
            testing::{
                leader_actions::{rejection_text, replicas_on, set, settle, with_extra_sds},
                world::{World, create_pool, create_sds, register_sds},
            },
            topology::{assign, maintenance::exit, protected_maintenance::protect, remove},
        },
    },
};

/// Returns a pool with two replicas on s1 and s2. The empty s3 is the only possible target for a drain of either.
fn one_target_left() -> World {
    let mut world = with_extra_sds(2);
    world.ok(set(Setting::RebalanceAuto, 0));
    world.ok(create_pool("q", 2, 8));
    assert!(replicas_on(&world, 3) == 0 && replicas_on(&world, 2) > 0);
    world
}

/// Returns every command that takes the device of s3 out of the pool.
fn takes_s3() -> [Body; 5] {
    [drain("s3"), drain_device(3), protect("s3"), assign(3, "q"), remove(3)]
}

#[test]
fn an_empty_server_that_a_drain_needs_cannot_be_removed() {
    for first in [drain("s2"), protect("s2")] {
        let mut world = one_target_left();
        world.ok(first);
        for body in takes_s3() {
            let why = rejection_text(&mut world, body);
            assert!(
                why.contains("or on devices that are already draining") && why.contains("1 would be left"),
                "{why}"
            );
        }
        assert!(!world.state.rebuild().is_draining(DeviceId(3)) && world.reloaded() == world.state);
        settle(&mut world, &mut BalancerState::default());
        assert_eq!(replicas_on(&world, 2), 0, "the drain completes");
    }
}

#[test]
fn the_server_can_be_removed_once_no_drain_needs_it() {
    for body in takes_s3() {
        let mut world = one_target_left();
        world.ok(drain("s2"));
        world.ok(cancel("s2"));
        world.ok(body.clone());

        let mut world = one_target_left();
        world.ok(protect("s2"));
        world.ok(exit("s2"));
        world.ok(body.clone());

        let mut world = one_target_left();
        world.ok(drain("s2"));
        world.ok(create_sds("s4"));
        world.ok(register_sds(4, 4, 1));
        world.ok(body);
        settle(&mut world, &mut BalancerState::default());
        assert_eq!((replicas_on(&world, 2), replicas_on(&world, 3)), (0, 0));
    }
}
