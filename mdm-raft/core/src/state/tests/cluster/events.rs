//! Tests of audit events, settings and the mass-failure guard's record.

use pflex_proto::ids::{LogTime, Revision};

use crate::{
    command::{Body, ErrorCode, Request, proto},
    state::{
        limits::MAX_EVENTS,
        model::{Event, Setting, Severity},
        tests::testing::world::{GIB, World, create_sdc, create_volume, lost, map, register_sds, returned},
    },
};

fn newest(world: &World) -> Event {
    world.state.events_after(Revision(0)).next_back().expect("an event was recorded").clone()
}

fn change(key: &str, value: u64) -> Body {
    let entry = proto::Setting { key: key.into(), value, to_default: false };
    Body::ChangeSettings(proto::ChangeSettings { entries: vec![entry] })
}

#[test]
fn each_change_records_actor_and_time_and_a_retry_records_nothing() {
    let mut world = World::with_sds(2);
    world.ok(Body::OpenClientSession(proto::OpenClientSession { name: "ann@desk".into(), user_id: 0 }));
    let request = Request { client: 1.into(), sequence: 1.into(), low_water: 0.into() };
    world.apply_once(request, create_volume("v", GIB));
    let event = newest(&world);
    assert_eq!(
        (event.kind.as_str(), event.object.as_str(), event.who.as_str()),
        ("volume.create", "volume v", "ann@desk")
    );
    assert_eq!((event.revision, event.at), (world.state.revision(), world.state.log_time()));

    world.apply_once(request, create_volume("v", GIB));
    assert_eq!(newest(&world), event, "a retry creates no audit event");

    assert_eq!(world.refused(create_volume("v", GIB)), ErrorCode::AlreadyExists);
    assert_eq!(newest(&world), event, "a rejected command creates no audit event");

    let again = proto::CreateVolume { name: "v".into(), size_bytes: GIB, if_not_exists: true, ..Default::default() };
    world.ok(Body::CreateVolume(again));
    assert_eq!(newest(&world), event, "an existing object is not created again");
}

#[test]
fn a_failure_is_a_warning_unavailable_data_is_critical_and_pgs_name_the_command() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(lost(1, 1));
    let first = newest(&world);
    assert_eq!((first.severity, first.kind.as_str()), (Severity::Warning, "sds.lost"));
    assert!(first.what.contains("8 degraded") && first.who == "the leader", "{first:?}");
    assert_eq!(world.pg(0).since, first.revision);

    world.ok(lost(2, 2));
    let second = newest(&world);
    assert_eq!(second.severity, Severity::Critical, "{second:?}");
    assert!(second.what.contains("8 unavailable"), "{second:?}");

    world.ok(returned(2, 2, 1));
    assert_eq!(newest(&world).severity, Severity::Info);
    assert_eq!(world.pg(0).since, world.state.revision());
    assert_eq!(world.state.event(world.pg(0).since), Some(&newest(&world)));
}

#[test]
fn the_oldest_events_are_dropped_and_tokens_create_none() {
    let mut world = World::with_sds(1);
    world.ok(create_sdc("c"));
    let before = newest(&world);
    world.apply(Body::IssueTokens(proto::IssueTokens {
        sdc_id: 1,
        process_id: vec![1; 16],
        volume_ids: vec![],
        plans: vec![],
    }));
    assert_eq!(newest(&world), before);
    for n in 0..=MAX_EVENTS as u64 {
        let revision = Revision(world.revision + n);
        let at = LogTime(world.now);
        world.state.events.put(Event { revision, at, ..before.clone() });
    }
    world.ok(create_sdc("d"));
    assert_eq!(world.state.events_after(Revision(0)).count(), MAX_EVENTS);
    assert!(newest(&world).revision >= world.state.revision());
}

#[test]
fn settings_hold_until_changed_and_bad_ones_change_nothing() {
    let mut world = World::new();
    assert_eq!(world.state.settings().get(Setting::LivenessSilence), 3_000);
    world.ok(change("liveness.silence_ms", 5_000));
    assert_eq!(world.state.settings().get(Setting::LivenessSilence), 5_000);
    assert!(newest(&world).what.contains("liveness.silence_ms to 5000"));

    assert_eq!(world.refused(change("liveness.silence_ms", 1)), ErrorCode::Invalid);
    assert_eq!(world.refused(change("liveness.silence_s", 5)), ErrorCode::Invalid);
    assert_eq!(world.refused(change("health.down_ms", 30_000)), ErrorCode::Invalid, "down_ms must exceed stale_ms");
    assert_eq!(world.state.settings().get(Setting::LivenessSilence), 5_000);
    assert!(world.reloaded() == world.state);

    let entry = proto::Setting { key: "liveness.silence_ms".into(), value: 0, to_default: true };
    world.ok(Body::ChangeSettings(proto::ChangeSettings { entries: vec![entry] }));
    assert_eq!(world.state.settings().overrides().count(), 0);
}

#[test]
fn the_mass_failure_guard_is_recorded_with_its_leader() {
    let mut world = World::with_sds(2);
    world.ok(register_sds(1, 11, 2));
    assert_eq!(world.state.eviction_hold(), None);
    world.ok(Body::HoldEvictions(proto::HoldEvictions { node_id: 3, why: "hears 1 of 4 SDSs".into() }));
    let hold = world.state.eviction_hold().expect("the guard was just recorded");
    assert_eq!((hold.by, hold.at), (3, world.state.log_time()));
    assert_eq!(newest(&world).severity, Severity::Warning);
    assert!(world.reloaded() == world.state);
    world.ok(create_sdc("c"));
    world.ok(create_volume("v", GIB));
    world.ok(map("v", "c"));
    assert!(newest(&world).what.starts_with("mapped to client c"), "{:?}", newest(&world));
}

#[test]
fn the_cluster_can_be_named_and_unnamed() {
    let mut world = World::with_sds(1);
    let set = |name: &str| Body::SetClusterName(proto::SetClusterName { name: name.into() });
    world.ok(set("berlin-1"));
    assert_eq!(world.refused(set("no spaces")), ErrorCode::Invalid);
    assert_eq!(world.state.cluster().unwrap().name, "berlin-1");
    world.ok(set(""));
    assert_eq!(world.state.cluster().unwrap().name, "");
}
