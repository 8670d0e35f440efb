//! Tests of writeback pools: which replicas kept their unflushed writes, and how the volatility id reflects that
//! (safety rule S2, S14).

use pflex_proto::ids::{DeviceId, SdsId, VolatilityId};

use crate::{
    command::{Body, proto},
    state::{
        PgState,
        tests::{
            testing::world::{GIB, World, create_volume, lost, member, member_message, register_sds, returned},
            topology::device_reset::{refuse, start_without},
        },
    },
};

/// Returns a placement group (PG) of a writeback pool, with its primary on SDS 1 and its secondary on SDS 2.
fn two() -> (World, u32) {
    let mut world = World::with_policy(2, proto::WritePolicy::Writeback);
    world.ok(create_volume("v", GIB));
    let pg = world.pg_between(1, 2);
    (world, pg)
}

/// Returns a PG's in-sync set, primary and volatility id.
fn present(world: &World, pg: u32) -> (Vec<(u32, u64)>, Option<u32>, u64) {
    let config = &world.pg(pg).config;
    let in_sync = config.in_sync.iter().map(|member| (member.device.get(), member.incarnation.get())).collect();
    (in_sync, config.primary.map(DeviceId::get), config.volatility.get())
}

/// Builds a verdict with proof of death: the SDS's port refuses connections (safety rule S8).
fn proven_dead(n: u8, process: u8) -> Body {
    let Body::SdsLost(mut lost) = lost(n, process) else { unreachable!() };
    lost.proven_dead = true;
    Body::SdsLost(lost)
}

#[test]
fn a_restarted_replica_resyncs_while_another_has_the_unflushed_writes() {
    let (mut world, pg) = two();
    world.ok(register_sds(1, 11, 2));
    assert_eq!(present(&world, pg), (vec![(2, 1)], Some(2), 1), "2 has what was acknowledged");
    assert_eq!(world.state.joiners(world.pg(pg)).map(|device| device.id).collect::<Vec<_>>(), [DeviceId(1)]);
    let epoch = world.pg(pg).config.epoch.get();
    let joins = proto::Proposal {
        pool_id: 1,
        index: pg,
        expected_epoch: epoch,
        in_sync: vec![member_message(2, 1), member_message(1, 2)],
        primary_device_id: 0,
        activate: false,
        lost_writes_device_id: 0,
        ..Default::default()
    };
    assert!(world.propose(2, 2, joins).accepted);
    assert_eq!(present(&world, pg), (vec![(2, 1), (1, 2)], Some(2), 1), "a join keeps the volatility id");
}

#[test]
fn the_only_replica_restarts_with_a_new_volatility_id() {
    let (mut world, pg) = two();
    world.ok(lost(2, 2));
    world.ok(register_sds(1, 11, 2));
    assert_eq!(present(&world, pg), (vec![(1, 2)], Some(1), 2));
}

/// Both SDSs time out, so either may still have its unflushed writes. Then the first restarts.
fn one_restarts_while_the_other_is_silent() -> (World, u32) {
    let (mut world, pg) = two();
    world.ok(crate::state::tests::testing::world::batch_verdicts([lost(1, 1), lost(2, 2)]));
    world.ok(register_sds(1, 11, 2));
    (world, pg)
}

#[test]
fn the_pg_waits_while_the_other_replica_may_have_unflushed_writes() {
    let (mut world, pg) = two();
    world.ok(crate::state::tests::testing::world::batch_verdicts([lost(1, 1), lost(2, 2)]));
    assert_eq!(present(&world, pg), (vec![(1, 1), (2, 1)], None, 1));
    world.ok(register_sds(1, 11, 2));
    assert_eq!(present(&world, pg), (vec![(1, 2), (2, 1)], None, 1), "2 may still have unflushed writes");
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable);
    assert!(world.pg(pg).lost_unflushed.contains(&DeviceId(1)));

    world.ok(register_sds(2, 12, 2));
    assert_eq!(
        world.pg(pg).config.in_sync,
        [member(1, 2), member(2, 2)],
        "both restarted, so both have only the durable writes"
    );
    assert_eq!(world.pg(pg).config.volatility, VolatilityId(2));
    assert!(world.pg(pg).config.primary.is_some() && world.pg(pg).lost_unflushed.is_empty());
}

#[test]
fn a_replica_that_returns_with_its_unflushed_writes_continues_alone() {
    let (mut world, pg) = one_restarts_while_the_other_is_silent();
    world.ok(returned(2, 2, 1));
    assert_eq!(present(&world, pg), (vec![(2, 1)], Some(2), 1), "the other one joins");
}

#[test]
fn a_process_proven_dead_has_no_unflushed_writes() {
    let (mut world, pg) = two();
    world.ok(crate::state::tests::testing::world::batch_verdicts([proven_dead(1, 1), proven_dead(2, 2)]));
    world.ok(register_sds(1, 11, 2));
    assert_eq!(present(&world, pg), (vec![(1, 2)], Some(1), 2));
}

/// Both SDSs are shut down cleanly in quick succession, and the first does not return.
#[test]
fn pgs_name_the_server_whose_unflushed_writes_they_wait_for() {
    let (mut world, pg) = unactivated();
    for n in [1, 2] {
        let Body::SdsLost(mut stopped) = lost(n, n) else { unreachable!() };
        stopped.announced = true;
        world.ok(Body::SdsLost(stopped));
    }
    assert!(world.state.pgs().servers_with_unflushed_writes().is_empty(), "no replica is waiting");
    world.ok(register_sds(2, 12, 2));
    assert_eq!(present(&world, pg).1, None);
    assert_eq!(world.state.pgs().servers_with_unflushed_writes().into_iter().collect::<Vec<_>>(), [SdsId(1)]);
    world.ok(crate::state::tests::testing::world::batch_verdicts([proven_dead(1, 1)]));
    assert_eq!(present(&world, pg), (vec![(2, 2)], Some(2), 3));
    assert!(world.state.pgs().servers_with_unflushed_writes().is_empty());
}

/// The site returns after a power loss, and SDS 2 refuses its disk.
#[test]
fn a_closed_device_has_no_unflushed_writes() {
    let (mut world, pg) = two();
    world.ok(register_sds(1, 11, 2));
    assert_eq!(present(&world, pg), (vec![(2, 1)], Some(2), 1), "the failure of 2 is not detected yet");
    // That epoch was never activated, so the replica on SDS 1 can still become primary.
    let (mut world, pg) = unactivated();
    world.ok(register_sds(1, 11, 2));
    world.ok(start_without(2, 12));
    assert_eq!(present(&world, pg).1, None, "the old process may still be running");
    let Body::RefuseDevice(mut busy) = refuse(2, 12) else { unreachable!() };
    busy.closed = false;
    busy.why = "another process uses it".into();
    world.ok(Body::RefuseDevice(busy));
    assert_eq!(present(&world, pg).1, None);
    world.ok(refuse(2, 12));
    assert_eq!(present(&world, pg), (vec![(1, 2)], Some(1), 2), "1 has all that was flushed");
}

#[test]
fn an_emptied_replica_has_no_unflushed_writes() {
    let (mut world, pg) = two();
    world.ok(crate::state::tests::testing::world::batch_verdicts([lost(1, 1), lost(2, 2)]));
    let Body::RegisterComponent(mut empty) = register_sds(1, 11, 2) else { unreachable!() };
    empty.devices[0].empty = true;
    world.ok(Body::RegisterComponent(empty));
    assert_eq!(present(&world, pg).1, None);
    world.ok(register_sds(2, 12, 2));
    assert_eq!(present(&world, pg), (vec![(2, 2)], Some(2), 2));
}

#[test]
fn promoting_the_waiting_replica_changes_the_volatility_id() {
    let (mut world, pg) = two();
    world.ok(crate::state::tests::testing::world::batch_verdicts([lost(1, 1), lost(2, 2)]));
    world.ok(register_sds(1, 11, 2));
    world.ok(Body::FreezePg(proto::FreezePg { pool: "p".into(), index: pg, device_id: 1 }));
    world.ok(Body::PromotePg(proto::PromotePg {
        pool: "p".into(),
        index: pg,
        device_id: 1,
        frozen_at: world.revision,
        why_safe: "waited".into(),
    }));
    assert_eq!(present(&world, pg), (vec![(1, 2)], Some(1), 2));
}

#[test]
fn in_a_sync_pool_a_restarted_replica_stays_in_sync() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    let pg = world.pg_between(1, 2);
    world.ok(register_sds(1, 11, 2));
    assert_eq!(present(&world, pg).0, [(1, 2), (2, 1)]);
}

/// Builds a writeback test cluster of three servers, whose PG configurations tests activate by hand (safety rule S11).
fn unactivated() -> (World, u32) {
    let mut world = World { manual_activation: true, ..World::with_policy(3, proto::WritePolicy::Writeback) };
    world.ok(create_volume("v", GIB));
    let pg = world.pg_between(1, 2);
    (world, pg)
}

#[test]
fn a_fallback_with_unflushed_writes_is_awaited_before_activation() {
    let (mut world, pg) = unactivated();
    world.ok(lost(1, 1));
    assert_eq!(present(&world, pg), (vec![(2, 1)], Some(2), 1));
    world.ok(register_sds(2, 12, 2));
    assert_eq!(present(&world, pg), (vec![(2, 2)], None, 2), "1 may still have unflushed writes");
    world.ok(returned(1, 1, 1));
    assert_eq!(present(&world, pg), (vec![(1, 1)], Some(1), 3), "1 kept its unflushed writes");
    assert!(world.pg(pg).lost_unflushed.contains(&DeviceId(2)), "2 may yet be chosen");
    world.activate_all();
    assert!(world.pg(pg).lost_unflushed.is_empty(), "2 can no longer be chosen");
}

#[test]
fn a_restarted_fallback_is_chosen_last_with_a_new_volatility_id() {
    for (proven, expected) in [(true, (vec![(1, 2)], Some(1), 2)), (false, (vec![(2, 1)], None, 1))] {
        let (mut world, pg) = unactivated();
        world.ok(register_sds(1, 11, 2));
        assert_eq!(present(&world, pg), (vec![(2, 1)], Some(2), 1));
        assert_eq!(world.pg(pg).fallbacks, [member(1, 2), member(2, 1)]);
        assert!(world.pg(pg).lost_unflushed.contains(&DeviceId(1)), "it lacks what was not flushed");
        world.ok(if proven { proven_dead(2, 2) } else { lost(2, 2) });
        assert_eq!(present(&world, pg), expected, "2 is proven dead: {proven}");
    }
}
