//! Tests that a replica that returns with rolled-back files never stays primary, even if no other is alive (safety rule
//! S26).

use pflex_proto::ids::{DeviceId, Revision};

use crate::{
    command::{Body, proto},
    state::{
        PgState,
        model::{Pg, Severity},
        tests::testing::world::{GIB, World, create_volume, lost, member, register_sds, returned},
    },
};

/// Returns three SDSs with a volume, and a placement group with its primary on SDS 1 and its secondary on SDS 2.
fn three() -> (World, u32) {
    let mut world = World { manual_activation: true, ..World::with_sds(3) };
    world.ok(create_volume("v", GIB));
    let pg = world.pg_between(1, 2);
    (world, pg)
}

/// Builds a primary's report that the replica on `device` lacks committed writes.
fn rolled_back(pg: &Pg, device: u32) -> proto::Proposal {
    proto::Proposal {
        pool_id: pg.id.pool.get(),
        index: pg.id.index.get(),
        expected_epoch: pg.config.epoch.get(),
        lost_writes_device_id: device,
        ..Default::default()
    }
}

#[test]
fn a_rolled_back_primary_hands_over_its_pg_and_raises_an_event() {
    let (mut world, pg) = three();
    let proposal = rolled_back(world.pg(pg), 1);
    assert!(world.propose(1, 1, proposal).accepted);
    let group = world.pg(pg);
    assert_eq!((group.config.primary, group.config.in_sync.as_slice()), (Some(DeviceId(2)), &[member(2, 1)][..]));
    assert!(group.is_activated(), "no other replica may become primary");
    assert_eq!(world.state.joiners(group).map(|device| device.id).collect::<Vec<_>>(), [DeviceId(1)]);
    let event = world.state.events_after(Revision(0)).last().unwrap();
    assert_eq!((event.kind.as_str(), event.severity), ("device.older", Severity::Critical));
    assert!(event.what.contains("device 1 on server s1"), "{}", event.what);
}

#[test]
fn a_rolled_back_secondary_leaves_and_its_primary_continues() {
    let (mut world, pg) = three();
    let proposal = rolled_back(world.pg(pg), 2);
    assert!(world.propose(1, 1, proposal).accepted);
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 1)]);
    assert!(world.pg(pg).is_activated());
}

#[test]
fn a_lone_rolled_back_replica_waits_for_a_complete_one() {
    let (mut world, pg) = three();
    world.ok(lost(2, 2));
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 1)]);
    let proposal = rolled_back(world.pg(pg), 1);
    assert!(world.propose(1, 1, proposal).accepted);
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable, "its data is old");
    world.ok(lost(1, 1));
    world.ok(returned(1, 1, 1));
    assert_eq!(world.pg(pg).config.primary, None, "the rolled-back replica stays out");
    world.ok(returned(2, 2, 1));
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(2)));
}

#[test]
fn the_only_in_sync_replica_stays() {
    let (mut world, pg) = three();
    world.ok(lost(2, 2));
    world.activate_all();
    let proposal = rolled_back(world.pg(pg), 1);
    let refused = world.propose(1, 1, proposal);
    assert!(!refused.accepted && refused.why.contains("only in-sync replica"), "{}", refused.why);
}

#[test]
fn the_journal_position_is_recorded_for_the_reporting_incarnation() {
    let mut world = World::with_sds(3);
    let journals = |incarnation, groups| {
        let journals = vec![proto::JournalSample { device_id: 1, incarnation, groups }];
        Body::RecordSample(proto::RecordSample { journals, ..Default::default() })
    };
    let known = |world: &World| world.state.device(DeviceId(1)).unwrap().journal_groups;
    for (incarnation, groups, expected) in [(1, 70, 70), (1, 60, 70), (2, 90, 70), (1, 80, 80)] {
        world.ok(journals(incarnation, groups));
        assert_eq!(known(&world), expected, "{groups} journal groups in incarnation {incarnation}");
    }
    world.ok(register_sds(1, 11, 2));
    assert_eq!(known(&world), 80, "a restart loses nothing");
    let Body::RegisterComponent(mut emptied) = register_sds(1, 12, 3) else { unreachable!() };
    emptied.devices[0].empty = true;
    world.ok(Body::RegisterComponent(emptied));
    assert_eq!(known(&world), 0, "a reinitialized device has a new journal");
}

#[test]
fn a_journal_position_is_not_sent_to_the_watchers_once_all_mdms_agree_on_that() {
    let mut world = World::with_sds(3);
    let published = |world: &mut World, groups| {
        let journals = vec![proto::JournalSample { device_id: 1, incarnation: 1, groups }];
        world.apply(Body::RecordSample(proto::RecordSample { journals, ..Default::default() }));
        assert_eq!(world.state.device(DeviceId(1)).unwrap().journal_groups, groups);
        world.last.as_ref().unwrap().events.len()
    };
    assert_eq!(published(&mut world, 70), 1);
    world.ok(Body::BeginContentChecks(proto::BeginContentChecks {}));
    assert_eq!(published(&mut world, 80), 0);
}
