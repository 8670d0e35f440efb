//! Tests of holders that return during their rebuild.

use super::{
    complete, fill_all, id, join, listed,
    moves::{HOUR_MS, replace_lost},
    one_pg, resume, stop,
};
use crate::{
    command::{Body, proto},
    planner::rebuild::returned_holders,
    state::tests::{
        rebuild::replica_moves::drain_device,
        testing::{
            leader_actions::all_accepted,
            world::{World, opened, register_sds},
        },
    },
};

/// Returns a pool whose holders at `positions` are down and have been replaced, and its devices as they were listed.
fn rebuilding(scheme: (u32, u32), servers: u8, positions: &[usize]) -> (World, Vec<u8>) {
    let (mut world, devices) = one_pg(scheme, servers);
    world.ok(Body::TrackLosses(proto::TrackLosses {}));
    for position in positions {
        stop(&mut world, &[devices[*position]]);
        world.activate_all();
        world.now += HOUR_MS;
        assert_eq!(replace_lost(&mut world), 1);
    }
    (world, devices)
}

fn list_returned(world: &mut World) -> usize {
    let commands = returned_holders(&world.state);
    all_accepted(world, commands)
}

fn survives(world: &World) -> Option<usize> {
    world.state.erasure().failures_survived(world.pg(0))
}

#[test]
fn a_returned_holder_serves_beside_its_successor_and_counts_once_it_is_audited() {
    for position in 0..3 {
        let (mut world, devices) = rebuilding((2, 1), 4, &[position]);
        assert_eq!(list_returned(&mut world), 0, "it is still down");
        assert!(world.reloaded() == world.state);
        resume(&mut world, &[devices[position]]);
        assert_eq!([(); 2].map(|()| list_returned(&mut world)), [1, 0]);
        assert_eq!((listed(&world), world.pg(0).leaving), (devices.clone(), Some(id(devices[position]))));
        assert_eq!(survives(&world), Some(0));
        complete(&mut world, devices[position]).unwrap();
        if position < 2 {
            join(&mut world, devices[position]).unwrap();
        }
        assert_eq!(survives(&world), Some(1));
        fill_all(&mut world);
        assert!(!listed(&world).contains(&devices[position]), "the move has ended");
    }
}

#[test]
fn a_holder_that_returns_after_another_has_died_makes_the_stripes_readable() {
    let (mut world, devices) = rebuilding((4, 1), 6, &[3]);
    stop(&mut world, &[devices[4]]);
    assert!(world.state.erasure().lacks_shards(world.pg(0)));
    resume(&mut world, &[devices[3]]);
    assert_eq!(list_returned(&mut world), 1);
    complete(&mut world, devices[3]).unwrap();
    assert_eq!((world.state.erasure().lacks_shards(world.pg(0)), survives(&world)), (false, Some(0)));
}

#[test]
fn two_returned_holders_are_listed_in_turn() {
    let (mut world, devices) = rebuilding((4, 2), 8, &[3, 4]);
    resume(&mut world, &devices[3..5]);
    for device in &devices[3..5] {
        assert_eq!([(); 2].map(|()| list_returned(&mut world)), [1, 0]);
        complete(&mut world, *device).unwrap();
    }
    assert_eq!((&listed(&world)[..6], survives(&world)), (&devices[..6], Some(2)));
}

#[test]
fn a_holder_is_not_listed_again_once_it_is_rebuilt_or_emptied() {
    let (mut world, devices) = rebuilding((2, 1), 4, &[2]);
    complete(&mut world, devices[3]).unwrap();
    resume(&mut world, &[devices[2]]);
    assert_eq!((list_returned(&mut world), world.pg(0).former_holders().count()), (0, 0));

    let (mut world, devices) = rebuilding((2, 1), 4, &[2]);
    let Body::RegisterComponent(mut start) = register_sds(devices[2], 20, 2) else { unreachable!() };
    start.devices = vec![proto::OpenedDevice { empty: true, ..opened(devices[2], 2) }];
    world.ok(Body::RegisterComponent(start));
    assert_eq!((list_returned(&mut world), world.pg(0).former_holders().count()), (0, 0));
}

#[test]
fn a_drained_holder_is_listed_again_only_if_stripes_need_it() {
    let (mut world, devices) = rebuilding((4, 1), 6, &[3]);
    world.ok(drain_device(devices[3].into()));
    resume(&mut world, &[devices[3]]);
    assert_eq!(list_returned(&mut world), 0);
    stop(&mut world, &[devices[4]]);
    assert_eq!(list_returned(&mut world), 1);
}

#[test]
fn nothing_is_recorded_while_older_mdms_may_apply_the_log() {
    let (mut world, devices) = one_pg((2, 1), 4);
    stop(&mut world, &[devices[2]]);
    world.now += HOUR_MS;
    assert_eq!((replace_lost(&mut world), world.pg(0).former_holders().count()), (1, 0));
}
