//! Tests of placement group (PG) reconfiguration after failures, restarts and proposals.

pub(super) mod activation;
pub(super) mod automatic_split;
pub(super) mod forced_promotion;
pub(super) mod min_in_sync;
pub(super) mod primary_transfer;
pub(super) mod replica_count;
pub(super) mod rolled_back_replica;
pub(super) mod split;
pub(super) mod writeback;

use pflex_proto::ids::{DeviceId, Epoch, Revision, VolatilityId};

use super::testing::world::{GIB, World, create_volume, lost, member, member_message, opened, register_sds, returned};
use crate::{
    command::{Answer, Body, ErrorCode, proto},
    state::PgState,
};

fn proposal(index: u32, epoch: u64, in_sync: &[(u32, u64)], primary: u32) -> proto::Proposal {
    proto::Proposal {
        pool_id: 1,
        index,
        expected_epoch: epoch,
        in_sync: in_sync.iter().map(|(n, incarnation)| member_message(*n, *incarnation)).collect(),
        primary_device_id: primary,
        activate: false,
        lost_writes_device_id: 0,
        ..Default::default()
    }
}

/// Returns three SDSs with a volume, which fixes the placement, and a PG with its primary on SDS 1 and its secondary on
/// SDS 2.
fn three() -> (World, u32, u64) {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let pg = world.pg_between(1, 2);
    let epoch = world.pg(pg).config.epoch.get();
    (world, pg, epoch)
}

#[test]
fn a_pool_is_placed_with_enough_servers_and_again_until_its_first_volume() {
    let mut world = World::with_sds(1);
    assert_eq!(world.state.all_pgs().len(), 0, "one SDS cannot hold two copies");
    assert_eq!(world.refused(create_volume("v", GIB)), ErrorCode::Precondition);

    let mut world = World::with_sds(2);
    assert!(world.state.all_pgs().all(|pg| pg.config.epoch == Epoch(1) && pg.config.in_sync.len() == 2));

    world.ok(super::testing::world::create_sds("s3"));
    world.ok(register_sds(3, 3, 1));
    assert!(world.state.all_pgs().any(|pg| pg.replicas.contains(&DeviceId(3))), "the third gets its share");

    world.ok(create_volume("v", GIB));
    world.ok(super::testing::world::create_sds("s4"));
    world.ok(register_sds(4, 4, 1));
    assert!(!world.state.all_pgs().any(|pg| pg.replicas.contains(&DeviceId(4))), "a used pool is not placed again");
}

#[test]
fn losing_an_sds_reconfigures_all_its_pgs_in_one_command() {
    let (mut world, pg, epoch) = three();
    world.ok(lost(1, 1));
    for pg in world.state.all_pgs() {
        assert_eq!(pg.config.member(DeviceId(1)), None, "the device left every in-sync set");
        assert_ne!(pg.config.primary, None, "every PG has a primary");
        let degraded = pg.replicas.contains(&DeviceId(1));
        assert_eq!(world.state.pg_state(pg), if degraded { PgState::Degraded } else { PgState::Active });
    }
    assert_eq!(world.pg(pg).config.epoch, Epoch(epoch + 1));
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(2)));

    let before = world.state.clone();
    world.ok(lost(1, 1));
    assert_eq!(world.pg(pg), before.pg(world.pg(pg).id).unwrap(), "a repeated verdict changes nothing");
}

#[test]
fn the_last_replica_stays_in_sync_and_unavailable_until_it_returns() {
    let (mut world, pg, epoch) = three();
    world.ok(lost(1, 1));
    world.ok(lost(2, 2));
    assert_eq!(world.pg(pg).config.in_sync, [member(2, 1)], "1 misses writes of 2 and is not promoted");
    assert_eq!(world.pg(pg).config.primary, None);
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable);

    world.ok(returned(1, 1, 1));
    assert_eq!(world.pg(pg).config.primary, None, "1 returns and is stale");

    world.ok(returned(2, 2, 1));
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(2)));
    assert_eq!(world.pg(pg).config.epoch, Epoch(epoch + 3));
    assert_eq!(world.state.joiners(world.pg(pg)).map(|d| d.id).collect::<Vec<_>>(), [DeviceId(1)]);
}

#[test]
fn a_restarted_replica_stays_in_sync_in_its_new_incarnation() {
    let (mut world, pg, epoch) = three();
    world.ok(register_sds(1, 11, 2));
    let config = &world.pg(pg).config;
    assert_eq!(config.in_sync, [member(1, 2), member(2, 1)]);
    assert_eq!(config.primary, Some(DeviceId(1)), "its data is durable: it goes on as primary (S2)");
    assert_eq!((config.epoch, config.volatility), (Epoch(epoch + 1), VolatilityId(1)));
}

#[test]
fn the_volatility_id_changes_when_every_replica_restarts() {
    let (mut world, pg, _) = three();
    world.ok(lost(2, 2));
    world.ok(register_sds(1, 11, 2));
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 2)]);
    assert_eq!(world.pg(pg).config.volatility, VolatilityId(2));
}

#[test]
fn an_emptied_replica_leaves_and_is_never_promoted() {
    let (mut world, pg, _) = three();
    let Body::RegisterComponent(mut restart) = register_sds(1, 11, 2) else { unreachable!() };
    restart.devices[0].empty = true;
    world.ok(Body::RegisterComponent(restart));
    assert_eq!(world.pg(pg).config.in_sync, [member(2, 1)], "the emptied replica needs a resync");

    let Body::RegisterComponent(mut restart) = register_sds(2, 12, 2) else { unreachable!() };
    restart.devices[0].empty = true;
    world.ok(Body::RegisterComponent(restart));
    assert_eq!(world.pg(pg).config.in_sync, [member(2, 1)], "the set names the incarnation with the data");
    assert_eq!(world.pg(pg).config.primary, None, "an emptied replica never becomes primary");
}

#[test]
fn only_the_primary_reconfigures_its_pg_and_only_from_the_current_epoch() {
    let (mut world, pg, epoch) = three();
    let by_secondary = world.propose(2, 2, proposal(pg, epoch, &[(2, 1)], 2));
    assert!(!by_secondary.accepted, "{}", by_secondary.why);

    let accepted = world.propose(1, 1, proposal(pg, epoch, &[(1, 1)], 0));
    assert!(accepted.accepted, "{}", accepted.why);
    assert_eq!(accepted.current.unwrap().epoch, epoch + 1);

    let stale = world.propose(1, 1, proposal(pg, epoch, &[(1, 1)], 0));
    assert!(!stale.accepted && stale.why.contains("epoch"), "{}", stale.why);
    assert_eq!(stale.current.unwrap().epoch, epoch + 1, "it learns the present configuration");
}

#[test]
fn a_joiner_counts_only_in_the_incarnation_that_was_resynced() {
    let (mut world, pg, epoch) = three();
    world.ok(lost(2, 2));
    world.ok(register_sds(2, 12, 2));
    let old_incarnation = world.propose(1, 1, proposal(pg, epoch + 1, &[(1, 1), (2, 1)], 0));
    assert!(!old_incarnation.accepted, "{}", old_incarnation.why);
    let no_replica = world.propose(1, 1, proposal(pg, epoch + 1, &[(1, 1), (3, 1)], 0));
    assert!(!no_replica.accepted, "{}", no_replica.why);
    let twice = world.propose(1, 1, proposal(pg, epoch + 1, &[(1, 1), (1, 1)], 0));
    assert!(!twice.accepted, "{}", twice.why);
    let nobody = world.propose(1, 1, proposal(pg, epoch + 1, &[], 0));
    assert!(!nobody.accepted, "{}", nobody.why);
    let synced = world.propose(1, 1, proposal(pg, epoch + 1, &[(1, 1), (2, 2)], 0));
    assert!(synced.accepted, "{}", synced.why);
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Active);
}

#[test]
fn a_primary_may_leave_the_in_sync_set() {
    let (mut world, pg, epoch) = three();
    let handed = world.propose(1, 1, proposal(pg, epoch, &[(2, 1)], 2));
    assert!(handed.accepted, "{}", handed.why);
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(2)));
}

#[test]
fn commands_of_a_replaced_process_are_rejected() {
    let (mut world, pg, epoch) = three();
    world.ok(register_sds(1, 11, 2));
    assert_eq!(world.refused(lost(1, 1)), ErrorCode::Stale, "the verdict is about the previous process");
    assert_eq!(world.refused(returned(1, 1, 1)), ErrorCode::Stale);
    let old = Body::ReconfigurePgs(proto::ReconfigurePgs {
        sds_id: 1,
        process_id: vec![1; 16],
        proposals: vec![proposal(pg, epoch + 1, &[(1, 1)], 0)],
    });
    assert_eq!(world.refused(old), ErrorCode::Stale);
    assert_eq!(world.refused(register_sds(1, 1, 1)), ErrorCode::Stale, "an old incarnation cannot return (S2)");
    assert_eq!(world.refused(register_sds(1, 13, 2)), ErrorCode::Stale, "two processes cannot share an incarnation");
}

#[test]
fn one_lost_device_leaves_the_others_of_its_sds_alone() {
    let mut world = World::with_sds(2);
    let Body::RegisterComponent(mut two) = register_sds(1, 11, 2) else { unreachable!() };
    two.devices.push(opened(50, 1));
    let Answer::Registered(registered) = world.ok(Body::RegisterComponent(two)) else { panic!() };
    world.ok(create_volume("v", GIB));
    world.ok(Body::SdsLost(proto::SdsLost {
        sds_id: 1,
        devices: vec![proto::DeviceLife { device_id: registered.device_ids[1], incarnation: 1 }],
        process_id: vec![11; 16],
        ..Default::default()
    }));
    assert!(world.state.sds_by_name("s1").unwrap().alive);
    assert!(world.state.device(DeviceId(1)).unwrap().alive);
    assert!(!world.state.device(DeviceId(registered.device_ids[1])).unwrap().alive);
}

#[test]
fn fault_sets_keep_replicas_apart() {
    let mut world = World::with_sds(0);
    for (n, set) in [(1, "rack1"), (2, "rack1"), (3, "rack2")] {
        world.ok(Body::CreateSds(proto::CreateSds {
            name: format!("s{n}"),
            fault_set: set.into(),
            ..Default::default()
        }));
        world.ok(register_sds(n, n, 1));
        assert_eq!(world.state.all_pgs().len() == 8, n == 3, "two SDSs of one rack are one fault domain");
    }
    assert!(world.state.all_pgs().all(|pg| pg.replicas.contains(&DeviceId(3))));
}

#[test]
fn excluding_a_replica_names_the_unreachable_server() {
    let (mut world, pg, epoch) = three();
    let silent = proto::Proposal { unheard_device_id: 2, ..proposal(pg, epoch, &[(1, 1)], 1) };
    let last_event = |world: &World| {
        let event = world.state.events_after(Revision(0)).next_back().expect("an event was recorded");
        event.what.clone()
    };
    let before = last_event(&world);
    assert!(!world.propose(1, 1, proto::Proposal { expected_epoch: epoch + 7, ..silent.clone() }).accepted);
    assert_eq!(last_event(&world), before, "nothing happened");
    assert!(world.propose(1, 1, silent).accepted);
    let what = last_event(&world);
    assert!(what.starts_with("as primary, marked replicas on device 2 out of sync: s1 cannot reach s2;"), "{what}");
    let why = format!("{:?}", world.why(&format!("pg 1.{pg}")));
    assert!(why.contains("s1 cannot reach s2"), "{why}");
}
